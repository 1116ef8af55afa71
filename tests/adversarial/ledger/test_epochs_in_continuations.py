"""Promise: a key returns to service after a new log has left out one of its certificates."""

import dataclasses

import pytest

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.states import Kind
from keyquorum_core.changes.epochs import key_topic
from keyquorum_core.errors import Reason
from keyquorum_custodian.ceremonies.make_checks import check_making
from keyquorum_custodian.offload import at_once
from tests.adversarial.promises.test_epochs_in_the_ledger import committee, epochs
from tests.support import ceremonies
from tests.support.ceremonies import Make, certificate_of, refused
from tests.support.scenes.changes import ask, enter
from tests.support.scenes.transitions import approve, asked, continue_log, enter_offers, vouch

__all__ = ["committee"]


@pytest.mark.parametrize(("before", "read_by"), [("entered", "one"), ("entered", "all"), ("imported", "one")])
def test_the_operators_threshold_replaces_an_epoch_whose_certificate_was_left_out(committee, before, read_by):
    """The new log takes only a successor of its own newest epoch, and a custodian keeps the later one."""
    number = 1
    if before == "entered":
        number = 2
        enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    else:
        enter_offers(committee, *committee.ids)
        vouch(committee)
    old, in_log = committee.ledger, certificate_of(committee, "key-1", number)[1].digest
    changes = dict(old.contents)
    old.enter(Make.rotate(committee, "key-1").confirm().certificate)
    vouch(committee, ["ch-1"] if read_by == "one" else None)
    continue_log(committee, old.checkpoint().checkpoint, changes)
    vouch(committee)
    assert any("cannot be read" in each for each in asked(committee.nodes["ch-1"], "continuation")[0].difference)
    for node in committee.nodes.values():
        approve(node, "continuation")
    assert not vouch(committee)
    enter_offers(committee, *committee.ids)  # under the new roster, the certificate is void
    vouch(committee)

    make = Make.rotate(committee, "key-1", kind=Kind.GENERATE, epoch=number + 2, certificate=in_log)
    seat = committee.nodes["ch-1"].ceremonies._seat
    for reason, changed, signers in (
        (Reason.CEREMONY, {}, []),
        (Reason.CEREMONY, {"kind": Kind.ROTATE}, ["olga"]),
        (Reason.KEY_STATE, {"certificate": "ab" * 32}, ["olga"]),
    ):
        refused(reason, at_once, check_making(seat, dataclasses.replace(make.plan, **changed), signers))
    for name in committee.ids:
        ceremonies.approve(committee, name, make.envelope)
    committee.ledger.enter(make.confirm().certificate)
    vouch(committee)
    topic = key_topic("key-1")
    assert ask(committee, [topic]).decided(topic).digest == peek_certificate(make.certificate).digest
    assert {epochs(committee, name)[-1] for name in committee.ids} == {(number + 2, "active")}

    back = dataclasses.replace(make.plan, epoch=number + 3, ceremony_id="cd" * 16)
    refused(Reason.CEREMONY, at_once, check_making(seat, back, ["olga"]))

"""Promise: if a new log leaves out a key's certificate, no client takes a replaced epoch, and the key can return."""

import dataclasses

import pytest

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.cancellations import consent_topic
from keyquorum_core.changes.epochs import key_topic
from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import Reason
from keyquorum_core.job.data_notice import DEREGISTER, POSTPONE, REGISTER
from keyquorum_custodian.decide.ceremonies.making import check_making
from keyquorum_custodian.offload import at_once
from keyquorum_custodian.trust.data_notices import dependents
from tests.support import ceremonies
from tests.support.ceremonies import Destroy, Make, certificate_of, refused
from tests.support.keys.epochs import by_policy, cancellation, committee, due, epochs, is_valid, key_request, notice
from tests.support.logs.continuations import continue_with, shown
from tests.support.scenes.changes import ask, enter
from tests.support.scenes.transitions import approve, asked, continue_log, enter_offers, vouch, withhold_decisions

__all__ = ["committee", "due"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("read_by", ["one", "all"])
def test_the_operators_threshold_replaces_an_epoch_whose_certificate_was_left_out(committee, read_by):
    """The new log takes only a successor of its own newest epoch, and a custodian keeps the later one."""
    earlier = certificate_of(committee, "key-1", 1)[1]
    old, in_log = committee.ledger, earlier.digest
    changes = dict(old.contents)
    withhold_decisions(committee)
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
    assert shown(committee, earlier) == ("unconfirmed" if read_by == "all" else "active")

    make = Make.rotate(committee, "key-1", kind=CeremonyKind.GENERATE, epoch=3, certificate=in_log)
    context = committee.nodes["ch-1"].ceremonies._context
    for reason, changed, signers in (
        (Reason.CEREMONY, {}, []),
        (Reason.CEREMONY, {"kind": CeremonyKind.ROTATE}, ["olga"]),
        (Reason.KEY_STATE, {"certificate": "ab" * 32}, ["olga"]),
    ):
        refused(reason, at_once, check_making(context, dataclasses.replace(make.plan, **changed), signers))
    for name in committee.ids:
        ceremonies.approve(committee, name, make.envelope)
    committee.ledger.enter(make.confirm().certificate)
    vouch(committee)
    topic = key_topic("key-1")
    assert ask(committee, [topic]).committed(topic).digest == peek_certificate(make.certificate).digest
    assert {epochs(committee, name)[-1] for name in committee.ids} == {(3, "active")}

    back = dataclasses.replace(make.plan, epoch=4, ceremony_id="cd" * 16)
    refused(Reason.CEREMONY, at_once, check_making(context, back, ["olga"]))
    assert shown(committee, peek_certificate(make.certificate)) == "active"
    continue_with(committee, committee.ledger.contents)
    assert shown(committee, peek_certificate(make.certificate)) == "active"


def test_the_certificate_of_a_ceremony_that_was_given_up_does_not_replace_a_later_epoch(committee):
    log, changes = committee.ledger, dict(committee.ledger.contents)
    withhold_decisions(committee)
    given_up = Make.rotate(committee, "key-1").confirm()
    enter(committee, cancellation(committee, given_up.id))
    for node in committee.nodes.values():
        node.ceremonies.cancel(given_up.id)
    enter(committee, Make.rotate(committee, "key-1", epoch=3).confirm().certificate)
    enter(committee, given_up.certificate)
    assert not is_valid(committee, given_up.certificate)
    continue_with(committee, [*changes, max(log.contents)])
    assert is_valid(committee, given_up.certificate)
    assert shown(committee, peek_certificate(given_up.certificate)) == "unconfirmed"


def test_an_epoch_takes_no_new_work_if_its_erasure_was_left_out(committee):
    certificate = Make.rotate(committee, "key-1").confirm().certificate
    enter(committee, certificate)
    withhold_decisions(committee)
    enter(committee, merge(list(Destroy(committee, "key-1", 2).approve().propose().consents.values())))
    continue_with(committee, list(committee.ledger.contents)[:-1])
    assert shown(committee, peek_certificate(certificate)) == "unconfirmed"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("registers", [True, False])
def test_a_consent_to_an_erasure_does_not_name_a_notice_that_was_left_out(due, registers):
    """The coordinator could enter that notice after a later one, so that the erasure seems to follow both."""
    withhold_decisions(due)
    enter(due, lost := notice(due, DEREGISTER))
    continue_with(due, list(due.ledger.contents)[:-1])
    erasure = merge(list(by_policy(due).propose().consents.values()))
    if registers:
        enter(due, notice(due))
        enter(due, lost)
    enter(due, erasure)
    assert epochs(due)[0] == (1, "retired" if registers else "destroyed")


def test_a_custodian_takes_its_consent_back_again_if_its_kept_cancellation_is_not_offered(committee):
    """A custodian offers only what the last log has lost."""
    destroy, changes = Destroy(committee, "key-1", 1).approve().propose(), dict(committee.ledger.contents)
    committee.nodes["ch-1"].ceremonies.cancel(destroy.id)
    withhold_decisions(committee)
    enter(committee, *committee.nodes["ch-1"].consents.offers())
    continue_with(committee, changes)
    continue_with(committee, committee.ledger.contents)
    enter_offers(committee, "ch-1")
    vouch(committee)
    node = committee.nodes["ch-1"]
    assert node.changes.committed(consent_topic(destroy.id)).value == "cancelled"
    assert node.consents.offers() == []


def test_the_warning_about_a_lost_certificate_ends_with_a_later_epoch(committee):
    enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    withhold_decisions(committee)
    in_log, changes = certificate_of(committee, "key-1", 2)[1].digest, dict(committee.ledger.contents)
    enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    continue_with(committee, changes)
    assert "the new ledger lacks" in committee.nodes["ch-1"].ledger_warnings()[0]
    make = Make.rotate(committee, "key-1", kind=CeremonyKind.GENERATE, epoch=4, certificate=in_log)
    for name in committee.ids:
        ceremonies.approve(committee, name, make.envelope)
    committee.ledger.enter(make.confirm().certificate)
    vouch(committee)
    assert committee.nodes["ch-1"].ledger_warnings() == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("place", ["before the new roster", "after the approval"])
@pytest.mark.parametrize("change", [REGISTER, POSTPONE, DEREGISTER])
def test_consents_from_before_a_notice_that_was_left_out_erase_nothing_that_it_keeps(due, change, place):
    first, old = certificate_of(due, "key-1", 1)[1], due.ledger
    erasure, changes = merge(list(by_policy(due).propose().consents.values())), list(old.contents)
    withhold_decisions(due)
    enter(due, notice(due, change), erasure)
    assert not is_valid(due, erasure)
    if place == "before the new roster":
        continue_with(due, [*changes, max(old.contents)])
    else:
        continue_with(due, changes, entered=False)
        enter(due, erasure, due.roster_envelope)
    assert is_valid(due, erasure)
    state = "destroyed" if change == DEREGISTER else "retired"
    assert {epochs(due, name)[0] for name in due.ids} == {(1, state)}
    assert shown(due, first) == state
    if state == "retired":
        assert key_request(due, 1, new_data=False), "the owner can move its data"
        enter(due, merge(list(Destroy(due, "key-1", 1).approve().propose().consents.values())))
        assert shown(due, first) == epochs(due)[0][1] == "destroyed"


def test_a_release_that_the_new_log_repeats_does_not_undo_a_registration_that_was_left_out(due):
    due.clock.now += 100  # another machine of the owner, whose clock is ahead
    release = notice(due, DEREGISTER)
    due.clock.now -= 100
    enter(due, release)
    withhold_decisions(due)
    enter(due, notice(due))
    continue_with(due, list(due.ledger.contents)[:-1])
    assert all(dependents(node.keystore, "key-1", 1) for node in due.nodes.values())
    refused(Reason.STATE, by_policy(due).propose_one, "ch-1")


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["in a new log", "between two new logs"])
def test_consents_from_before_a_notice_erase_nothing_if_the_notices_change_places(due, how, monkeypatch):
    withhold_decisions(due)
    enter(due, release := notice(due, DEREGISTER))
    with monkeypatch.context() as patch:  # their keys stand in for lost custodians, which saw the release decided
        patch.setattr("keyquorum_custodian.decide.ceremonies.destroying._check_unneeded", lambda *_: None)
        erasure = merge(list(by_policy(due).propose().consents.values()))
    enter(due, registration := notice(due))
    *changes, first, second = due.ledger.contents
    withheld = []  # a later roster would make the erasure void
    if how == "in a new log":
        continue_with(due, [*changes, second, first], entered=False)
    else:
        continue_with(due, changes, entered=False)
        withheld.append(due.roster_envelope)
        enter(due, registration, release)
        continue_with(due, due.ledger.contents, entered=False)
    lacking = f"the ledger lacks roster {due.roster.version}, so the voters of the earlier one decide"
    assert due.nodes["ch-1"].ledger_warnings() == [lacking]
    enter(due, erasure, *withheld, due.roster_envelope)
    assert is_valid(due, erasure)
    assert {epochs(due, name)[0] for name in due.ids} == {(1, "retired")}
    assert shown(due, certificate_of(due, "key-1", 1)[1]) == "retired"

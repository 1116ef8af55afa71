"""Promise: a log that a custodian has no reason to trust leaves nothing behind that keeps it from serving."""

from contextlib import suppress

import pytest

from keyquorum_core.errors import KeyquorumError
from tests.support.ceremonies import Make
from tests.support.keys.epochs import cancellation, committee, epochs
from tests.support.logs.continuations import last
from tests.support.logs.live_continuations import refuse_and_continue
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import continue_log, knowing_decided, vouch

__all__ = ["committee"]
pytestmark = pytest.mark.slow


def test_a_cancelled_certificate_in_a_refused_log_retires_no_epoch(committee):
    c, before = committee, dict(committee.ledger.contents)
    make = Make.rotate(c, "key-1").confirm()
    enter(c, cancelled := cancellation(c, make.id))
    assert knowing_decided(c, cancelled) == set(c.ids)
    refuse_and_continue(c, before, make.certificate)
    assert {epochs(c, name)[-1] for name in c.ids} == {(1, "active")}


def test_a_certificate_restricts_as_soon_as_its_log_is_accepted(committee):
    c = committee
    certificate = Make.rotate(c, "key-1").confirm().certificate
    continue_log(c, last(c.ledger), c.ledger.contents, entered=False)
    c.ledger.enter(certificate)
    assert not vouch(c, ["ch-1"])
    assert epochs(c) == [(1, "retired")]


def test_a_forking_log_leaves_one_alarm_to_clear(committee):
    log, witness = committee.ledger, committee.nodes["ch-1"].witness
    for number in range(20):
        forked = log.signer.sign(witness.size, bytes([number]) * 32, committee.clock.now)
        with suppress(KeyquorumError):
            witness.cosign(witness.size, (), forked.encode())
    assert len(witness.open_alarms) == 1

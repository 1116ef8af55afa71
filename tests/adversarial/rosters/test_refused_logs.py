"""Promise: a log that a custodian has no reason to trust leaves nothing behind that keeps it from serving."""

from contextlib import suppress

import pytest

from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.transitions.requests import Requests
from tests.support.ceremonies import Make
from tests.support.keys.epochs import cancellation, committee, epochs
from tests.support.logs.continuations import false_lists, last
from tests.support.logs.live_continuations import continue_honestly
from tests.support.scenes.changes import enter
from tests.support.scenes.restoring import back_up_without_changes, wreck_and_restore
from tests.support.scenes.transitions import continue_log, enter_offers, knowing_decided, vouch

__all__ = ["committee"]
pytestmark = pytest.mark.slow


def refuse_and_continue(c, changes, *contents):
    """All custodians refuse a log with these contents. Then the real one is continued. No admin approves anything."""
    real = c.ledger
    continue_log(c, last(real), changes, entered=False)
    for each in contents:
        c.ledger.enter(each)
    assert set(vouch(c)) == set(c.ids)
    c.ledger = real
    continue_honestly(c, c.roster_envelope)


def test_a_cancelled_certificate_in_a_refused_log_retires_no_epoch(committee):
    c, before = committee, dict(committee.ledger.contents)
    make = Make.rotate(c, "key-1").confirm()
    enter(c, cancelled := cancellation(c, make.id))
    assert knowing_decided(c, cancelled) == set(c.ids)
    refuse_and_continue(c, before, make.certificate)
    assert {epochs(c, name)[-1] for name in c.ids} == {(1, "active")}


def test_replaced_keys_erase_no_epoch_in_a_refused_log(committee):
    c, before = committee, dict(committee.ledger.contents)
    enter_offers(c, *c.ids)
    enter(c, Make.rotate(c, "key-1").confirm().certificate)
    refuse_and_continue(c, before, *false_lists(c, 2))
    assert {epochs(c, name)[-1] for name in c.ids} == {(2, "active")}


def test_replaced_keys_erase_no_epoch_at_a_restored_custodian(committee, monkeypatch):
    c, before = committee, dict(committee.ledger.contents)
    enter_offers(c, *c.ids)
    lists, real = false_lists(c, 1), c.ledger
    wreck_and_restore(c, "ch-1", back_up_without_changes(c, "ch-1"))
    real.enter(c.roster_envelope)
    continue_log(c, last(real, real.size - 1), before, entered=False)
    vouch(c)
    c.nodes["ch-1"].reader.require_complete()
    for each in lists:
        c.ledger.enter(each)
    vouch(c)
    assert epochs(c) == [(1, "active")]

    # It keeps the false import beside the next log.
    monkeypatch.setattr(Requests, "approved", lambda *_: True)
    real.signer, c.ledger = c.ledger.signer, real
    real.enter(c.roster_envelope)
    continue_log(c, last(real), real.contents)
    c.nodes["ch-1"].witness.update(c.ledger.update(0))
    c.nodes["ch-1"].reader.require_complete()
    vouch(c)
    assert "ch-1" in knowing_decided(c, c.roster_envelope)
    assert epochs(c) == [(1, "active")]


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

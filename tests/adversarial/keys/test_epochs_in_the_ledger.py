"""Promise: the ledger alone decides which epoch is in force, and whether a notice came before an erasure."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from keyquorum.cluster.changes import Reading
from keyquorum.data import notices
from keyquorum_core.ceremony.plan import OrderedBy, unsigned_plan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.delegations import STORE, Delegation, Delegations
from keyquorum_core.changes.epochs import epoch_topic
from keyquorum_core.changes.owners import DataSetValue
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import Identity, merge
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.data_notice import DEREGISTER, POSTPONE, REGISTER, DataNotice
from keyquorum_custodian.decide.release.new_data import for_new_data
from keyquorum_custodian.trust.data_notices import dependents
from tests.support.bed.committee import change_roster
from tests.support.ceremonies import Destroy, Make, Rebuild, derived, refused
from tests.support.custodian import new_roster
from tests.support.keys.epochs import (
    DAY,
    ROTATED,
    by_policy,
    cancellation,
    committee,
    due,
    epochs,
    five,
    invented,
    is_valid,
    key_request,
    notice,
    plant,
)
from tests.support.scenes.changes import ask, enter, owners_change, show
from tests.support.scenes.transitions import next_roster

__all__ = ["committee", "due", "five"]
pytestmark = pytest.mark.slow


# -- rotations ---------------------------------------------------------------------------------------------------------


@pytest.mark.quick
@pytest.mark.parametrize("coordinator", ["omits the last step", "cancels", "restarts the custodians"])
def test_a_certificate_in_the_ledger_rotates_the_key_whatever_the_coordinator_does(committee, coordinator):
    make = Make.rotate(committee, "key-1").confirm()
    if coordinator == "cancels":
        make.cancel()
    if coordinator == "restarts the custodians":
        committee.close()
        committee.open_all()
    enter(committee, make.certificate)
    assert [epochs(committee, name) for name in committee.ids] == [ROTATED] * 3
    assert derived(committee, 2) != derived(committee, 1)
    assert "no new data" in refused(Reason.KEY_STATE, lambda: key_request(committee, 1, new_data=True)).message
    refused(Reason.KEY_STATE, for_new_data, committee.nodes["ch-1"].gate.checks, "key-1", 1, int(committee.clock()))
    assert key_request(committee, 1, new_data=False), "the owner still reads its data"
    assert key_request(committee, 2, new_data=True)


@pytest.mark.quick
def test_the_leaf_retires_at_once_and_the_new_epoch_waits_for_the_decision(committee):
    make = Make.rotate(committee, "key-1").confirm()
    refused(Reason.LEDGER_UNWITNESSED, make.activate_one, "ch-1")
    assert epochs(committee) == [(1, "active")]
    enter(committee, make.certificate, names=["ch-1"], cosigners=["ch-1", "no-1"])
    refused(Reason.LEDGER_UNWITNESSED, make.activate_one, "ch-1")
    assert epochs(committee) == [(1, "retired")]
    committee.clock.now += 31 * DAY
    refused(Reason.STATE, Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY).propose_one, "ch-1")
    show(committee)
    assert epochs(committee) == ROTATED


def test_a_custodian_that_could_not_retire_the_epoch_releases_nothing_until_it_has(committee, monkeypatch):
    make, node = Make.rotate(committee, "key-1").confirm(), committee.nodes["ch-1"]

    def full(*_):
        raise UnavailableError(Reason.STORAGE, "the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(type(node.keystore), "retire_epochs", full)
        refused(Reason.STORAGE, enter, committee, make.certificate)
        refused(Reason.STORAGE, node.reader.require_complete)
    node.reader.require_complete()
    assert epochs(committee)[0] == (1, "retired")


def test_an_absent_custodian_retires_the_epoch_too_and_is_repaired(five):
    make = Make.rotate(five, "key-1", present=five.ids[1:]).confirm()
    enter(five, make.certificate)
    assert epochs(five) == [(1, "retired")]
    third = Make.rotate(five, "key-1", present=five.ids[1:]).confirm()
    enter(five, third.certificate)
    Rebuild(five, "key-1", 2, "ch-1").restore()
    assert epochs(five) == [(1, "retired"), (2, "retired")], "a repair does not bring a replaced epoch back"
    Rebuild(five, "key-1", 3, "ch-1").restore()
    assert key_request(five, 3, new_data=True)


@pytest.mark.parametrize("first", ["the one that was given up", "the later one"])
def test_of_two_certificates_after_one_epoch_only_the_first_in_the_ledger_counts(committee, first):
    given_up = Make.rotate(committee, "key-1").confirm()
    given_up.cancel()
    later = Make.rotate(committee, "key-1", epoch=3).confirm()
    winner, loser = (later, given_up) if first == "the later one" else (given_up, later)
    enter(committee, winner.certificate, loser.certificate)
    refused(Reason.LEDGER_UNWITNESSED, loser.activate_one, "ch-1")
    assert epochs(committee) == [(1, "retired"), (winner.plan.epoch, "active")]
    enter(committee, Make.rotate(committee, "key-1", epoch=4).confirm().certificate)
    assert epochs(committee)[-1] == (4, "active")


def test_a_certificate_that_was_kept_back_until_the_next_roster_is_void(committee):
    make = Make.rotate(committee, "key-1").confirm()
    committee.close()
    new_roster(committee)
    committee.ledger.enter(committee.roster_envelope)
    committee.open_all()
    enter(committee, make.certificate)
    assert not is_valid(committee, make.certificate)
    assert epochs(committee) == [(1, "active")]


# -- invented epochs ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("since", ["both were replaced", "the cluster has grown", "the rule is stricter"])
def test_a_former_quorum_plants_no_epoch_in_a_ledger_that_has_its_roster(committee, since):
    found, envelope, seeds = invented(committee, committee.roster, 2)
    if since == "both were replaced":
        for name in ("is-1", "no-1"):
            committee.close()
            committee.directory(name).rename(committee.folder / f"lost-{name}")
            next_roster(committee, replace=name)
    elif since == "the rule is stricter":
        change_roster(committee, rule={"at_least": 3})
    else:
        next_roster(committee, add=("ch-2", "CH"))
        next_roster(committee, add=("jp-1", "JP"), rule={"at_least": 3})
    enter(committee, envelope)
    assert not is_valid(committee, envelope)
    refused(Reason.LEDGER_UNWITNESSED, plant, committee, found, envelope, seeds)
    assert epochs(committee) == [(1, "active")]


@pytest.mark.quick
@pytest.mark.parametrize("roster", ["an earlier one", "the present one"])
def test_an_epoch_that_the_ledger_lacks_is_not_repaired(committee, roster):
    earlier = committee.roster
    change_roster(committee)
    enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    found, envelope, seeds = invented(committee, earlier if roster == "an earlier one" else committee.roster, 3)
    enter(committee, envelope)
    assert not is_valid(committee, envelope)
    refused(Reason.LEDGER_UNWITNESSED, plant, committee, found, envelope, seeds)
    assert epochs(committee) == ROTATED


# -- notices and erasures ----------------------------------------------------------------------------------------------


@pytest.mark.quick
@pytest.mark.parametrize("change", [REGISTER, POSTPONE])
@pytest.mark.parametrize("cancelled", [True, False])
def test_a_notice_after_the_consents_makes_the_erasure_void(due, change, cancelled):
    destroy = by_policy(due).propose()
    if cancelled:
        due.nodes["ch-1"].ceremonies.cancel(destroy.id)
    late, erasure = notice(due, change), merge(list(destroy.consents.values()))
    enter(due, late, names=["ch-1", "no-1"], cosigners=["ch-1", "no-1"])
    refused(Reason.LEDGER_UNWITNESSED, destroy.erase_one, "is-1")
    enter(due, erasure)
    assert (is_valid(due, late), is_valid(due, erasure)) == (True, False)
    assert [epochs(due, name) for name in due.ids] == [ROTATED] * 3
    refused(Reason.STATE, by_policy(due).propose_one, "is-1")


def test_a_notice_after_the_erasure_is_void_and_the_erasure_needs_no_further_call(due):
    destroy = by_policy(due).propose()
    due.nodes["ch-1"].ceremonies.cancel(destroy.id)
    late = notice(due)
    enter(due, merge(list(destroy.consents.values())), late, cosigners=["is-1", "no-1"], names=["is-1"])
    assert epochs(due, "is-1") == ROTATED, "nothing is erased in what may be a fork"
    show(due)
    assert not is_valid(due, late)
    assert [epochs(due, name)[0] for name in due.ids] == [(1, "destroyed")] * 3
    assert destroy.erase_one("is-1")


@pytest.mark.parametrize("decided", [True, False])
async def test_the_client_relies_only_on_a_decided_notice(five, decided):
    """An undecided one can be in a fork, and a restore from a backup loses it."""
    quorum = five.ids if decided else five.ids[:3]

    async def entered(content, restricts):
        enter(five, content, names=quorum, cosigners=quorum)
        digest = name_of(content).digest
        return ask(five, changes=[digest], names=quorum).confirmation(digest)

    async def read(topics):
        return Reading(ask(five, topics, names=quorum), {})

    said = DataNotice("demo", "key-1", 1, "alice", five.clock.now * 1000, REGISTER, ("ab" * 32,))
    with (
        nullcontext() if decided else pytest.raises(UnavailableError, match="not committed yet"),
        notices.notice_report() as report,
    ):
        await notices._enter(report, Mock(enter=entered, read=read), said, five.owner, five.roster.cluster_id)
    assert five.nodes["ch-1"].changes.newest(epoch_topic("key-1", 1)) is not None


def test_an_erasure_needs_every_custodian(due):
    erasure = merge(list(by_policy(due).propose().consents.values())[1:])
    enter(due, erasure)
    assert not is_valid(due, erasure)


def test_only_the_owner_releases_its_files_and_only_once_that_is_decided(due):
    enter(due, notice(due))
    enter(due, notice(due, DEREGISTER, Identity.generate()))
    refused(Reason.STATE, by_policy(due).propose_one, "ch-1")
    enter(due, notice(due, DEREGISTER), cosigners=["ch-1", "no-1"], names=["ch-1"])
    assert [each.files for each in dependents(due.nodes["ch-1"].keystore)] == [1]
    refused(Reason.LEDGER_UNWITNESSED, by_policy(due).propose_one, "ch-1")
    show(due)
    enter(due, merge(list(by_policy(due).propose().consents.values())))
    assert epochs(due)[0] == (1, "destroyed")


def test_an_owner_cannot_keep_operators_from_erasing(committee):
    destroy = Destroy(committee, "key-1", 1).approve().propose()
    enter(committee, notice(committee), merge(list(destroy.consents.values())))
    assert epochs(committee) == [(1, "destroyed")]


def test_an_erasure_that_was_kept_back_for_longer_than_its_plan_lasts_is_void(committee):
    erasure = merge(list(Destroy(committee, "key-1", 1).approve().propose().consents.values()))
    committee.clock.now += 9 * DAY
    enter(committee, erasure)
    assert epochs(committee) == [(1, "active")]


def enter_backdated(committee, content, days):
    """The coordinator waits, and then writes today's date into the leaf."""
    today = int(committee.clock())
    committee.clock.now += days * DAY
    committee.ledger.enter(content, at=today)
    show(committee)


def test_an_operators_cancellation_makes_a_backdated_erasure_void(committee):
    destroy = Destroy(committee, "key-1", 1).approve().propose()
    enter(committee, cancellation(committee, destroy.id))
    enter_backdated(committee, merge(list(destroy.consents.values())), 200)
    assert [epochs(committee, name) for name in committee.ids] == [[(1, "active")]] * 3
    assert committee.nodes["ch-1"].consents.warnings() == []


@pytest.mark.parametrize("coordinator", ["cancels at one custodian", "says nothing"])
def test_a_custodian_reports_its_open_consent_and_takes_it_back(committee, coordinator):
    destroy, node = Destroy(committee, "key-1", 1).approve().propose(), committee.nodes["ch-1"]
    erasure, before = merge(list(destroy.consents.values())), committee.clock.now
    assert (node.consents.warnings(), node.consents.offers()) == ([], [])
    if coordinator == "cancels at one custodian":
        node.ceremonies.cancel(destroy.id)
    committee.clock.now += 600 if coordinator == "cancels at one custodian" else 9 * DAY
    assert f"key cancel {destroy.id}" in node.ledger_warnings()[0]
    committee.clock.now, offers = before, node.consents.offers()
    enter(committee, *offers, cosigners=["ch-1", "no-1"], names=["ch-1"])
    committee.clock.now += 600
    assert node.consents.warnings(), "a fork could still undo the cancellation"
    enter(committee, erasure)
    assert not is_valid(committee, erasure)
    assert [(each.consents.warnings(), each.consents.offers()) for each in committee.nodes.values()] == [([], [])] * 3


def test_a_cancellation_after_the_outcome_is_void(committee):
    destroy = Destroy(committee, "key-1", 1).approve().propose()
    late = cancellation(committee, destroy.id)
    enter(committee, merge(list(destroy.consents.values())), late)
    assert (epochs(committee), is_valid(committee, late)) == ([(1, "destroyed")], False)


@pytest.mark.parametrize(("by", "consent"), [("operator", False), ("custodian", False), ("custodian", True)])
def test_only_an_operator_cancels_a_rotation(committee, by, consent):
    make = Make.rotate(committee, "key-1").confirm()
    signer = committee.nodes["is-1"].keystore.identity() if by == "custodian" else None
    enter(committee, cancellation(committee, make.id, signer, consent=consent))
    enter_backdated(committee, make.certificate, 1)
    assert epochs(committee) == ([(1, "active")] if by == "operator" else ROTATED)


@pytest.mark.parametrize(("key", "epoch"), [("key-1", 2), ("no-key-yet", 1)])
def test_no_custodian_consents_to_an_unsigned_erasure_of_an_epoch_that_may_still_come(committee, key, epoch):
    plan = committee.plan(key, epoch, kind=CeremonyKind.DESTROY, ordered_by=OrderedBy.POLICY, certificate="ab" * 32)
    error = refused(Reason.STATE, committee.nodes["ch-1"].ceremonies.propose, unsigned_plan(plan))
    assert "knows no epoch" in error.message


def test_the_latest_possible_time_in_a_leaf_does_not_prevent_erasures(committee):
    committee.ledger.enter(notice(committee), at=2**53 - 1)
    show(committee)
    enter(committee, merge(list(Destroy(committee, "key-1", 1).approve().propose().consents.values())))
    assert epochs(committee) == [(1, "destroyed")]


@pytest.mark.quick
def test_the_latest_possible_time_in_a_leaf_does_not_end_a_team_for_ever(committee):
    owner, bob, now = committee.owner.identity, Identity.generate(), committee.clock.now
    who = {"owner": "alice", "identity": owner.public}

    def lists(not_after):
        rights = {"fingerprint": bob.public.fingerprint, "actions": (STORE,), "nonce": "ab" * 16}
        team = Delegations(**who, delegations=(Delegation(name="bob", not_after=not_after, **rights),))
        enter(committee, owners_change(committee, owner, team))

    def stores(name):
        value = DataSetValue(**who, name=name, digest="cd" * 32, delegate=Delegate("bob", bob.public))
        enter(committee, change := owners_change(committee, bob, value))
        return is_valid(committee, change)

    lists(now + DAY)
    committee.ledger.enter(notice(committee), at=2**53 - 1)
    assert not stores("before-the-next-list")
    lists(now + DAY)
    assert stores("after-it")
    lists(now)
    assert not stores("ended-by-the-owners-clock")


def test_consents_to_due_erasures_do_not_hide_an_operators_order(due):
    for _ in range(5):
        decoy = by_policy(due)
        decoy.propose_one("ch-1")
        due.nodes["ch-1"].ceremonies.cancel(decoy.id)
    ordered = Destroy(due, "key-1", 2).approve().propose()
    due.clock.now += 600
    warnings = due.nodes["ch-1"].consents.warnings()
    assert ordered.id in warnings[0]
    assert warnings[3:] == ["3 more of this custodian's consents to erasures are open"]

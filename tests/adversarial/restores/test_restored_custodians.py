"""Promise: a custodian restored from an old backup serves nothing that has ended since, and signs nothing twice.

An unqualified set of custodians lies to it, and the coordinator withholds any testimony it chooses.
"""

from __future__ import annotations

import dataclasses

import pytest

from keyquorum_core.backup.recovery_statements import RecoveryStatement as Said
from keyquorum_core.backup.recovery_statements import sign_testimony
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import Reason
from tests.support.bed.committee import commit_roster
from tests.support.ceremonies import Destroy, Make, refused
from tests.support.keys.retired_epochs import Job, pass_time, served
from tests.support.restores.testimonies import every_epoch, return_among_liars, rotate
from tests.support.scenes import transitions
from tests.support.scenes.changes import enter
from tests.support.scenes.promises import open_committee
from tests.support.scenes.restoring import all_say, back_up, wreck_and_restore

pytestmark = pytest.mark.slow

ME = "ch-1"


def restore(committee, backups):
    """Restores these custodians one after the other, and commits their rosters. All admins approve what is lost."""
    for name, backup in backups.items():
        before = committee.roster.version, committee.roster_envelope
        wreck_and_restore(committee, name, backup)
        (committee.directory(name) / "rosters" / f"{before[0]}.json").write_bytes(before[1])
        committee.ledger.enter(committee.roster_envelope)
    commit_roster(committee)


def returned(committee, backup):
    """The custodian restored from the backup, and approved."""
    restore(committee, {ME: backup})
    transitions.approve(committee.nodes[ME], "restore")
    return committee.nodes[ME]


def old_word(committee, name, nonce, known):
    """Return a liar's signed testimony, which states only what it knew at the time of the backup."""
    roster = committee.roster
    known = dataclasses.replace(known, roster_version=roster.version, roster_digest=roster.digest)
    said = Said(name, ME, nonce.hex(), int(committee.clock()), False, known)
    return sign_testimony(said, committee.nodes[name].keystore.identity())


def releases(committee, node):
    request = committee.owner_request()
    return lambda: node.gate.release(request)


@pytest.mark.parametrize("size", [3, 5])
def test_liars_and_a_withheld_testimony_do_not_bring_a_destroyed_epoch_back(tmp_path, size):
    """Of five custodians, a quorum testifies to the restored one, but one honest custodian is not among them."""
    with open_committee(tmp_path, size) as (committee, _):
        backup, before = back_up(committee, ME), committee.nodes[ME].restoration.known()
        witness = committee.ids[-1]
        Destroy(committee, "key-1", 1).approve().erase()
        node = returned(committee, backup)
        nonce, _ = node.restoration.challenge()
        liars = committee.ids[1:-1][: (size - 1) // 2]
        honest = [name for name in committee.ids[1:-1] if name not in liars]
        said = [old_word(committee, name, nonce, before) for name in liars]
        said += all_say(committee, ME, nonce, *honest) if honest else []
        assert refused(Reason.RESTORED, node.restoration.vouch, nonce, said).details == {}
        refused(Reason.RESTORED, releases(committee, node))
        # With the last testimony, it returns without that epoch.
        node.restoration.vouch(nonce, [*said, *all_say(committee, ME, nonce, witness)])
        refused(Reason.KEY_STATE, releases(committee, node))


def test_a_peer_that_was_restored_itself_does_not_stand_in_for_the_one_who_knows(tmp_path):
    """Of three custodians two come from backups older than the destruction, and the third lies."""
    with open_committee(tmp_path, 3) as (committee, _):
        backups, before = (
            {name: back_up(committee, name) for name in ("is-1", ME)},
            committee.nodes[ME].restoration.known(),
        )
        Destroy(committee, "key-1", 1).approve().erase()
        restore(committee, backups)
        node = committee.nodes[ME]
        transitions.approve(node, "restore")
        nonce, _ = node.restoration.challenge()
        said = [old_word(committee, "no-1", nonce, before), *all_say(committee, ME, nonce, "is-1")]
        error = refused(Reason.RESTORED, node.restoration.vouch, nonce, said)
        assert "recovery statement of is-1 is missing" in error.message
        refused(Reason.RESTORED, releases(committee, node))


def test_two_that_return_without_each_other_prove_nothing_to_each_other(tmp_path):
    """Their predecessors and two liars were a deciding set, so what these decided can be lost."""
    with open_committee(tmp_path, 5) as (committee, _):
        backups = {name: back_up(committee, name) for name in ("is-1", ME)}
        restore(committee, backups)

        def vouch(name):
            nonce, _ = committee.nodes[name].restoration.challenge()
            return committee.nodes[name].restoration.vouch(nonce, all_say(committee, name, nonce))

        transitions.approve(committee.nodes[ME], "restore")
        refused(Reason.RESTORED, vouch, ME)
        transitions.approve(committee.nodes[ME], "return")
        assert vouch(ME).missing == ("is-1",)
        # is-1 knows that ch-1 was lost while it was itself offline, so its admin must vouch for both.
        assert "ch-1" in refused(Reason.RESTORED, vouch, "is-1").message
        committee.clock.now += 60
        assert "together with ch-1" in refused(Reason.RESTORED, vouch, "is-1").message
        approvals = committee.nodes["is-1"].ceremonies.approvals
        (question,) = approvals.pending()
        approvals.decide(question.request_id, question.subject, approve=True)
        assert "is still missing" in refused(Reason.RESTORED, vouch, ME).message
        vouch("is-1")
        for name in backups:
            assert releases(committee, committee.nodes[name])().custodian == name


def test_an_approval_covers_exactly_the_missing_testimonies_and_they_are_heard_later(tmp_path):
    with open_committee(tmp_path, 5) as (committee, _):
        node = returned(committee, back_up(committee, ME))
        nonce, _ = node.restoration.challenge()

        def vouch(*names):
            return node.restoration.vouch(nonce, all_say(committee, ME, nonce, *names))

        refused(Reason.RESTORED, vouch, "ch-2", "is-1", "jp-1")
        (question,) = node.ceremonies.approvals.pending()
        assert question.difference[:2] == (
            "return: this custodian becomes active again without the recovery statement of no-1",
            "- no-1 did not testify",
        )
        node.ceremonies.approvals.decide(question.request_id, question.subject, approve=True)
        # Now a different custodian is absent, which needs a separate approval.
        assert question.request_id not in refused(Reason.RESTORED, vouch, "ch-2", "is-1").next_step
        (worse,) = node.ceremonies.approvals.pending()
        assert worse.difference[0].endswith("without the recovery statement of jp-1, no-1")
        refused(Reason.RESTORED, vouch, "ch-2", "is-1", "jp-1")
        assert node.ceremonies.approvals.pending() == ()
        assert vouch("ch-2", "is-1", "jp-1").missing == ("no-1",)
        node.gate.release(committee.owner_request())
        assert any("WITHOUT THE RECOVERY STATEMENT OF no-1" in warning for warning in node.warnings())

        committee.close()
        committee.open_all()
        node = committee.nodes[ME]
        nonce, _ = node.restoration.challenge()
        refused(Reason.RESTORED, vouch, "ch-2", "is-1", "jp-1")
        assert not vouch("no-1", "ch-2", "is-1", "jp-1").missing
        assert not any("RECOVERY STATEMENT" in warning for warning in node.warnings())
        refused(Reason.STATE, node.restoration.challenge)


@pytest.mark.parametrize("size", [3, 5])
def test_it_signs_no_second_certificate_for_an_epoch_number_that_it_has_forgotten(tmp_path, size):
    """After the backup it signed a certificate for epoch 2, which the coordinator kept to itself."""
    with open_committee(tmp_path, size) as (committee, _):
        backup = back_up(committee, ME)
        Make.rotate(committee, "key-1").confirm()
        node = returned(committee, backup)
        nonce, _ = node.restoration.challenge()
        assert node.restoration.vouch(nonce, all_say(committee, ME, nonce)).signed == {"key-1": 2}
        again = Make.rotate(committee, "key-1")
        assert refused(Reason.EXISTS, again.propose_one, ME).details["next_epoch"] == "3"
        committee.close()
        committee.open_all()
        refused(Reason.EXISTS, again.propose_one, ME)


# -- what a liar adds --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [3, 5])
def test_a_retirement_in_the_future_keeps_no_epoch_open_for_new_jobs(tmp_path, size):
    with open_committee(tmp_path, size) as (committee, clock):
        return_among_liars(committee, ME, no_1=every_epoch("retired", clock.now + 9999 * transitions.DAY))
        if size == 3:
            rotate(committee, kind=CeremonyKind.GENERATE)
        else:
            rotate(committee, present=committee.ids[1:])
        pass_time(committee, 3600)
        assert not served(committee, Job(committee).request())


@pytest.mark.parametrize("state", ["destroyed", "retired"])
def test_a_liar_takes_no_epoch_of_the_ledger_from_a_restored_custodian(tmp_path, state):
    """Otherwise that custodian would also repeat the lie to the next one, and no quorum would be left."""
    with open_committee(tmp_path) as (committee, _):
        rotate(committee)
        return_among_liars(committee, ME, no_1=every_epoch(state, 1))
        return_among_liars(committee, "is-1")
        for name in (ME, "is-1"):
            committee.nodes[name].epochs.active("key-1", 2).require_active()


def test_testimony_still_counts_for_an_epoch_whose_erasure_a_new_log_could_lack(tmp_path):
    with open_committee(tmp_path) as (committee, _):
        rotate(committee)
        transitions.continue_log(committee, committee.ledger.checkpoint().checkpoint, committee.ledger.contents)
        transitions.vouch(committee)
        rotate(committee)
        proof = return_among_liars(committee, ME, no_1=every_epoch("destroyed"))
        assert set(proof.withhold) == {("key-1", 1), ("key-1", 2)}


def test_a_restored_custodian_learns_an_erasure_and_a_rotation_from_the_ledger(tmp_path):
    with open_committee(tmp_path) as (committee, _):
        rotate(committee)
        rotate(committee)
        backup = back_up(committee, ME)
        rotate(committee)
        enter(committee, merge(list(Destroy(committee, "key-1", 2).approve().propose().consents.values())))
        return_among_liars(committee, ME, backup)
        assert [row.state for row in committee.nodes[ME].keystore.epochs()] == ["retired", "destroyed", "retired"]

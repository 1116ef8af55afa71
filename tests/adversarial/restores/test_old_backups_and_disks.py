"""A custodian comes back from an old backup or disk. The coordinator tries to use what has ended since."""

from dataclasses import replace

import pytest

from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.changes.rules import name_of
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import Reason
from keyquorum_custodian.backup.rejoin import Restoration
from tests.support.bed.operator_changes import commit_policy
from tests.support.ceremonies import Destroy, refused
from tests.support.data_sets import FIVE
from tests.support.policies import ALLOW_ALL
from tests.support.restores.custodians import (
    ME,
    copy_disk,
    listed,
    reset_disk,
    restore,
    revoking,
    scene,
    withdrawal,
)
from tests.support.scenes import restoring
from tests.support.scenes.changes import ask, enter
from tests.support.scenes.transitions import (
    DAY,
    continue_log,
    enter_offers,
    knowing_decided,
    serving,
    vouch,
)

__all__ = ["scene"]
pytestmark = pytest.mark.slow


# -- backups -----------------------------------------------------------------------------------------------------------


def test_a_restored_custodian_serves_the_grants_in_force_and_no_others(scene):
    committee = scene.committee
    revoked = listed(scene)
    backup = restoring.back_up(committee, ME)
    enter(committee, withdrawal(scene, revoked))
    replaced, present = listed(scene), listed(scene)
    node = restore(scene, backup)
    for grant in (revoked, replaced):
        scene.refuses(scene.request(grant=grant), "REVOKED")
    assert node.gate.release(scene.request(grant=present)).custodian == ME


def test_a_backup_hides_no_revocation_even_if_a_later_list_drops_it(scene):
    committee = scene.committee
    backup = restoring.back_up(committee, ME)
    enter(committee, first := revoking(committee, 1, committee.owner.identity.public.fingerprint))
    enter(committee, revoking(committee, 2, "b" * 64, replaces=name_of(first).digest))
    refused(Reason.REVOKED, restore(scene, backup).gate.release, committee.owner_request())


def test_a_backup_brings_back_no_replaced_policy(scene):
    committee = scene.committee
    backup = restoring.back_up(committee, ME)
    commit_policy(committee, ALLOW_ALL + '@id("closed") forbid (principal, action, resource);')
    refused(Reason.POLICY, restore(scene, backup).gate.release, committee.owner_request())


@pytest.mark.parametrize("source", ["a backup", "an old disk"])
def test_a_destroyed_epoch_does_not_come_back(scene, tmp_path, monkeypatch, source):
    """The testimonies are those of a liar and of a new custodian, which has never had the epoch."""
    committee = scene.committee
    backup, copy = restoring.back_up(committee, ME), copy_disk(committee, tmp_path / "copy")
    Destroy(committee, "key-1", 1).approve().erase()
    if source == "a backup":
        known = Restoration.known
        monkeypatch.setattr(Restoration, "known", lambda own, to="": replace(known(own, to), epochs={}))
        node = restore(scene, backup)
    else:
        node = reset_disk(committee, copy)
        vouch(committee)
    assert ME in serving(committee)
    refused(Reason.KEY_STATE, node.gate.release, committee.owner_request())
    assert not node.keystore.select("SELECT 1 FROM seeds")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("made", ["before the continuation", "after it"])
def test_a_restore_after_a_continuation_ends_no_grant_with_runs(scene, made):
    committee = scene.committee

    def counted():
        now, identity = committee.clock.now, committee.owner.identity.public.fingerprint
        return Grant("ab" * 32, "alice", now, now + DAY, "cd" * 16, runs=1, to_identity=identity)

    earlier, backup = counted(), restoring.back_up(committee, ME)
    committee.clock.now += 600
    continue_log(committee, committee.ledger.checkpoint().checkpoint, committee.ledger.contents)
    vouch(committee)
    enter_offers(committee, *committee.ids)
    vouch(committee)
    later, backup = counted(), restoring.back_up(committee, ME) if made == "after it" else backup
    committee.clock.now += 600
    runs = restore(scene, backup).reader.runs
    runs.require_left(later, "a" * 26, "2" * 64)
    refused(Reason.GRANT, runs.require_left, earlier, "a" * 26, "2" * 64)


# -- disks: this test shows a stated limit -----------------------------------------------------------------------------


@pytest.mark.parametrize("scene", [(FIVE, 3)], indirect=True)
def test_a_reset_disk_counts_as_corrupt_until_it_has_caught_up(scene, tmp_path):
    committee, log = scene.committee, scene.committee.ledger
    _, honest, away, *corrupt = committee.ids
    grant = listed(scene)
    copy, fork, ending = copy_disk(committee, tmp_path / "copy"), log.fork(log.size), withdrawal(scene, grant)
    log.enter(ending)
    vouch(committee, [ME, honest, *corrupt])
    digest = name_of(ending).digest
    assert ask(committee, changes=[digest]).confirmation(digest).outcome is ChangeOutcome.DECIDED
    reset_disk(committee, copy)
    committee.clock.now += 3 * DAY
    vouch(committee, [ME, away], corrupt, fork)
    assert serving(committee, [ME, honest, away]) == {ME, away}
    assert knowing_decided(committee, ending) == {honest, *corrupt}

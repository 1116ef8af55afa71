"""What a backup and a restore keep of a custodian's configuration, roster and logs."""

import pytest

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import operators_file
from keyquorum_custodian.config import load_config
from keyquorum_custodian.trust.review import DocumentReview
from tests.support.bed.operator_changes import commit_policy
from tests.support.policies import ALLOW_ALL
from tests.support.restores import custodians as disks
from tests.support.restores.custodians import ME, scene
from tests.support.restores.settings import configure, policy
from tests.support.scenes import restoring
from tests.support.scenes.changes import show
from tests.support.scenes.transitions import approve, asked, continue_log, enter_offers, serving, successor, vouch

__all__ = ["scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("place", ["own.json", "../own.json", "trust/own.json"])
def test_a_restored_custodian_keeps_its_own_policy_signers(scene, place):
    c, lawyer = scene.committee, Identity.generate()
    file = c.directory(ME) / place
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(operators_file({"lawyer": lawyer.public}, 1))
    configure(c, "policy_signers", place)
    c.close()
    c.open_all()
    forbid = {"no.cedar": '@id("no") @reason("no") forbid(principal, action, resource);'}
    c.nodes[ME].bulletins.accept(policy(c, 5, forbid, lawyer))
    commit_policy(c, ALLOW_ALL)
    with pytest.raises(KeyquorumError, match="POLICY"):
        c.nodes[ME].gate.release(c.owner_request())
    node = disks.restore(scene, restoring.back_up(c, ME))
    DocumentReview(node.config).choose("automatic")
    c.nodes.pop(ME).close()
    node = c.open(ME)
    show(c)
    with pytest.raises(KeyquorumError, match="POLICY"):
        node.gate.release(c.owner_request())


def test_a_backup_chooses_no_path_outside_the_new_folder(scene):
    c = scene.committee
    configure(c, "rosters", r"..\u002felsewhere")
    backup = restoring.back_up(c, ME)
    c.close()
    restoring.restored(c, ME, backup)
    assert "/" not in load_config(c.directory(ME)).rosters


def test_a_backup_between_a_rosters_installation_and_the_restart_can_be_restored(scene):
    c = scene.committee
    (c.directory(ME) / "roster.json").write_bytes(successor(c))
    backup = restoring.back_up(c, ME)
    c.close()
    assert restoring.restored(c, ME, backup).checked.roster == c.roster


def refused_log(committee):
    """A continuation that hides five leaves. Returns the log before it."""
    old = committee.ledger
    early = old.checkpoint().checkpoint
    old.fill(5)
    vouch(committee)
    committee.clock.now += 60
    continue_log(committee, early, old.contents)
    assert set(vouch(committee)) == set(committee.ids)
    committee.clock.now += 60
    return old


def test_a_restore_does_not_turn_a_refused_log_into_an_accepted_one(scene):
    c = scene.committee
    refused_log(c)
    backup = restoring.back_up(c, ME)
    continue_log(c, c.ledger.checkpoint().checkpoint, c.ledger.contents)
    assert ME in vouch(c)
    disks.bring_back(scene, backup)()
    assert ME in vouch(c), "it cosigns a log that hides leaves, without its admin"


def test_a_refused_log_with_the_same_origin_stops_no_later_restore(scene):
    """An honest coordinator continues the first log again, and gets the same default origin."""
    c = scene.committee
    old = c.ledger = refused_log(c)
    missed = c.roster_envelope
    continue_log(c, old.checkpoint().checkpoint, old.contents, entered=False)
    c.ledger.enter(missed)
    c.ledger.enter(c.roster_envelope)
    assert not vouch(c)
    enter_offers(c, *c.ids)
    vouch(c)
    assert serving(c) == set(c.ids)
    disks.bring_back(scene, restoring.back_up(c, ME))()
    for node in c.nodes.values():
        if asked(node, "lost-custodian"):
            approve(node, "lost-custodian")
    assert not vouch(c)
    assert serving(c) == set(c.ids)


def test_a_restore_can_be_repeated_after_a_crash(scene):
    c = scene.committee
    backup = restoring.back_up(c, ME)
    c.close()
    restoring.restored(c, ME, backup)
    left = c.directory(ME).rename(c.directory(ME).with_name(f"{ME}.init"))  # all is written, but not yet renamed
    restoring.restored(c, ME, backup)
    assert not left.exists()
    assert load_config(c.directory(ME)).id == ME

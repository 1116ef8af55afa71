"""A custodian comes back from a backup or a disk that is older than the upgrade of its cluster."""

from dataclasses import replace

import pytest

from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import RELEASE
from keyquorum_core.policy.bundle import PolicyBundle
from keyquorum_core.policy.lists import ControlledList, ListEntry
from keyquorum_custodian.backup.rejoin import Restoration
from tests.support.ceremonies import Destroy, refused
from tests.support.custodian import THREE, new_roster
from tests.support.legacy.older_grants import OlderScene
from tests.support.policies import ALLOW_ALL
from tests.support.restores.custodians import (
    ME,
    bring_back,
    copy_disk,
    listed,
    offers,
    reset_disk,
    restore,
    revoking,
    withdrawal,
)
from tests.support.scenes import restoring
from tests.support.scenes.changes import ask, enter, let_ledger_decide, show
from tests.support.scenes.transitions import (
    DAY,
    approve,
    serving,
    vouch,
)
from tests.support.vendor import bulletin

pytestmark = pytest.mark.slow


@pytest.fixture
def scene(tmp_path):
    made = OlderScene(tmp_path / "cluster", THREE, 2)
    yield made
    made.committee.close()


def test_a_restored_custodian_serves_the_grants_in_force_and_no_others(scene):
    committee = scene.committee
    backup = restoring.back_up(committee, ME)
    let_ledger_decide(committee)
    enter(committee, *offers(committee))
    revoked = listed(scene)
    enter(committee, withdrawal(scene, revoked))
    present = listed(scene)
    node = restore(scene, backup)
    scene.refuses(scene.request(grant=revoked), "REVOKED")
    assert node.gate.release(scene.request(grant=present)).custodian == ME


def install(committee, document):
    for node in committee.nodes.values():
        node.bulletins.accept(document)


def test_a_list_in_a_backup_proves_nothing_even_with_all_testimonies(scene):
    """Their honest authors could be new."""
    committee = scene.committee
    install(committee, revoking(committee, 1, "a" * 64))
    backup = restoring.back_up(committee, ME)
    let_ledger_decide(committee)
    node = restore(scene, backup)
    refused(Reason.STALE, node.gate.release, committee.owner_request())
    enter(committee, revoking(committee, 2, "a" * 64, "b" * 64))
    enter(committee, *offers(committee))
    assert node.gate.release(committee.owner_request()).custodian == ME


def test_a_list_that_drops_an_entry_is_void_also_for_a_custodian_that_skips_the_one_before_it(scene):
    committee = scene.committee
    alice = committee.owner.identity.public.fingerprint
    backup = restoring.back_up(committee, ME)
    install(committee, revoking(committee, 1, alice))
    let_ledger_decide(committee)
    enter(committee, first := revoking(committee, 2, alice))
    enter(committee, *offers(committee))
    enter(committee, revoking(committee, 3, "b" * 64, replaces=name_of(first).digest))
    refused(Reason.REVOKED, restore(scene, backup).gate.release, committee.owner_request())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way_out", ["the ledger", "its admin"])
def test_an_old_list_in_a_backup_hides_no_revocation_from_before_the_upgrade(scene, way_out):
    committee = scene.committee
    alice = committee.owner.identity.public.fingerprint
    install(committee, revoking(committee, 1, "a" * 64))
    backup = restoring.back_up(committee, ME)
    install(committee, revoking(committee, 2, "a" * 64, alice))
    let_ledger_decide(committee)
    # The operators were shown the first list. The custodians refuse this change, but the ledger takes it.
    enter(committee, first := revoking(committee, 3, "a" * 64, "b" * 64))
    node = restore(scene, backup)
    enter(committee, *offers(committee))
    refused(Reason.STALE, node.gate.release, committee.owner_request())
    complete = revoking(committee, 4, "a" * 64, "b" * 64, alice, replaces=name_of(first).digest)
    if way_out == "its admin":
        node.bulletins.accept(complete)
    else:
        enter(committee, complete)
        enter(committee, *offers(committee))
    refused(Reason.REVOKED, node.gate.release, committee.owner_request())


@pytest.mark.parametrize("revoked", [True, False])
def test_a_restore_that_spans_the_upgrade_proves_no_list(scene, revoked):
    """The last roster before the upgrade names its keys, but the coordinator has withheld the testimonies."""
    committee = scene.committee
    if revoked:
        install(committee, revoking(committee, 1, "a" * 64))
    backup = restoring.back_up(committee, ME)
    if revoked:
        install(committee, revoking(committee, 2, "a" * 64, committee.owner.identity.public.fingerprint))
    restoring.wreck_and_restore(committee, ME, backup)
    new_roster(committee, oldest_release=RELEASE)
    committee.ledger.enter(committee.roster_envelope)
    if revoked:  # the operators were shown the first list
        committee.ledger.enter(revoking(committee, 3, "a" * 64, "b" * 64))
    for name in committee.ids:
        committee.open(name, shown=False)
    vouch(committee)
    show(committee)
    restoration = committee.nodes[ME].restoration
    approve(committee.nodes[ME], "restore")
    nonce, _ = restoration.challenge()
    restoration.vouch(nonce, restoring.all_say(committee, ME, nonce))
    committee.nodes.pop(ME).close()
    node = committee.open(ME)
    enter(committee, *offers(committee))
    vouch(committee)
    if revoked:
        refused(Reason.STALE, node.gate.release, committee.owner_request())
    else:
        assert node.gate.release(committee.owner_request()).custodian == ME


def without_id(committee, kind, version, custodians=None, **members):
    """A document from before the upgrade. Version 3 refuses the owner."""
    refuses = version == 3
    if kind == "policy":
        text = ALLOW_ALL + '@id("closed") forbid (principal, action, resource);' * refuses
        body = PolicyBundle.make("custodian", custodians or committee.ids, {"a.cedar": text}).body()
    elif kind in ("members", "issuers"):
        body = {f"owner o{version}": "ab" * 32} if kind == "members" else {}
    else:
        body = ControlledList(version, [ListEntry("owner", committee.owner.name, ())] * refuses).body()
    return sign_bulletin(replace(bulletin(kind, body, version), **members), [committee.operator.identity])


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", ["policy", "sanctions-list", "members", "issuers"])
def test_a_backup_brings_back_no_document_that_was_replaced_before_the_upgrade(scene, kind):
    committee = scene.committee
    install(committee, without_id(committee, kind, 2))
    backup = restoring.back_up(committee, ME)
    install(committee, stricter := without_id(committee, kind, 3))
    let_ledger_decide(committee)
    testify = bring_back(scene, backup)
    assert refused(Reason.RESTORED, testify).details["subject"] == kind
    refused(Reason.RESTORED, scene.node.gate.release, committee.owner_request())
    scene.node.bulletins.accept(stricter)
    assert testify().missing == ()


@pytest.mark.parametrize("expired", [(2, 3), (3,)])
def test_an_expired_document_does_not_stop_a_restore_for_good(scene, expired):
    """No admin can install it, and the others are a quorum, so no approval helps."""
    committee, kind = scene.committee, "sanctions-list"
    ends = {version: {"expires_at": committee.clock.now + 60} for version in expired}
    install(committee, without_id(committee, kind, 2, **ends.get(2, {})))
    backup = restoring.back_up(committee, ME)
    install(committee, without_id(committee, kind, 3, **ends[3]))
    let_ledger_decide(committee)
    committee.clock.now += 61
    testify = bring_back(scene, backup)
    if 2 not in expired:  # the backup's version would count again
        assert "bulletin renew" in refused(Reason.RESTORED, testify).next_step
        scene.node.bulletins.accept(without_id(committee, kind, 4, cluster_id=committee.roster.cluster_id))
    assert testify().missing == ()


def test_a_liar_that_names_a_newer_list_only_delays_a_restore(scene, monkeypatch):
    committee, liar = scene.committee, scene.committee.ids[1]
    install(committee, without_id(committee, "members", 2))
    backup = restoring.back_up(committee, ME)
    let_ledger_decide(committee)
    testify = bring_back(scene, backup)
    monkeypatch.setattr(committee.nodes[liar].restoration, "_outside_ledger", lambda _: {"members": (9, "ab" * 32)})
    assert refused(Reason.RESTORED, testify).details["peer"] == liar
    committee.clock.now += 60
    refused(Reason.RESTORED, testify)
    (question,) = scene.node.ceremonies.approvals.pending()
    scene.node.ceremonies.approvals.decide(question.request_id, question.subject, approve=True)
    assert testify().missing == (liar,)


def test_documents_that_a_restored_custodian_does_not_use_do_not_delay_it(scene):
    committee = scene.committee
    backup, other = restoring.back_up(committee, ME), committee.ids[1]
    committee.nodes[other].bulletins.accept(without_id(committee, "policy", 3, [other]))
    committee.nodes[other].bulletins.accept(without_id(committee, "sanctions-list", 3))
    let_ledger_decide(committee)
    enter(committee, *offers(committee))
    assert restore(scene, backup).gate.release(committee.owner_request()).custodian == ME


@pytest.mark.parametrize("source", ["a backup", "an old disk"])
def test_an_epoch_that_was_destroyed_before_the_upgrade_does_not_come_back(scene, tmp_path, monkeypatch, source):
    """The testimonies are those of a liar and of a new custodian, which has never had the epoch."""
    committee = scene.committee
    backup, copy = restoring.back_up(committee, ME), copy_disk(committee, tmp_path / "copy")
    Destroy(committee, "key-1", 1).approve().erase()
    let_ledger_decide(committee)
    enter(committee, *offers(committee))
    if source == "a backup":
        known = Restoration.known
        monkeypatch.setattr(Restoration, "known", lambda own, to="": replace(known(own, to), epochs={}))
        node = restore(scene, backup)
    else:
        (copy / "roster.json").write_bytes(committee.roster_envelope)
        node = reset_disk(committee, copy)
        vouch(committee)
    assert ME in serving(committee)
    refused(Reason.KEY_STATE, node.gate.release, committee.owner_request())
    assert not node.keystore.select("SELECT 1 FROM seeds")


def test_an_old_disk_loses_the_seeds_of_a_withheld_epoch_at_the_import(scene, tmp_path):
    committee = scene.committee
    backup = restoring.back_up(committee, ME)
    Destroy(committee, "key-1", 1).approve().erase()
    restoring.wreck_and_restore(committee, ME, backup)
    restoring.approve(node := committee.open(ME))
    nonce = node.restoration.challenge()[0]
    assert set(node.restoration.vouch(nonce, restoring.all_say(committee, ME, nonce)).withhold) == {("key-1", 1)}
    copy = copy_disk(committee, tmp_path / "copy")
    Destroy(committee, "key-1", 1).approve().erase()
    let_ledger_decide(committee)
    enter(committee, *offers(committee))
    (copy / "roster.json").write_bytes(committee.roster_envelope)
    node = reset_disk(committee, copy)
    vouch(committee)
    assert ME in serving(committee)
    assert not node.keystore.select("SELECT 1 FROM seeds")


def test_a_disk_from_before_the_upgrade_reads_no_changes(scene, tmp_path):
    committee = scene.committee
    grant, copy = scene.grant(not_after=committee.clock.now + 9 * DAY), copy_disk(committee, tmp_path / "copy")
    let_ledger_decide(committee)
    enter(committee, withdrawal(scene, grant))
    scene.node = reset_disk(committee, copy)
    committee.clock.now += 3 * DAY
    scene.evidence = committee.evidence(scene.worker, Identity.generate())
    assert scene.node.gate.release(scene.request(grant=grant)).custodian == ME
    assert ME not in ask(committee).valid

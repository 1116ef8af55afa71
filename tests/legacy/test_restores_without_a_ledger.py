"""A restored custodian learns from recovery statements what a ledger of release 0.2 does not commit."""

from pathlib import Path

import pytest

from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.offload import at_once
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.bed.cluster import without_repairs
from tests.support.ceremonies import Destroy, Make, refused
from tests.support.custodian import Committee, build_committee
from tests.support.legacy.committees import open_older_committee
from tests.support.restores.data import _destroy
from tests.support.restores.running_coordinator import look_until, restore_custodian
from tests.support.scenes.ceremony_scene import open_scene
from tests.support.scenes.restoring import all_say, approve, back_up, wreck_and_restore
from tests.support.vendor import bulletin

pytestmark = pytest.mark.slow

ME = "ch-1"


@pytest.fixture
def committee(tmp_path):
    with open_older_committee(tmp_path) as (made, _):
        yield made


def brought_back(committee, backup=b""):
    """Return the custodian restored, enrolled and approved, but not yet proved."""
    wreck_and_restore(committee, ME, backup)
    approve(node := committee.open_all()[ME])
    return node


def test_an_epoch_destroyed_since_is_withheld_for_good_until_it_is_destroyed_here_too(committee: Committee) -> None:
    backup = back_up(committee, ME)
    committee.open_all()
    Destroy(committee, "key-1", 1).approve().erase()
    node = brought_back(committee, backup)
    nonce, _ = node.restoration.challenge()
    proof = node.restoration.vouch(nonce, all_say(committee, ME, nonce))
    assert set(proof.withhold) == {("key-1", 1)}
    committee.ledger.bring(node.witness)
    assert "withheld" in refused(Reason.KEY_STATE, node.gate.release, committee.owner_request()).message
    committee.close()
    node = committee.open(ME)
    assert node.epochs.all() == ()
    assert "withheld" in refused(Reason.KEY_STATE, node.gate.release, committee.owner_request()).message
    assert node.restoration.known().epochs["key-1", 1].state == "destroyed"
    assert any("WITHHELD" in warning for warning in node.warnings())
    Destroy(committee, "key-1", 1).approve().erase()
    row = node.keystore.epoch("key-1", 1)
    assert row is not None
    assert row.state == "destroyed"
    assert node.keystore.seeds(row) == {}
    assert not any("WITHHELD" in warning for warning in node.warnings())


def test_a_withheld_epoch_whose_destruction_fails_is_still_withheld(
    committee: Committee, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup = back_up(committee, ME)
    committee.open_all()
    Destroy(committee, "key-1", 1).approve().erase()
    node = brought_back(committee, backup)
    nonce, _ = node.restoration.challenge()
    node.restoration.vouch(nonce, all_say(committee, ME, nonce))
    again = Destroy(committee, "key-1", 1).approve().propose()

    def full(*arguments: object) -> None:
        raise UnavailableError(Reason.STORAGE, "the disk is full")

    with monkeypatch.context() as disk:
        disk.setattr(type(node.keystore), "end_epoch", full)
        refused(Reason.STORAGE, again.erase_one, ME)
    assert node.epochs.all() == ()
    again.erase_one(ME)


def test_an_epoch_retired_since_is_retired_by_the_recovery_statements(committee: Committee) -> None:
    backup = back_up(committee, ME)
    Make.rotate(committee, "key-1").activate()
    node = brought_back(committee, backup)
    assert node.epochs.active("key-1", 1).state == "active"
    nonce, _ = node.restoration.challenge()
    node.restoration.vouch(nonce, all_say(committee, ME, nonce))
    row = node.keystore.epoch("key-1", 1)
    assert (row.state, row.retired_at) == ("retired", committee.nodes["is-1"].epochs.active("key-1", 1).retired_at)


def test_newer_documents_are_named_and_brought(committee: Committee) -> None:
    node, peer = brought_back(committee), committee.nodes["is-1"]
    newer = sign_bulletin(bulletin(REVOCATIONS.name, {"lifted": [], "revoked": []}), [committee.operator.identity])
    at_once(peer.revocations.accept(newer))
    nonce, _ = node.restoration.challenge()
    said = all_say(committee, ME, nonce)
    error = refused(Reason.RESTORED, node.restoration.vouch, nonce, said)
    assert error.details == {"peer": "is-1", "subject": "revocations"}
    _, handed = peer.restoration.testify(ME, nonce, {})
    node.restoration.vouch(nonce, said, [b"junk", *handed])
    assert node.bulletins.accepted(REVOCATIONS) is not None


async def test_the_coordinator_has_a_withheld_epoch_destroyed_again(tmp_path: Path, monkeypatch) -> None:
    without_repairs(monkeypatch)
    committee = build_committee(tmp_path / "custodians")
    async with open_scene(committee, tmp_path / "coordinator") as scene:
        await scene.generate()
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
        backup = back_up(committee, ME)
        assert (await _destroy(scene, 1))[-1].note.endswith("3 receipts; backups still contain them: ch-1 (1)")

        node, standing = await restore_custodian(scene, backup), scene.running.server.status_reporter

        found = await scene.operator.cluster.Status(pb.ClusterStatusRequest())
        assert [each.health.custodian for each in found.custodians if each.described.restored] == [ME]
        assert await standing.survivable() == {"key-1": 0}
        approve(node)
        await look_until(scene, lambda: not node.restore_state.restored)
        assert set(node.restore_state.withheld) == {("key-1", 1)}
        await scene.running.server.fanout.probe_all()
        assert await standing.survivable() == {"key-1": 1}

        row = node.keystore.epoch("key-1", 1)
        assert row is not None
        assert node.keystore.seeds(row)
        events = await _destroy(scene, 1)
        assert events[-1].note.endswith("backups still contain them: ch-1 (1); older backups can contain them: ch-1")
        assert node.keystore.seeds(row) == {}
        assert not any("WITHHELD" in warning for warning in node.warnings())
        assert [(each.epoch, each.state) for each in await scene.epochs()] == [(2, "active"), (1, "destroyed")]

"""Tests restoring a custodian while the coordinator keeps its state.

The tests cover how the custodian is reported, how it returns to service, and how it erases an epoch that was destroyed
while it was away.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from sqlalchemy import select

from keyquorum_coordinator.admin.ceremonies.maintenance import Tending
from keyquorum_coordinator.storage.database import CeremonyRow
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.bed.ceremonies import with_coordinator
from tests.support.bed.committee import found_committee
from tests.support.restores.data import _destroy
from tests.support.restores.running_coordinator import look_until, restore_custodian
from tests.support.scenes.restoring import approve as approve_restore
from tests.support.scenes.restoring import back_up

pytestmark = pytest.mark.slow

ME = "ch-1"


@pytest.fixture(autouse=True)
def rounds_are_the_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(self: Tending) -> None:
        """The test makes each round."""

    monkeypatch.setattr(Tending, "forever", never)


async def test_a_missing_testimony_is_told_approved_and_heard_later(tmp_path: Path) -> None:
    committee = found_committee(tmp_path / "custodians")
    async with with_coordinator(committee, tmp_path / "coordinator") as scene:
        await scene.generate()
        backup, server = back_up(committee, ME), scene.running.server
        size = server.sequencer.latest.checkpoint.size
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
        await look_until(scene, lambda: server.fanout.links["is-1"].ledger_size > size)
        node = await restore_custodian(scene, backup, without="no-1")  # the ledger stays closed until it is back
        approve_restore(node)
        await look_until(scene, lambda: bool(node.ceremonies.approvals.pending()))
        await scene.running.server.fanout.probe_all()
        found = await scene.operator.cluster.Status(pb.ClusterStatusRequest())
        said = {each.health.custodian: each.described.waits_for for each in found.custodians}
        assert said[ME] == "the recovery statement of no-1 is missing"
        scene.approve(ME)
        await look_until(scene, lambda: not node.restore_state.restored)
        assert node.restore_state.unheard == ("no-1",)
        await look_until(scene, lambda: scene.running.server.confirmation.state == "current")
        await scene.up("no-1")
        await look_until(scene, lambda: not node.restore_state.unheard)


async def test_the_coordinator_orders_no_repair_for_new_keys(tmp_path: Path) -> None:
    committee = found_committee(tmp_path / "custodians")
    async with with_coordinator(committee, tmp_path / "coordinator") as scene:
        await scene.generate()
        backup = back_up(committee, ME)
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
        node = await restore_custodian(scene, backup)
        approve_restore(node)
        await look_until(scene, lambda: not node.restore_state.restored)
        await scene.running.server.tending.look()
        assert ME in (await scene.epochs())[0].stale
        database = scene.running.server.database
        kinds = await database.read(lambda session: list(session.scalars(select(CeremonyRow.kind))))
        assert sorted(kinds) == [CeremonyKind.GENERATE, CeremonyKind.ROTATE]


async def test_it_counts_for_nothing_until_proved_and_a_destroyed_epoch_is_destroyed_there_too(tmp_path: Path) -> None:
    committee = found_committee(tmp_path / "custodians")
    async with with_coordinator(committee, tmp_path / "coordinator") as scene:
        await scene.generate()
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
        backup = back_up(committee, ME)
        assert (await _destroy(scene, 1))[-1].note.endswith("3 receipts; backups still contain them: ch-1 (1)")

        node, standing = await restore_custodian(scene, backup), scene.running.server.status_reporter

        found = await scene.operator.cluster.Status(pb.ClusterStatusRequest())
        assert [each.health.custodian for each in found.custodians if each.described.restored] == [ME]
        assert await standing.survivable() == {"key-1": 0}
        approve_restore(node)
        await look_until(scene, lambda: not node.restore_state.restored)
        await look_until(scene, lambda: node.keystore.epoch("key-1", 1).state == "destroyed")
        assert node.keystore.seeds(node.keystore.epoch("key-1", 1)) == {}
        await scene.running.server.fanout.probe_all()
        assert await standing.survivable() == {"key-1": 1}
        assert [(each.epoch, each.state) for each in await scene.epochs()] == [(2, "active"), (1, "destroyed")]

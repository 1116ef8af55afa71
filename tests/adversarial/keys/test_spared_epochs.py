"""Promise: operators can destroy an epoch that custodians have kept because of a notice in a lost log."""

from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum_coordinator.admin.ceremonies.driver import CeremonyDriver
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.keys.erasures import DOWN, approving, follow, lose_a_notice, resumed_until_cancelled, settled

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_operators_destroy_an_epoch_whose_scheduled_erasure_was_not_carried_out(scene, monkeypatch, tmp_path):
    monkeypatch.setattr(
        "keyquorum_custodian.decide.ceremonies.destroying.check_order", Mock()
    )  # the erasure is due at once
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    plan = await scene.plan(CeremonyKind.DESTROY, epoch=1, ordered_by=OrderedBy.POLICY)
    async with approving(scene):
        with monkeypatch.context() as patch:
            patch.setattr(CeremonyDriver, "decide", decide := AsyncMock(side_effect=DOWN))
            await fails(Reason.STORAGE, follow(scene, plan))
            await lose_a_notice(scene, monkeypatch, tmp_path / "backup", erasure := decide.call_args.args[0])
            assert await settled(scene, erasure)
        assert "notice in a lost ledger" in await resumed_until_cancelled(scene)
        async with connect(scene) as client:
            assert (await client.key("key-1", 1)).state == "retired"
            with monkeypatch.context() as patch:
                patch.setattr(scene.running.server.ceremonies, "run", Mock(side_effect=DOWN))
                assert "is committed" not in (await fails(Reason.STORAGE, client.key_destroy("key-1", 1))).message
            await client.key_destroy("key-1", 1)
            assert (await client.key("key-1", 1)).state == "destroyed"

"""After a restore, a full cache hides no transfer, a refusal changes no copy, and a late entry gets its copy."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.store import Store
from keyquorum_coordinator.data import header_copies
from keyquorum_coordinator.ledger import heirs
from keyquorum_core.changes.transfers import retired
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import Reason
from tests.support.keys.earlier_quorums import with_bob
from tests.support.keys.erasures import DOWN
from tests.support.keys.held_requests import rotate
from tests.support.keys.live_cluster import connect, fails, scene, upgraded_cluster
from tests.support.restores.data import _destroy, lost, moved, pushed, restore, stored_epoch, without_timers
from tests.support.rights.services import owners
from tests.support.rights.stored_data import announce, seal
from tests.support.scenes.ceremony_scene import refusal

__all__ = ["lost", "moved", "owners", "scene", "upgraded_cluster", "with_bob", "without_timers"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("harm", ["replace", "remove"])
async def test_a_full_cache_lets_no_retired_key_destroy_data(scene, owners, tmp_path, harm):
    backup, real = await pushed(scene, tmp_path), read_sealed(tmp_path / "d.kqs")
    async with connect(scene) as alice:
        false = make_header(real.description, bytes(32), await alice.key_export("key-1"), owners.alice.identity)
    await owners.transfer(owners.alice, owners.new("carl"))
    await restore(scene, backup)
    # Each order with an invented signer leaves such an entry.
    invented = {retired(f"{each:064x}"): ("", 0.0) for each in range(heirs._MOST_KEPT - 1)}
    scene.running.server.withdrawals.heirs._stated = invented
    async with connect(scene) as alice:
        call = announce(alice, false) if harm == "replace" else Store(alice._session).remove(real, 0)
        await fails(Reason.UNKNOWN_OWNER, call)
    assert await stored_epoch(scene, backup) == 2


async def test_a_refused_header_leaves_no_copy(scene, lost, tmp_path):
    await rotate(scene)
    (other := tmp_path / "other").mkdir()
    async with connect(scene) as alice:
        await announce(alice, read_sealed(seal(scene, await alice.key_export("key-1"), other)))
        await fails(Reason.EXISTS, alice.data_rewrap(lost.digest))
    assert [each.name for each in lost.copies.iterdir()] == ["3"]


async def test_a_header_that_is_entered_after_its_erasure_hides_no_copy(scene, lost, tmp_path, monkeypatch):
    # A liar withholds its receipt, so the epoch is not marked as destroyed.
    monkeypatch.setattr("keyquorum_coordinator.ceremonies.destroy.Destroying._finish", AsyncMock(side_effect=DOWN))
    await refusal(_destroy(scene, 2))
    server, looks = scene.running.server, iter(range(2 * header_copies._LOOKS_PER_RETRY))

    own = asyncio.current_task()

    async def pause(_):
        if asyncio.current_task() is not own:  # the loop of the server
            await asyncio.Event().wait()
        if (look := next(looks, None)) is None:
            raise EOFError
        if look == 1:
            async with connect(scene) as thief:
                await announce(thief, read_sealed(tmp_path / "d.kqs"))

    monkeypatch.setattr(header_copies, "asyncio", SimpleNamespace(sleep=pause, to_thread=asyncio.to_thread))
    with pytest.raises(EOFError):
        await header_copies.HeaderCopies(server.database, server._objects).run(server._check_copy)
    assert await stored_epoch(scene, lost) == 3

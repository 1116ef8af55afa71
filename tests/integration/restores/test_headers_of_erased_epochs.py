"""A stolen TLS key replaces no good header by one of an epoch whose erasure the database lacks."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.data.sealed.file import read_sealed
from keyquorum_coordinator.ceremonies.learning import Learning
from keyquorum_core.errors import Reason
from tests.support.keys.erasures import DOWN
from tests.support.keys.held_requests import rotate
from tests.support.keys.live_cluster import connect, fails, scene, upgraded_cluster
from tests.support.restores.data import _destroy, backed_up, opened, pushed, restore, without_timers
from tests.support.rights.stored_data import announce
from tests.support.scenes.ceremony_scene import refusal

__all__ = ["scene", "upgraded_cluster", "without_timers"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("cause", ["receipt", "restore"])
async def test_a_header_of_an_erased_epoch_replaces_no_good_one(scene, tmp_path, monkeypatch, cause):
    await pushed(scene, tmp_path)
    async with connect(scene) as alice:
        await alice.rewrap(tmp_path / "d.kqs")  # the stored copy keeps epoch 2
    await rotate(scene)
    if cause == "receipt":  # a liar withholds it
        monkeypatch.setattr("keyquorum_coordinator.ceremonies.destroy.Destroying._finish", AsyncMock(side_effect=DOWN))
        await refusal(_destroy(scene, 3))
    else:  # the thief is faster than the search
        backup = SimpleNamespace(restore=backed_up(scene))
        await _destroy(scene, 3)
        monkeypatch.setattr(Learning, "_learn_erasures", AsyncMock())
        await restore(scene, backup)
    async with connect(scene) as thief:
        await fails(Reason.KEY_STATE, announce(thief, read_sealed(tmp_path / "d.kqs")))
    assert await opened(connect(scene), tmp_path) == "x"

"""A key that was revoked after the coordinator's backup destroys no data set, although the restored list lacks it."""

import pytest

from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.store import Store
from keyquorum_coordinator.admin import revocations
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import connect, fails
from tests.support.restores.data import lie, next_list, pushed, restore, stored_epoch
from tests.support.rights.stored_data import announce

__all__ = ["pushed"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("harm", ["replace", "remove"])
async def test_a_key_that_was_revoked_after_the_backup_destroys_nothing(pushed, tmp_path, monkeypatch, harm):
    scene, real = pushed.scene, read_sealed(tmp_path / "d.kqs")
    stolen = scene.committee.owner.identity
    async with connect(scene) as alice:
        false = make_header(real.description, bytes(32), await alice.key_export("key-1"), stolen)
        await alice.revoke(await next_list(scene, alice, stolen.public.fingerprint))

    async def destroy():
        async with connect(scene) as thief:
            await (announce(thief, false) if harm == "replace" else Store(thief._session).remove(real, 0))

    monkeypatch.setattr(revocations, "_EVERY_SECONDS", 3600)
    with monkeypatch.context() as patch:
        lie(scene, patch, {revocations._TOPIC: ""}, one_away=True)
        await restore(scene, pushed)
        await fails(Reason.REVOKED, destroy())  # it reads the ledger itself, so the lie hides nothing
    await fails(Reason.REVOKED, destroy())
    assert await stored_epoch(scene, pushed) == 2

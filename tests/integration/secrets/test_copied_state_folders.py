"""While a custodian is offline, a key slot encrypts once, however the state folder was copied."""

import shutil

import pytest

from keyquorum_core.errors import Reason
from keyquorum_core.release.ciphertext import Header
from tests.support.bed.cluster import connect, fails, running_cluster, scene

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_no_slot_repeats_after_a_restore_or_in_a_copy(scene, tmp_path):
    def cipher(client):
        return client.cipher("key-1", classification="research", stock=3)

    async def encrypt(count):
        async with connect(scene) as client:
            return await cipher(client).encrypt_many([b"secret"] * count)

    async with connect(scene) as client:
        await cipher(client).prepare()
        state = client.profile.state_dir
    shutil.copytree(state, tmp_path / "copy")
    await scene.down("is-1")
    made = await encrypt(2)

    # As after the return to a disk's snapshot, nothing on this machine shows that the file is old.
    shutil.copyfile(tmp_path / "copy/slots.sqlite", state / "slots.sqlite")
    made += await encrypt(1)
    async with connect(scene) as client:
        await fails(Reason.NO_QUORUM, cipher(client).encrypt(b"secret"))

    state.rename(tmp_path / "original")
    (tmp_path / "copy").rename(state)
    made += await encrypt(3)  # the coordinator's spare slots
    assert len({Header.parse(ciphertext).slot for ciphertext in made}) == 6
    async with connect(scene) as client:
        assert await cipher(client).decrypt_many(made) == [b"secret"] * 6

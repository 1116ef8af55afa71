"""Neither the coordinator nor an outdated roster makes a client show a manifest."""

import time
from unittest.mock import AsyncMock

import pytest

from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.folders.foreign import require_files
from keyquorum.jobs.packed.packing import PackedJob, pack
from keyquorum.sharing.grants import code_grants
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import KeyquorumError
from keyquorum_protos.v1.sealing_pb2 import StoredGrant
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.keys.earlier_quorums import bobs_profile, push, with_bob

__all__ = ["running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow

GIVEN = {"key": "key-1", "classification": "personal", "regions": "CH"}


async def test_only_a_real_grant_that_names_code_makes_a_manifest_public(scene, tmp_path, monkeypatch):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        real = (await alice.grant_create("d", to="bob", until="1d")).grant
        folder = job_folder(tmp_path / "job")
        with (folder / "job.toml").open("a") as file:
            file.write(f'[data]\n{real.data_sha256} = "/data/d"\n')

        async def is_private():
            return (await bob.submit(folder, **GIVEN)).job.concealed is not None

        stranger, now = Identity.generate(), int(time.time())
        terms = {"entrypoint_sha256": "1" * 64, "to_identity": real.to_identity, "listed": True}
        for signer in (None, stranger.public):
            invented = Grant(real.data_sha256, "bob", now, now + 999, "0" * 32, signer=signer, **terms)
            listed = [StoredGrant(grant=invented.sign(stranger), owner="alice", name="d")]
            with monkeypatch.context() as patch:
                patch.setattr(code_grants, "stored_grants", AsyncMock(return_value=listed))
                assert await is_private()

        await alice.grant_create("d", to="bob", until="1d", entrypoint_sha256=await bob.grant_digest(folder))
        assert not await is_private()


@pytest.mark.parametrize("line", ["", "private = true\n"])
async def test_a_packed_job_shows_its_files_only_to_its_carrier_and_only_by_default(scene, tmp_path, line):
    folder, out = job_folder(tmp_path / "job"), tmp_path / "job.kqj"
    (folder / "job.toml").write_text(line + (folder / "job.toml").read_text())
    async with connect(scene) as client:
        to = await client.key_export("key-1")
    pack(read_folder(folder), out, to, scene.committee.owner, None, lambda _: None, tmp_path / "own")
    with out.open("rb") as file:
        packed = PackedJob.open(file, None)
    assert (b"main.py" in out.read_bytes(), packed.manifest.options.private) == (not line, bool(line))
    if line:
        with pytest.raises(KeyquorumError, match="does not show its files"):
            require_files(folder, packed.manifest)
    else:
        require_files(folder, packed.manifest)

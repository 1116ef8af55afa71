"""Only its owner's wish makes a client show a manifest."""

import time
from unittest.mock import AsyncMock

import pytest

from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.folders.foreign import require_files
from keyquorum.jobs.packed.packing import PackedJob, pack
from keyquorum.sharing.grants import code_grants
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.code import JobCode
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import payload
from keyquorum_protos.v1.sealing_pb2 import StoredGrant
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.keys.earlier_quorums import bobs_profile, push, with_bob

__all__ = ["running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow

GIVEN = {"key": "key-1", "classification": "personal", "regions": "CH"}


@pytest.fixture
async def granting(scene, tmp_path):
    """Alice has a data set, and Bob a job that reads it."""
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        (data,) = await alice.data_sets()
        folder = job_folder(tmp_path / "job")
        with (folder / "job.toml").open("a") as file:
            file.write(f'[env]\nCOMPOUND = "unpublished"\n[data]\n{data.digest} = "/data/d"\n')
        yield alice, bob, folder


async def private_subject(client, folder):
    (subject,) = (await client.submit(folder, **GIVEN)).job.concealed.subjects
    return subject


async def test_only_a_real_grant_that_names_code_fixes_the_salt_of_a_manifest(granting, monkeypatch):
    alice, bob, folder = granting
    real = (await alice.grant_create("d", to="bob", until="1d", unrestricted=True)).grant
    stranger, now = Identity.generate(), int(time.time())
    terms = {"entrypoint_sha256": "c0de02" + "1" * 58, "to_identity": real.to_identity, "listed": True}
    for signer in (None, stranger.public):
        invented = Grant(real.data_sha256, "bob", now, now + 999, "0" * 32, signer=signer, **terms)
        listed = [StoredGrant(grant=invented.sign(stranger), owner="alice", name="d")]
        with monkeypatch.context() as patch:
            patch.setattr(code_grants, "stored_grants", AsyncMock(return_value=listed))
            assert await private_subject(bob, folder) != await private_subject(bob, folder)


async def test_a_pinned_grant_allows_exactly_its_code_in_a_private_manifest(granting):
    alice, bob, folder = granting
    made = await alice.grant_create("d", to="bob", until="1d", entrypoint_sha256=await bob.grant_digest(folder))
    signed = (await bob.submit(folder, **GIVEN)).job.concealed
    assert b"unpublished" not in payload(signed)
    made.grant.require_job(signed)
    for change in ({"env": {"COMPOUND": "another"}}, {"entrypoint": "cat /data/d"}, {"exclude": "data/"}):
        with pytest.raises(RefusedError) as caught:
            await bob.submit(folder, **GIVEN, **change)
        assert caught.value.reason is Reason.GRANT


async def test_a_grant_for_a_public_manifest_needs_the_grantees_wish(granting):
    alice, bob, folder = granting
    settings = (folder / "job.toml").read_text()
    (folder / "job.toml").write_text("private = false\n" + settings)
    made = await alice.grant_create("d", to="bob", until="1d", entrypoint_sha256=await bob.grant_digest(folder))
    (folder / "job.toml").write_text(settings)
    with pytest.raises(RefusedError, match="names the code of a public one"):
        await bob.submit(folder, **GIVEN)
    assert await bob.jobs() == ()
    made.grant.require_job((await bob.submit(folder, private=False, **GIVEN)).job.signed)


async def test_a_packed_job_under_a_pinned_grant_shows_nothing(granting, scene, tmp_path):
    alice, bob, folder = granting
    code, to, out = await bob.grant_digest(folder), await alice.key_export("key-1"), tmp_path / "job.kqj"
    pack(read_folder(folder), out, to, scene.committee.owner, None, lambda _: None, tmp_path / "own")
    assert b"unpublished" not in out.read_bytes()
    with out.open("rb") as file:
        manifest = PackedJob.open(file, None).manifest
    assert JobCode.of(manifest).digest(*manifest.options.data_sets) == code
    with pytest.raises(RefusedError, match="does not show its files"):
        require_files(folder, manifest)


async def test_a_reason_does_not_make_a_manifest_public(scene, tmp_path, monkeypatch):
    monkeypatch.setenv("KEYQUORUM_REASON", "ticket 7")
    async with connect(scene) as client:
        assert (await client.submit(job_folder(tmp_path / "job"), **GIVEN)).job.concealed is not None

"""What a grant, a request and a retry do with a data set, if they have no option."""

import pytest

from keyquorum_core.errors import MalformedError, Reason, RefusedError
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.keys.earlier_quorums import bobs_profile, push, with_bob

__all__ = ["running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow

GIVEN = {"key": "key-1", "classification": "personal", "regions": "CH"}


async def test_a_grant_that_limits_neither_code_nor_output_must_say_so(scene, tmp_path):
    async with connect(scene) as alice:
        await push(scene, alice, tmp_path)
        with pytest.raises(RefusedError, match="limits neither code nor output"):
            await alice.grant_create("d", to="bob", until="1d", runs=1, regions="CH")
        assert await alice.grants() == ()
        made = await alice.grant_create("d", to="bob", until="1d", unrestricted=True)
        assert [record.id for record in await alice.grants()] == [made.id]


async def test_a_pattern_is_refused_in_the_images_of_a_grant_and_of_a_job(scene, tmp_path):
    async with connect(scene) as alice:
        await push(scene, alice, tmp_path)
        with pytest.raises(MalformedError, match="the grant's images can never match"):
            await alice.grant_create("d", to="bob", until="1d", unrestricted=True, images="worker-*")
        with pytest.raises(MalformedError, match="worker_images can never match"):
            await alice.submit(job_folder(tmp_path / "job"), worker_images="worker-*", **GIVEN)


async def test_a_request_shows_no_ignored_file_and_its_grant_fits_a_private_manifest(scene, tmp_path):
    folder = job_folder(tmp_path / "job", {"main.py": b"", "credentials.json": b"{}", ".gitignore": b"*.json"})
    with (folder / "job.toml").open("a") as file:
        file.write('[data]\n"alice/d" = "/data/d"\n')
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        request = await bob.grant_request("alice/d", folder)
        with await alice.grant_review(request.id) as review:
            assert (list(review.files), review.manifest.entrypoint) == (["main.py"], ("python", "main.py"))
        await alice.grant_approve(request.id, review.digest)
        (record,) = await alice.grants()
        assert record.grant.entrypoint_sha256 == await bob.grant_digest(folder)
        record.grant.require_job((await bob.submit(folder, key="key-1", classification="personal")).job.concealed)


async def test_an_idempotency_key_covers_the_digests_of_data_sets(scene, tmp_path):
    folder = job_folder(tmp_path / "job")
    async with connect(scene) as alice:

        def submit(name):
            return alice.submit(folder, data={name: "/data/d"}, idempotency_key="2027-01-04", **GIVEN)

        await push(scene, alice, tmp_path)
        first = await submit("d")
        assert (await submit(*first.job.manifest.options.data_sets)).id == first.id
        await alice.data_remove("d", force=True)
        (corrected := tmp_path / "corrected").mkdir()
        await push(scene, alice, corrected)
        with pytest.raises(RefusedError) as caught:
            await submit("d")
        assert caught.value.reason is Reason.EXISTS

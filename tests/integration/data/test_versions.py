"""Versions of data sets, and pushes of plaintext, with real clients."""

import asyncio
import os

import pytest

from keyquorum.addons.recovery.store import locked_in_store
from keyquorum.cluster.progress import Stage, silent
from keyquorum.data.sealed.sealing import Sealer, describe
from keyquorum.sharing.grants.named_data import find_data
from keyquorum_core.datasets.body import BLOCK_BYTES
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_protos.v1.data_store_pb2 import StoredDataSet
from tests.support import agents
from tests.support.bed.cluster import connect, fails, newest_cluster, running_cluster
from tests.support.jobs.changed_rules import EGRESS
from tests.support.keys.earlier_quorums import bobs_profile, give_policy, with_bob
from tests.support.rights.services import Owners
from tests.support.software import wheel, write

__all__ = ["newest_cluster", "running_cluster", "with_bob"]
pytestmark = pytest.mark.slow

LABELS = {"key": "key-1", "classification": "personal"}
KILLED = RefusedError(Reason.POLICY, "the command ends here")


@pytest.fixture
def scene(newest_cluster):
    return newest_cluster


@pytest.fixture
def push(tmp_path):
    async def push(client, content, folder="model", **options):
        source = write(tmp_path / folder, {"weights": content})
        return await client.data_push(source, name="m", **LABELS | {"new_version": True} | options)

    return push


@pytest.fixture
def read(tmp_path):
    async def read(client, reference):
        out = tmp_path / os.urandom(8).hex()
        await client.data_pull(reference, out.with_suffix(".kqs"))
        await client.decrypt(out.with_suffix(".kqs"), out)
        return (out / "weights").read_bytes()

    return read


async def listed(client):
    return [stored.version for stored in await client.data_sets()]


async def test_a_name_means_its_newest_version_and_numbers_are_never_used_again(scene, push, read, tmp_path):
    async with connect(scene) as alice:
        first = await push(alice, "one", new_version=False, regions="eu")
        assert (first.reference, await push(alice, "one", new_version=False)) == ("m@1", first)
        assert "--new-version" in (await fails(Reason.EXISTS, push(alice, "two", new_version=False))).next_step
        second = await alice.data_push(tmp_path / "model", name="m", new_version=True)
        assert (second.version, second.regions, second.key_id) == (2, ("eu",), "key-1")
        assert await push(alice, "two", folder="elsewhere") == second
        assert (await push(alice, "two", regions=())).version == 3
        assert [await read(alice, reference) for reference in ("m", "m@1")] == [b"two", b"one"]

        recoverable, _ = locked_in_store(scene.folder, scene.committee.owner)
        assert {entry.name for entry in recoverable} == {f"data/m.{v.digest[:16]}" for v in await alice.data_sets()}

        await alice.data_pull("m@1", tmp_path / "first.kqs")
        assert await alice.data_push(tmp_path / "first.kqs") == first
        await fails(Reason.STATE, alice.data_remove("m"))
        await fails(Reason.MALFORMED, alice.data_set("m@0"))
        await alice.data_remove("m@3")
        await fails(Reason.NOT_FOUND, alice.data_set("m@3"))
        assert await alice.data_set("m") == await alice.data_set(second.digest) == second

        await alice.key_rotate("key-1")
        assert (await alice.data_rewrap("m@1")).epoch == 2
        assert "m@2" in [item.name for item in (await alice.data_migrate()).moved]
        await alice.data_remove("m", all_versions=True)
        assert await listed(alice) == []
        assert (await push(alice, "one", new_version=False)).version == 4
    assert not list((alice.profile.state_dir / "pushes").iterdir())


async def test_a_grant_stays_with_its_version(scene, push, read):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(alice, "one")
        await alice.grant_create("m", to="bob", until="1d", decrypt=True)
        await push(alice, "two")
        assert await read(bob, "alice/m@1") == b"one"
        assert '"alice/m@1"' in (await fails(Reason.NOT_FOUND, read(bob, "alice/m"))).next_step

        await alice.grant_create("m@2", to="bob", until="1d", decrypt=True)
        assert {(grant.name, grant.state) for grant in await bob.grants()} == {("m@1", "active"), ("m", "active")}
        await fails(Reason.STATE, alice.data_remove("m@1", end_grants=False))
        with scene.wire.drop("DataStore/Remove", error=KILLED):  # the coordinator keeps the ciphertext
            await fails(Reason.POLICY, alice.data_remove("m@1"))
        assert sorted(grant.state for grant in await bob.grants()) == ["active", "revoked"]
        assert await read(bob, "alice/m") == b"two"
        await fails(Reason.NOT_FOUND, read(alice, "m@1"))
        await alice.data_remove("m@1")
        assert await listed(alice) == [2]


async def test_a_service_keeps_its_version_and_its_software_until_it_is_revoked(scene, push, tmp_path):
    async def blocks_after_sweep():
        await scene.running.server.job_requests.software.sweep()
        return len(list(scene.running.config.directory.glob("artifacts/software/*/blocks/*")))

    folder = agents.describe(tmp_path / "service", "model", 'entrypoint = "true"\ndata = ["m"]')
    write(folder, {"service.toml": (folder / "service.toml").read_text().replace("research", "personal")})
    wheel(folder / "wheels", "bulky", {"bulky.bin": os.urandom(1 << 20)})
    give_policy(scene, EGRESS)
    async with connect(scene) as alice:
        await push(alice, "one")
        await alice.service_create(folder, key="key-1", until="1h")
        await push(alice, "two")
        await fails(Reason.STATE, alice.data_remove("m@1"))
        await alice.service_update(folder)
        await alice.data_remove("m@1")
        await fails(Reason.STATE, alice.data_remove("m", all_versions=True))
        assert await blocks_after_sweep() == 1
        await alice.service_revoke("model")
        assert await blocks_after_sweep() == 0


async def test_the_coordinator_cannot_choose_or_renumber_a_version(scene, push):
    async with connect(scene) as alice:
        headers = []
        for content in ("one", "two"):
            headers.append((await find_data(alice._session, (await push(alice, content)).reference)).encoded)
        for asked, header, number in (("m", 0, 1), ("m", 1, 1), ("m@1", 1, 1), ("m@2", 0, 2), ("m@3", 1, 3)):
            false = StoredDataSet(header=headers[header], complete=True, version=number)
            reason = Reason.NOT_FOUND if asked == "m@3" else Reason.DIGEST
            with (
                scene.wire.rewrite_requests("DataStore/Get", lambda request: setattr(request, "name", "m")),
                scene.wire.rewrite("DataStore/Get", lambda answer, false=false: answer.CopyFrom(false)),
            ):
                await fails(reason, alice.data_set(asked))
        with scene.wire.rewrite("Sealing/FindData", lambda answer: setattr(answer, "header", headers[0])):
            for asked in ("m", "m@2"):
                await fails(Reason.DIGEST, find_data(alice._session, asked))
        with scene.wire.rewrite_requests("Sealing/FindData", lambda request: setattr(request, "name", "m")):
            await fails(Reason.DIGEST, find_data(alice._session, "m@1"))

        def swap_numbers(page):
            for stored in page.data_sets:
                stored.version = 3 - stored.version

        with scene.wire.rewrite("DataStore/List", swap_numbers):
            assert await listed(alice) == [0, 0]


async def test_an_interrupted_push_makes_no_version_and_its_retry_makes_one(scene, push, read, tmp_path):
    async with connect(scene) as alice:
        await push(alice, "one")
        for number, step in enumerate(("DataStore/Write", "DataStore/Complete", "Changes/Enter"), 2):
            with scene.wire.drop(step, error=KILLED), pytest.raises(RefusedError):
                await push(alice, "abandoned")
            assert (await alice.data_set("m")).version == number - 1
            assert (await push(alice, step)).version == number
        assert await listed(alice) == [1, 2, 3, 4]

        content = os.urandom(2 * BLOCK_BYTES)
        with scene.wire.drop("DataStore/Complete", error=KILLED):
            await fails(Reason.POLICY, push(alice, content))
        with scene.wire.record("DataStore/Write") as writes, scene.wire.record("DataStore/Locate") as located:
            assert (await alice.data_push(tmp_path / "model", name="m", new_version=True)).version == 5
        assert not writes + located
        assert await read(alice, "m") == content


async def test_concurrent_retries_make_one_version_and_other_pushes_make_their_own(scene, push):
    async with connect(scene) as alice, connect(scene) as again:
        first, retried = await asyncio.gather(push(alice, "one"), push(again, "one", folder="copy"))
        assert (first, await listed(alice)) == (retried, [1])
        others = await asyncio.gather(push(alice, "two"), push(again, "three", folder="copy"))
        assert {stored.version for stored in others} == {2, 3}


async def test_bad_input_uploads_nothing(scene, push, tmp_path):
    async with connect(scene) as alice:
        folder = write(tmp_path / "model", {"weights": "one"})
        await alice.encrypt("key-1", folder / "weights", tmp_path / "m.kqs", classification="personal")
        with scene.wire.record("DataStore/Announce") as announced:
            await fails(Reason.MALFORMED, alice.data_push(folder))
            await fails(Reason.MALFORMED, alice.data_push(folder, name="m"))
            await fails(Reason.MALFORMED, alice.data_push(folder, name="m@2", **LABELS))
            await fails(Reason.MALFORMED, alice.data_push(tmp_path / "m.kqs", name="m", **LABELS))
            await fails(Reason.NOT_FOUND, alice.data_push(tmp_path / "missing", name="m", **LABELS))
        assert not announced

        def change_the_file(progress):
            if progress.stage is Stage.ENCRYPT:
                (folder / "weights").write_text("other")

        with scene.wire.record("DataStore/Write") as writes:
            await fails(Reason.DIGEST, push(alice, "one", progress=change_the_file))
        assert not writes


async def test_a_member_adds_a_version_and_the_owners_grant_goes_on(scene, push, read):
    async with connect(scene) as alice, bobs_profile(scene, 'acts_for = "alice"\n') as member:
        await push(alice, "one")
        await alice.grant_create("m", to="bob", until="1d", decrypt=True)
        await alice.team_add("bob", until="1d", identity=scene.committee.folder / "bob.pub.json", names=["m"])
        assert (await push(member, "two")).version == 2
        assert await read(member, "m@1") == b"one"
        await member.data_remove("m@2")
        assert [(grant.name, grant.state) for grant in await alice.grants()] == [("m", "active")]


async def test_a_new_owner_continues_the_versions(scene, push, read, tmp_path):
    owners = Owners(scene)
    old = owners.new("alice")
    await owners.transfer(old, owners.alice)
    async with connect(scene) as alice:
        to, source = await alice.key_export("key-1"), write(tmp_path / "old", {"weights": "inherited"})
        Sealer(describe(to, old, "m", "personal"), to, old.identity, silent).seal(source, tmp_path / "old.kqs")
        inherited = await alice.data_push(tmp_path / "old.kqs")
        await fails(Reason.EXISTS, push(alice, "own", new_version=False))
        assert (await push(alice, "own")).version == 2
        assert [await read(alice, reference) for reference in ("m", "m@1")] == [b"own", b"inherited"]
        assert await listed(alice) == [1, 2]
        with scene.wire.rewrite_requests("DataStore/Get", lambda request: setattr(request, "name", "m@1")):
            await fails(Reason.NOT_FOUND, alice.data_set("m"))

        await fails(Reason.STATE, alice.data_remove("m"))
        await alice.data_remove("m@2")
        assert await alice.data_set("m") == inherited
        assert (await push(alice, "own")).version == 3
        await alice.data_remove("m", all_versions=True)
        assert (await push(alice, "own", new_version=False)).version == 4
        assert await listed(alice) == [4]


async def test_a_cluster_that_allows_release_5_refuses_a_second_version(running_cluster, push):
    async with connect(running_cluster) as alice:
        assert (await push(alice, "one")).version == 1
        assert "oldest_release: 0.6" in (await fails(Reason.UNSUPPORTED, push(alice, "two"))).next_step
        assert ((await alice.data_set("m@1")).version, await listed(alice)) == (1, [1])

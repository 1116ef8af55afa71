"""The client overlaps independent requests, and still waits for each check.

No test measures time. One holds back an answer until another request has arrived, which would never happen if the
client sent them in sequence.
"""

import asyncio
from contextlib import contextmanager

import pytest

import keyquorum.aio
from keyquorum_core.errors import Reason, RefusedError
from tests.support.bed.cluster import ABOUT, connect, fails, next_roster, running_cluster, scene
from tests.support.bed.wire import COORDINATOR
from tests.support.cluster import eventually

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow
REFUSAL = RefusedError(Reason.POLICY, "the test refuses this call")


@contextmanager
def waiting_for_each_other(scene, *rpcs):
    """The coordinator starts on the first call of each name only when all of them have arrived."""
    missing, complete = list(rpcs), asyncio.Event()

    def hold(rpc):
        async def until_complete(_):
            if rpc in missing:
                missing.remove(rpc)
                if not missing:
                    complete.set()
                await asyncio.wait_for(complete.wait(), 4)

        return scene.wire.rewrite_requests(rpc, until_complete, at=COORDINATOR)

    rules = [hold(rpc) for rpc in set(rpcs)]
    yield
    for rule in rules:
        rule.end()
    assert not missing


@contextmanager
def never_called(scene, *rpcs):
    rules = [scene.wire.record(rpc, at=COORDINATOR) for rpc in rpcs]
    yield
    assert [call.rpc for rule in rules for call in rule.calls] == []


async def encrypted(client, folder, name):
    (folder / "plain").write_text("patients")
    await client.encrypt("key-1", folder / "plain", folder / f"{name}.kqs", name=name, **ABOUT)
    return folder / f"{name}.kqs"


@pytest.fixture
async def secret(scene):
    async with connect(scene) as client:
        return await client.encrypt("key-1", b"secret", **ABOUT)


async def decrypt_in_new_client(scene, secret):
    async with connect(scene) as client:
        return await client.decrypt(secret, key="key-1", **ABOUT)


async def test_a_new_client_asks_for_the_key_while_the_custodians_confirm_the_epoch(scene, secret):
    with waiting_for_each_other(scene, "Changes/State", "Keys/Derive"):
        assert await decrypt_in_new_client(scene, secret) == b"secret"
    with never_called(scene, "Keys/Get"):
        assert await decrypt_in_new_client(scene, secret) == b"secret"


async def test_a_released_key_is_not_used_unless_the_custodians_confirm_the_epoch(scene, secret):
    await decrypt_in_new_client(scene, secret)

    async def withhold_statements(answer):
        await asyncio.sleep(0.3)  # the key arrives first
        answer.statements.clear()

    scene.wire.rewrite("Changes/State", withhold_statements, at=COORDINATOR)
    await fails(Reason.NO_QUORUM, decrypt_in_new_client(scene, secret))


async def test_a_damaged_saved_certificate_is_fetched_again(scene, secret):
    await decrypt_in_new_client(scene, secret)
    (saved,) = (scene.committee.folder / "state/certificates").iterdir()
    intact = saved.read_bytes()
    saved.write_bytes(intact[:-100])
    assert await decrypt_in_new_client(scene, secret) == b"secret"
    assert saved.read_bytes() == intact


async def test_the_first_job_is_handed_in_while_the_custodians_confirm_the_epoch(scene, tmp_path):
    (tmp_path / "job").mkdir()
    (tmp_path / "job/main.py").write_text("pass")
    async with connect(scene) as client:
        with waiting_for_each_other(scene, "Changes/State", "Jobs/Open"):
            job = await client.submit(tmp_path / "job", key="key-1", entrypoint="true", regions="CH", **ABOUT)
        assert [listed.id for listed in await client.jobs()] == [job.id]


async def test_a_second_file_needs_neither_certificate_nor_sealing_key_until_a_rotation(scene, tmp_path):
    async with connect(scene) as client, connect(scene) as operator:
        await encrypted(client, tmp_path, "first")
        with never_called(scene, "Keys/Get", "Sealing/GetKey"):
            await encrypted(client, tmp_path, "second")
        await operator.key_rotate("key-1")
        third = await encrypted(client, tmp_path, "third")
        assert (await client.decrypt(third, tmp_path / "decrypted")).epoch == 2


async def test_a_renewal_of_the_roster_does_not_fail_the_next_encryption(scene, tmp_path):
    async with connect(scene) as client:
        await client.encrypt("key-1", b"secret", **ABOUT)  # now it knows the epoch, but not its sealing key
        await next_roster(scene)
        await client.jobs()  # connects to the restarted coordinator
        early = scene.wire.record("Sealing/GetKey", at=COORDINATOR).calls

        async def answer_after_the_early_request(_):
            await asyncio.to_thread(eventually, lambda: early and early[0].answers, "the sealing key")

        scene.wire.rewrite("Changes/State", answer_after_the_early_request, at=COORDINATOR)
        await client.decrypt(await encrypted(client, tmp_path, "cohort"), tmp_path / "back")
    assert (tmp_path / "back").read_text() == "patients"


async def test_a_small_push_asks_its_questions_together_and_sends_its_blocks_together(scene, tmp_path):
    async with connect(scene) as client:
        file = await encrypted(client, tmp_path, "cohort")
        with (
            waiting_for_each_other(scene, "Cluster/CheckClassification", "DataStore/Get", "Changes/State"),
            waiting_for_each_other(scene, "DataStore/Write", "DataStore/Write", "Changes/Enter"),
            never_called(scene, "DataStore/ListBlocks", "DataStore/Locate"),
        ):
            await client.data_push(file)
        await client.data_pull("cohort", tmp_path / "pulled.kqs")
    assert (tmp_path / "pulled.kqs").read_bytes() == file.read_bytes()


async def test_a_push_that_fails_during_its_upload_still_registers_its_epoch(scene, tmp_path):
    async with connect(scene) as client:
        file = await encrypted(client, tmp_path, "cohort")
        scene.wire.drop("DataStore/Write", error=REFUSAL)
        with scene.wire.rewrite_requests("Changes/Enter", lambda _: asyncio.sleep(0.3)) as notices:
            await fails(Reason.POLICY, client.data_push(file))
    assert [len(call.answers) for call in notices] == [1]


async def test_pushes_of_different_names_do_not_wait_for_each_other(scene, tmp_path):
    async with connect(scene) as client:
        files = [await encrypted(client, tmp_path, name) for name in "ab"]
        with waiting_for_each_other(scene, "DataStore/Complete", "DataStore/Complete"):
            await asyncio.gather(*map(client.data_push, files))
        assert [(stored.name, stored.complete) for stored in await client.data_sets()] == [("a", True), ("b", True)]


async def test_a_migration_rewraps_its_data_sets_together(scene, tmp_path, caplog):
    async with connect(scene) as client:
        for name in "abcdef":
            await client.data_push(file := await encrypted(client, tmp_path, name))
            file.unlink()
        await client.key_rotate("key-1")
        with waiting_for_each_other(scene, "DataStore/Announce", "DataStore/Announce"):
            migration = await client.data_migrate(require_backups=False)
        assert [item.name for item in migration.moved] == list("abcdef")
        assert {stored.epoch for stored in await client.data_sets()} == {2}
    assert "not committed yet" not in caplog.text


async def test_a_push_asks_about_its_epoch_again_if_another_answer_comes_late(scene, tmp_path):
    async with connect(scene) as client:
        file = await encrypted(client, tmp_path, "cohort")
        questions = scene.wire.record("Changes/State", at=COORDINATOR).calls
        before_announcing = []

        async def answer_late(_):
            await asyncio.to_thread(eventually, lambda: questions and questions[0].answers, "the epoch's state")
            await asyncio.sleep(1)

        scene.wire.rewrite("Cluster/CheckClassification", answer_late)
        scene.wire.rewrite_requests("DataStore/Announce", lambda _: before_announcing.extend(questions))
        await client.data_push(file)
    assert len(before_announcing) >= 2


async def test_simultaneous_calls_ask_once_for_a_passphrase_that_is_wrong(scene):
    prompts = []
    async with connect(scene) as client:
        path = client.profile.path
    async with keyquorum.aio.connect(path, passphrase=lambda *_: prompts.append("asked") or "wrong") as client:
        await asyncio.gather(*(fails(Reason.PASSPHRASE, client.jobs()) for _ in range(3)))
        asked_together = len(prompts)
        await fails(Reason.PASSPHRASE, client.jobs())
    assert len(prompts) == 2 * asked_together > 0


async def test_a_grant_whose_early_reading_is_outdated_keeps_the_other_change(scene, tmp_path):
    async with connect(scene) as client, connect(scene) as other:
        await client.data_push(await encrypted(client, tmp_path, "cohort"))
        made = []

        async def grant_first(_):
            interleaving.end()
            made.append(await other.grant_create("cohort", to="bob", identity="b" * 64, until="1h", unrestricted=True))

        interleaving = scene.wire.rewrite_requests("Changes/Enter", grant_first)
        with waiting_for_each_other(scene, "Sealing/FindData", "Sealing/ListGrants"):
            made.append(
                await client.grant_create("cohort", to="carol", identity="c" * 64, until="1h", unrestricted=True)
            )
        with scene.wire.record("Sealing/ListGrants") as pages:
            again = [
                await client.grant_create("cohort", to=to, identity=to[0] * 64, until="2h", unrestricted=True)
                for to in ("bob", "carol")
            ]
    assert [record.replaces for record in again] == [(record.id,) for record in made]
    assert len(pages) == len(again)

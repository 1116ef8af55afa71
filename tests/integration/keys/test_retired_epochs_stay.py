"""Nothing is erased unless someone has asked for it, and a requested erasure waits for everything that needs it."""

import asyncio
import shutil
import time

import pytest

import keyquorum
from keyquorum.aio import AsyncClient
from keyquorum.cli import run
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import ABOUT, connect, fails, printed, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.custodian import PASSPHRASE
from tests.support.jobs.changed_rules import attempt, scratch
from tests.support.scenes.coordinator import Running

__all__ = ["running_cluster", "scene", "scratch"]
pytestmark = pytest.mark.slow

DAY = 86400
RETENTION = 600


class MovedClock:
    def __init__(self):
        self.offset = 0

    def __call__(self):
        return time.time() + self.offset


@pytest.fixture
async def clock(scene):
    """Restarts all nodes with a clock that the test moves."""
    committee, config = scene.committee, scene.running.config
    await scene.stop()
    committee.clock = moved = MovedClock()
    for name in committee.ids:
        await scene.up(name)
    scene.running = await Running.again(config, committee, clock=moved)
    scene.operator = scene.running.caller("operator", "olga")
    await scene.running.server.changes.take_offers(decide=True)
    return moved


@pytest.fixture
async def client(scene):
    async with connect(scene) as connected:
        profile = connected.profile.path
    async with AsyncClient(
        keyquorum.load_profile(profile), passphrase=PASSPHRASE, clock=lambda: scene.committee.clock()
    ) as connected:
        yield connected


@pytest.fixture
def command(client, capsys, monkeypatch, tmp_path):
    """Runs a command, checks its exit status, and returns what it has printed."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KEYQUORUM_PROFILE", str(client.profile.path))
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)

    async def run_command(line, status=0):
        exit_status = await asyncio.to_thread(run, line.split())
        said = " ".join("".join(capsys.readouterr()).split())
        assert exit_status == status, said
        return said

    return run_command


async def is_erased_after(scene, clock, seconds, key="brief"):
    """Moves the clock, and lets the coordinator follow the schedule. It must order nothing that custodians refuse."""
    clock.offset += seconds
    await scene.running.server.changes.take_offers(decide=True)  # the cosignatures are old now
    scene.running.server.tending.wake()
    await scene.running.server.tending.look()
    state = next(epoch.state for epoch in await scene.epochs(key) if epoch.epoch == 1)
    erasures = [ceremony for ceremony in await scene.ceremonies(key) if ceremony.kind == "destroy"]
    assert len(erasures) == (state == "destroyed")
    return state == "destroyed"


async def test_by_default_a_retired_epoch_stays(scene, clock, client, command):
    await client.encrypt("key-1", b"records", "file.kqs", **ABOUT)
    assert 29 * DAY < (await client.key_export("key-1")).not_after - clock() <= 30 * DAY
    assert "Epoch 1 stays until the operators destroy it. It is needed: 1 file of" in await command("key rotate key-1")
    assert "1 file of alice" in printed(await client.status())
    await client.data_migrate(require_backups=False)

    status = await client.status()
    assert [(epoch.epoch, epoch.dependents, epoch.erasable_at) for epoch in status.retired] == [(1, (), None)]
    assert "nothing known" in printed(status)
    assert "s ago, stays until the operators destroy it. Nothing known needs it" in await command("key show key-1")
    assert "so ask them first: alice, last on" in await command("key destroy key-1 --epoch 1 --out order.json")
    await client.key_create("unused")
    assert await client.key_users("unused", 1) == ()
    assert not await is_erased_after(scene, clock, 31 * DAY, "key-1")


async def test_a_schedule_of_30_days_can_be_chosen(client, command):
    assert "30d after they were last needed" in await command("key create monthly --retain 30d")
    assert (await client.key("monthly")).policy.retain_seconds == 30 * DAY
    assert "is erased from" in await command("key rotate monthly --retain forever")
    assert (await client.key("monthly")).policy.retain_seconds is None
    assert "write forever" in await command("key create other --retain never", 2)


async def test_a_late_migration_leaves_the_whole_retention_time_to_replace_copies(
    scene, clock, client, command, tmp_path
):
    await command(f"key create brief --retain {RETENTION}s")
    await client.encrypt("brief", b"ten years of records", "archive.kqs", **ABOUT)
    shutil.copy("archive.kqs", "off-site.kqs")
    await client.key_rotate("brief")
    assert not await is_erased_after(scene, clock, 2 * RETENTION)
    assert (await client.data_migrate(require_backups=False)).complete
    (retired,) = await client.key_retired("brief")
    assert retired.erasable_at == pytest.approx(clock() + RETENTION, abs=60)

    assert not await is_erased_after(scene, clock, RETENTION - 100)
    await client.decrypt("off-site.kqs", "back")
    assert (tmp_path / "back").read_bytes() == b"ten years of records"
    assert await is_erased_after(scene, clock, 101)


async def test_derived_keys_and_data_keys_keep_their_epoch_until_given_up(scene, clock, client, command, tmp_path):
    await command("key create brief --retain 0s")
    with await client.data_key("brief", name="archive", **ABOUT) as key:
        key.encrypt(b"ten years of records", "archive.kqd")
    with await client.data_key("brief", name="pinned", epoch=1, **ABOUT) as key:
        await asyncio.to_thread(key.encrypt, b"more records", "pinned.kqd")
    derived = await client.derive_key("tokenize", "patients", key="brief", **ABOUT)
    await client.key_rotate("brief")
    assert "NOT MOVED: derived keys under epoch 1 of key brief: 3 registered" in await command("data migrate", 1)
    assert not await is_erased_after(scene, clock, 1)
    await client.decrypt("archive.kqd", "back")
    assert (tmp_path / "back").read_bytes() == b"ten years of records"

    await command("data deregister --key brief --epoch 1 --data-key archive --token-key patients")
    assert not await is_erased_after(scene, clock, 1)
    # A key that is used again is registered again, although this profile remembers its first registration.
    async with connect(scene) as later:
        assert await later.derive_key("tokenize", "patients", key="brief", epoch=1, **ABOUT) == derived
    await client.data_deregister("brief", 1, [keyquorum.derived_key_id("data", "pinned")])
    assert not await is_erased_after(scene, clock, 1)
    await command("data deregister --key brief --epoch 1 --token-key patients")
    assert await is_erased_after(scene, clock, 1)


async def test_a_stored_result_keeps_its_epoch_until_it_is_deleted(scene, clock, client, command, scratch, tmp_path):
    await command(f"key create brief --retain {RETENTION}s")
    folder, labels = job_folder(tmp_path / "job"), {"classification": "personal", "regions": "CH"}
    job = await client.submit(folder, key="brief", **labels)
    assert (await attempt(scene, job, tmp_path / "worker", scratch)).outcome == "completed"
    await client.key_rotate("brief")
    later = await client.submit(folder, key="brief", **labels)
    await client.cancel(later.id)
    assert "Staying: results under epoch 1 of key brief" in await command("data migrate")
    assert "the result of 1 job of alice" in await command("key destroy brief --epoch 1 --yes", 1)
    assert not await is_erased_after(scene, clock, 2 * RETENTION)

    assert "1 deleted" in await command("job delete --key brief --epoch 1 --yes")
    assert [remaining.id for remaining in await client.jobs()] == [later.id]
    assert not await is_erased_after(scene, clock, RETENTION - 100)
    assert await is_erased_after(scene, clock, 101)


async def needs(client):
    return [(dependent.epoch, dependent.files) for dependent in await client.key_dependents("key-1")]


async def test_encryption_fails_without_a_commit_quorum_and_keeps_its_output(scene, client, command, tmp_path):
    (tmp_path / "plain").write_text("records")
    await client.key_export("key-1")
    await scene.down("no-1")
    said = await command("data encrypt plain file.kqs --key key-1 --classification internal", 1)
    assert "file.kqs was written, but is not registered" in said
    assert "keyquorum data register file.kqs" in said
    await client.decrypt("file.kqs", "back")
    assert (tmp_path / "back").read_text() == "records"


@pytest.mark.parametrize("data_key", [False, True])
async def test_a_rewrap_that_cannot_register_fails_until_it_is_completed(scene, client, tmp_path, data_key):
    file = tmp_path / "file"
    await client.encrypt("key-1", b"records", file, data_key=data_key, **ABOUT)
    await client.key_rotate("key-1")
    with scene.wire.drop("Changes/Enter", error=keyquorum.RefusedError(Reason.QUOTA, "too many changes")):
        for _ in range(2):
            assert "keyquorum data rewrap" in (await fails(Reason.QUOTA, client.rewrap(file))).next_step
        assert not (await client.data_migrate(require_backups=False)).complete
    assert await needs(client) == [(1, 1)]
    assert (await client.rewrap(file)).epoch == 2
    assert await needs(client) == [(2, 1)]


async def test_a_key_that_cannot_be_registered_decrypts_but_encrypts_nothing(scene, client, tmp_path):
    await client.encrypt("key-1", b"records", tmp_path / "file", data_key=True, **ABOUT)
    known = await client.derive_key("tokenize", "known", key="key-1", **ABOUT)
    with scene.wire.drop("Changes/Enter", error=keyquorum.RefusedError(Reason.QUOTA, "too many changes")):
        await fails(Reason.QUOTA, client.derive_key("tokenize", "new", key="key-1", **ABOUT))
        async with connect(scene) as later:
            assert await later.derive_key("tokenize", "known", key="key-1", **ABOUT) == known
        with await client.data_key("key-1", **ABOUT) as key:
            key.decrypt(tmp_path / "file", tmp_path / "back")
            await fails(Reason.QUOTA, asyncio.to_thread(key.encrypt, b"more", tmp_path / "more"))
    assert (tmp_path / "back").read_bytes() == b"records"
    assert not (tmp_path / "more").exists()


async def test_a_pipeline_that_cannot_register_its_mapping_fails_and_keeps_it(scene, client, command, tmp_path):
    (tmp_path / "table.csv").write_text("client\nAda\n")
    (tmp_path / "book.toml").write_text(
        'name = "book"\n[keys]\nkey = "key-1"\nclassification = "internal"\n[columns.client]\ndo = "tokenize"\n'
    )
    await client.derive_key("tokenize", "book", key="key-1", **ABOUT)
    with scene.wire.drop("Changes/Enter", error=keyquorum.RefusedError(Reason.QUOTA, "too many changes")):
        said = await command("prepare run book.toml table.csv tokens.csv --mapping book.mapping", 1)
    assert "keyquorum data register book.mapping" in said
    await command("prepare detokenize tokens.csv back.csv --mapping book.mapping --column client")
    assert "Ada" in (tmp_path / "back.csv").read_text()

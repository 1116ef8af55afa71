"""``keyquorum-coordinator backup`` and ``restore``, on SQLite and PostgreSQL."""

import asyncio
import base64
import io
import json
import os
import subprocess
import time
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest
from sqlalchemy import MetaData, delete, insert, select
from typer.testing import CliRunner

from keyquorum_coordinator import migrations
from keyquorum_coordinator.api.certificates import refuse_earlier
from keyquorum_coordinator.backup import databases, folder
from keyquorum_coordinator.backup.create import create_backup, last_backup
from keyquorum_coordinator.backup.file import MAGIC, parse_entry
from keyquorum_coordinator.backup.restore import Places, restore_backup
from keyquorum_coordinator.backup.verify import verify_backup
from keyquorum_coordinator.backup.withdrawals import REFUSED, read_withdrawals
from keyquorum_coordinator.cli import app
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.ledger.setup import open_log
from keyquorum_coordinator.ledger.signing_key import encode_log_key
from keyquorum_coordinator.storage.database import ArtifactPartRow, ArtifactRow, EventRow
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_coordinator.storage.index.generations import generation_of
from keyquorum_coordinator.storage.objects import open_objects
from keyquorum_core.crypto import keywrap
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_local.layout import program
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.waiting import end_tasks
from tests.support.restores.ledger import eventually
from tests.support.restores.tables import RESULT, finish, lost
from tests.support.scenes.coordinator import Running, Worker, claim, make_folder, run_job

PASSPHRASE = "correct horse"


@pytest.fixture(autouse=True)
def cheap_passphrases(monkeypatch):
    monkeypatch.setattr(keywrap, "wrap", partial(keywrap.wrap, opslimit=1, memlimit=keywrap.MIN_MEMLIMIT))


@pytest.fixture
def saved(committee, tmp_path):
    """A coordinator that is lost, its backup, and its store."""
    config = make_folder(tmp_path / "old", committee)
    create_backup(config, tmp_path / "backup", PASSPHRASE, 1000)
    return SimpleNamespace(config=config, content=(tmp_path / "backup").read_bytes(), new=tmp_path / "new")


def restore(saved, content=None, passphrase=PASSPHRASE, places=None, anyway=False):
    saved.new.mkdir(exist_ok=True)
    places = places or Places(str(saved.config.directory))
    return restore_backup(io.BytesIO(content or saved.content), passphrase, saved.new, places, anyway=anyway)


def refused(*arguments, **options):
    with pytest.raises(KeyquorumError) as caught:
        restore(*arguments, **options)
    return caught.value


@pytest.mark.parametrize("target", ["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
async def test_a_backup_of_a_running_coordinator_and_the_store_bring_back_the_present(
    request, running, owner, alice, worker, tmp_path, target
):
    earlier = await run_job(owner, alice)
    await finish(worker, earlier)
    generations = []
    for generation in ("first", "second"):  # the second one is read from the target
        config, file = running.config, tmp_path / f"{generation}.backup"
        await asyncio.to_thread(create_backup, config, file, PASSPHRASE, 1000)
        later = await run_job(owner, running.caller("owner", "alice"))
        generations.append(await running.server.database.read(generation_of))
        assert generations == sorted(set(generations))  # each restore starts a later one
        await running.stop()
        database = request.getfixturevalue("server").database() if target == "postgresql" else ""
        old = SimpleNamespace(config=config, content=file.read_bytes(), new=tmp_path / generation)
        done = restore(old, places=Places(str(tmp_path / "coordinator"), database))
        assert (done.restored, done.kept) == (("database", "ledger_checkpoint", "ledger_database"), ())
        running.config = load_config(old.new)
        running.server = (await Running.again(running.config, running.committee)).server
        running.callers.clear()
        alice = running.caller("owner", "alice")
        assert await alice.download(earlier, "result") == RESULT
        await finish(running.caller("worker", "w1"), later)
        assert (await alice.jobs.Get(pb.GetJobRequest(job_id=later))).state == "completed"
        assert await running.server.database.read(last_backup) == 1000
        assert await lost(running) == ""


@pytest.mark.slow
def test_the_installed_command_backs_up_every_table_and_names_foreign_ones(saved, tmp_path):
    """A new interpreter imports only some of the modules that declare tables."""
    engine = make_engine(saved.config.database_url)
    migrations.upgrade(engine)
    schema, samples = MetaData(), {int: 1, bool: True, str: "a", bytes: b"a"}
    with engine.begin() as connection:
        schema.reflect(connection, only=lambda name, _: name != migrations.VERSION_TABLE)
        for table in schema.sorted_tables:
            connection.execute(insert(table).values({each: samples[each.type.python_type] for each in table.columns}))
        connection.exec_driver_sql("CREATE TABLE notes (day DATE)")
    engine.dispose()
    done = subprocess.run(
        [*program("keyquorum-coordinator"), "backup", "--dir", "../old", "--out", "../second", "--json"],
        cwd=saved.config.directory,
        env=os.environ | {"KEYQUORUM_PASSPHRASE": PASSPHRASE},
        capture_output=True,
        check=True,
    )
    store, foreign = json.loads(done.stdout)["warnings"]
    assert store.startswith("data sets and results are not in this file")
    assert foreign.endswith("not the coordinator's: notes")
    restore(saved, (tmp_path / "second").read_bytes())
    engine = make_engine(load_config(saved.new).database_url)
    with engine.connect() as restored:
        assert [table.name for table in schema.sorted_tables if not restored.execute(select(table)).all()] == []
    engine.dispose()
    assert "data_sets" in schema.tables


def rehearse(running, file):
    """The problems that `backup verify` finds with a new backup."""
    create_backup(running.config, file, PASSPHRASE, 1000)
    store = str(running.config.directory)
    with file.open("rb") as source:
        return verify_backup(source, PASSPHRASE, store, now=int(time.time()), reads_ciphertext=True).problems


async def test_a_rehearsal_finds_rows_that_the_store_has_and_the_backup_lacks(running, owner, alice, worker, tmp_path):
    job = await run_job(owner, alice)
    await finish(worker, job)
    assert rehearse(running, tmp_path / "whole") == []
    await running.server.database.write(lambda session: session.execute(delete(EventRow)))
    lacking = f"job {job}: the store has it, but the backup lacks its rows in events"
    assert rehearse(running, tmp_path / "damaged") == [lacking]


async def test_a_rehearsal_reads_a_cancelled_jobs_checkpoint_and_needs_no_swept_upload(
    running, owner, alice, worker, tmp_path
):
    job = await run_job(owner, alice)
    await claim(worker, job)
    challenge = await worker.workers.GetChallenge(pb.GetChallengeRequest())
    await worker.release(job, Worker().evidence(challenge.window_statements))
    await worker.upload(job, "ckpt-a", b"a step")
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=job, why="no"))
    assert rehearse(running, tmp_path / "whole") == []
    (part,) = running.config.path("artifacts").glob(f"jobs/{job}/ckpt-a/*/*")
    part.write_bytes(b"a stop")
    damaged = f"job {job}: a part of its checkpoint is missing or damaged in the store"
    assert rehearse(running, tmp_path / "damaged") == [damaged]

    part.write_bytes(b"a step")
    for table in (ArtifactPartRow, ArtifactRow):  # the sweep of unfinished uploads writes no record either
        await running.server.database.write(lambda session, table=table: session.execute(delete(table)))
    assert rehearse(running, tmp_path / "swept") == []


def test_neither_the_backup_nor_the_store_shows_a_key(saved):
    key = saved.config.path(saved.config.tls_key).read_bytes()
    (copy,) = saved.config.path("artifacts").glob("folders/*")
    for content in (saved.content, copy.read_bytes()):
        assert not any(each in content for each in (key[40:70], base64.b64encode(key)[40:70], b"tls-key"))
    restore(saved)
    assert (saved.new / saved.config.tls_key).read_bytes() == key
    assert (saved.new / saved.config.tls_key).stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda content: content[:-1], "cut or was changed"),
        (lambda content: content[: len(MAGIC) + 2], "cut or was changed"),
        (lambda content: content[: len(MAGIC) + 20], "cut or was changed"),
        (lambda content: content + b"x", "cut or was changed"),
        (lambda content: content[:-99] + bytes([content[-99] ^ 1]) + content[-98:], "cut or was changed"),
        (lambda content: b"keyquorum/v1/backup\n" + content, "not a coordinator's backup"),
    ],
)
def test_a_damaged_backup_writes_nothing(saved, spoil, message):
    assert message in refused(saved, spoil(saved.content)).message
    assert not list(saved.new.iterdir())


def test_a_wrong_passphrase_and_a_wrong_store_write_nothing(saved, tmp_path):
    assert refused(saved, passphrase="wrong").reason is Reason.PASSPHRASE
    assert "--anyway" in refused(saved, places=Places(str(tmp_path / "elsewhere"))).next_step
    assert not list(saved.new.iterdir())
    assert restore(saved, places=Places(), anyway=True).folder_at == 1000


def test_another_coordinators_folder_stays_as_it_is(saved, committee):
    make_folder(saved.new, committee)
    before = {file: file.read_bytes() for file in saved.new.glob("*.*")}
    assert refused(saved).reason is Reason.EXISTS
    assert {file: file.read_bytes() for file in saved.new.glob("*.*")} == before


def test_the_newer_of_the_backups_folder_and_the_stores_copy_counts_whatever_the_clock_says(saved, tmp_path):
    roster = saved.config.path("roster.json")
    (copy,) = saved.config.path("artifacts").glob("folders/*")
    oldest_copy = copy.read_bytes()
    roster.write_bytes(b"later")
    folder.write_copy(saved.config, folder_store(saved), 1)
    restore(saved)
    assert (saved.new / "roster.json").read_bytes() == b"later"

    create_backup(saved.config, tmp_path / "second", PASSPHRASE, 1)
    copy.write_bytes(oldest_copy)
    saved.new = tmp_path / "third"
    restore(saved, (tmp_path / "second").read_bytes())
    assert (saved.new / "roster.json").read_bytes() == b"later"


def test_an_earlier_copy_of_the_folder_takes_no_withdrawal_back(saved):
    refuse_earlier(saved.config, "owner", "bob", 5)
    folder.write_copy(saved.config, folder_store(saved), 1)
    saved.new.mkdir()
    (saved.new / REFUSED).write_text('{"owner bob": 7, "owner carol": 9}')
    restore(saved)
    assert read_withdrawals(load_config(saved.new)) == {"owner bob": 7, "owner carol": 9}


async def test_a_copy_of_the_store_that_is_put_back_brings_its_withdrawals(saved):
    refuse_earlier(saved.config, "owner", "bob", 5)
    folder.write_copy(saved.config, folder_store(saved), 1)
    saved.config.path(REFUSED).write_text('{"owner carol": 9}')
    copying = asyncio.create_task(folder.keep_copy(saved.config, folder_store(saved), lambda: 2000))
    await eventually(lambda: read_withdrawals(saved.config) == {"owner bob": 5, "owner carol": 9})
    await end_tasks([copying])


def folder_store(saved):
    return open_objects(saved.config.store_place)


async def test_a_running_coordinator_copies_each_change_of_its_folder(saved, monkeypatch):
    monkeypatch.setattr(folder, "_EVERY_SECONDS", 0.01)
    key, store = folder.copy_key(saved.config), folder_store(saved)
    copying = asyncio.create_task(folder.keep_copy(saved.config, store, lambda: 2000))
    for content in (b"first", b"second"):
        saved.config.path("callers-refused.json").write_bytes(content)
        await eventually(lambda wanted=content: wanted in {each.content for each in folder.read_copy(key, store)[1]})
    await end_tasks([copying])


@pytest.mark.parametrize("survivors", [0, 1])
def test_a_restore_that_was_killed_is_repeated(saved, monkeypatch, survivors):
    fill = databases.fill

    def killed(config, database, rows):
        def until_the_end():
            yield from rows
            raise KeyboardInterrupt

        return fill(config, database, rows if next(calls) < survivors else until_the_end())

    calls = iter(range(3))
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patch.setattr(databases, "fill", killed)
        restore(saved)
    assert not (saved.new / "coordinator.toml").exists()
    done = restore(saved)
    assert (len(done.kept), done.restored[-1]) == (survivors, "ledger_database")
    assert load_config(saved.new).cluster == saved.config.cluster


def test_a_folder_that_has_survived_gets_only_its_missing_database(saved):
    saved.new = saved.config.directory
    saved.config.path("roster.json").write_bytes(b"later")
    saved.config.path("ledger.db").rename(saved.config.path("ledger.db-wal"))
    done = restore(saved, places=Places())
    assert (done.restored, done.kept) == (("ledger_database",), ("ledger_checkpoint",))
    assert saved.config.path("roster.json").read_bytes() == b"later"


def test_a_backup_from_before_an_upgrade_keeps_its_revision(saved, tmp_path):
    engine = make_engine(saved.config.database_url)
    with engine.begin() as connection:
        migrations.create(connection, "0010")
    engine.dispose()
    create_backup(saved.config, tmp_path / "second", PASSPHRASE, 1000)
    restore(saved, (tmp_path / "second").read_bytes())
    engine = make_engine(load_config(saved.new).database_url)
    assert migrations.current_revision(engine) == "0010"
    assert migrations.upgrade(engine) == migrations.HEAD
    engine.dispose()


@pytest.mark.parametrize("path", ["../x", "/etc/x", "a/../../x", ""])
def test_no_entry_leaves_the_folder(path):
    line = b'{"path":"%b","is_tile":false,"content":{"base64":""}}'
    assert parse_entry(line % b"a/x").path == "a/x"
    with pytest.raises(KeyquorumError):
        parse_entry(line % path.encode())


def test_a_ledger_that_was_continued_since_gets_databases_of_its_own(saved):
    later = LogSigner.generate("demo/ledger-2")
    saved.config.path(saved.config.log_key).write_bytes(encode_log_key(later))
    folder.write_copy(saved.config, folder_store(saved), 2000)
    restore(saved)
    with closing(open_log(load_config(saved.new), unconfirmed=True)) as log:
        assert (log.keys, log.size) == (later.keys, 0)


def test_the_commands_name_the_store_and_a_refusal_leaves_no_folder(saved, tmp_path):
    def run(*words):
        return CliRunner().invoke(app, list(map(str, words)), env={"KEYQUORUM_PASSPHRASE": PASSPHRASE}).output

    old = saved.config.directory
    assert f"{old}/artifacts and {old}/ledger" in run("backup", "--dir", old, "--out", tmp_path / "file")
    restoring = "restore", tmp_path / "file", "--dir", saved.new / "inner", "--store"
    assert "nothing was changed" in run(*restoring, tmp_path / "elsewhere")
    assert not saved.new.exists()
    assert f"{old} is now its live store" in run(*restoring, old)


def test_the_store_can_also_be_named_by_its_folder_of_artifacts(saved, tmp_path):
    def run(*words):
        return CliRunner().invoke(app, list(map(str, words)), env={"KEYQUORUM_PASSPHRASE": PASSPHRASE}).output

    old = saved.config.directory
    (old / "artifacts/records/0").mkdir(parents=True, exist_ok=True)
    (old / "artifacts/records/0/1.roster.first").touch()
    run("restore", tmp_path / "backup", "--dir", saved.new, "--store", old / "artifacts")
    assert load_config(saved.new).store_place == str(old / "artifacts")

    start = "start", "--replace", "--cluster", "demo", "--address", "127.0.0.1:7443", "--no-start", "--store"
    assert "no records" not in run(*start, old / "artifacts", "--dir", tmp_path / "successor")
    assert load_config(tmp_path / "successor").store == (old / "artifacts").as_uri()


@pytest.mark.parametrize("store", ["typo", "emptied", None])
def test_a_successor_needs_the_lost_coordinators_records_or_the_admins_consent(tmp_path, store):
    (tmp_path / "emptied/artifacts/records/0").mkdir(parents=True)
    folder = tmp_path / "successor"
    start = ["start", "--replace", "--cluster=demo", "--address=127.0.0.1:7443", "--no-start", f"--dir={folder}"]
    start += [f"--store={tmp_path / store}"] if store else []

    refused = CliRunner().invoke(app, start)
    assert refused.exit_code == 1
    assert "If it is lost, add --anyway" in " ".join(refused.output.split())
    assert not folder.exists()
    assert not (tmp_path / "typo").exists()

    assert CliRunner().invoke(app, [*start, "--anyway"]).exit_code == 0
    assert CliRunner().invoke(app, start).exit_code == 0, "a service repeats the command without the consent"

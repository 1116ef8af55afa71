"""Tests coordinators on PostgreSQL: connection failures, and several coordinators working at the same time."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import event

from keyquorum_coordinator import migrations
from keyquorum_coordinator.jobs.stored.store import JobStore
from keyquorum_coordinator.ledger.outbox import release_id
from keyquorum_coordinator.ledger.setup import create_ledger, open_log
from keyquorum_coordinator.ledger.signing_key import load_log_key
from keyquorum_coordinator.ledger.stores.entry_store import EntryStore
from keyquorum_coordinator.storage import engine as engines
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_coordinator.storage.plain_sql import look_up
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from tests.support.outside.postgres import Postgres, Wire, bouncer
from tests.support.scenes.coordinator import new_job
from tests.support.scenes.ledger_log import NOW, add, all_leaves, leaf, make_config, make_log

pytestmark = pytest.mark.slow

JOB = new_job()


class Scene:
    """One database. The coordinator reaches it through a :class:`Wire`, and the test reaches it directly."""

    def __init__(self, server: Postgres) -> None:
        url = server.database()
        self.wire = Wire(server)
        self.direct = Database(make_engine(url))
        migrations.upgrade(self.direct.engine)
        self.database = Database(make_engine(self.wire.url(url)))
        self.jobs = JobStore(self.database)

    async def stored(self) -> bool:
        try:
            await JobStore(self.direct).get(JOB.job_id)
        except StateError:
            return False
        return True


@pytest.fixture
async def scene(server: Postgres) -> AsyncIterator[Scene]:
    scene = Scene(server)
    yield scene
    scene.wire.close()
    scene.database.close()
    scene.direct.close()


async def test_a_lost_answer_to_a_commit_is_looked_up(scene: Scene) -> None:
    scene.wire.lose_commits = True
    assert (await scene.jobs.submit(JOB, lambda session: None)).state == "submitted"
    assert await scene.stored()


async def test_a_commit_that_cannot_be_looked_up_is_called_unknown(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engines, "_LOOK_UP_SECONDS", 0.3)
    await scene.database.write(lambda session: None)
    scene.wire.lose_commits = scene.wire.refuse = True
    with pytest.raises(UnavailableError) as caught:
        await scene.jobs.submit(JOB, lambda session: None)
    assert "not known" in caught.value.message
    assert "Repeat" in caught.value.next_step
    assert await scene.stored()
    scene.wire.lose_commits = scene.wire.refuse = False
    assert (await scene.jobs.submit(JOB, lambda session: None)).state == "submitted", "repeating it is harmless"


async def test_connections_that_the_server_closed_are_replaced(server: Postgres, scene: Scene) -> None:
    await scene.jobs.submit(JOB, lambda session: None)
    with server.connect() as connection:
        connection.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid <> pg_backend_pid()")
    assert (await scene.jobs.get(JOB.job_id)).state == "submitted"
    assert (await scene.jobs.cancel(JOB.job_id, "why\0not")).state == "cancelled"


async def test_a_coordinator_that_freezes_during_a_write_fails_no_write_of_another(scene: Scene) -> None:
    has_lock, thawed = threading.Event(), threading.Event()
    frozen = asyncio.create_task(scene.database.write(lambda session: (has_lock.set(), thawed.wait(60))))
    await asyncio.to_thread(has_lock.wait, 60)
    try:
        assert (await JobStore(scene.direct).submit(JOB, lambda session: None)).state == "submitted"
    finally:
        thawed.set()
        (lost,) = await asyncio.gather(frozen, return_exceptions=True)
    assert isinstance(lost, UnavailableError)


def test_the_ids_of_old_releases_expire(server: Postgres) -> None:
    with closing(EntryStore(server.database(), "demo/ledger")) as store:
        store.create()
        names = release_id(b"old"), bytes(32)
        store.append(0, 0, [(name, b"leaf") for name in names])
        store.retire(0, 69_632, {})
        assert list(map(store.number_of, names)) == [None, 1]


async def test_a_single_query_has_the_limits_and_quotes_its_values(scene: Scene) -> None:
    text = "it's ? %s \\'; SELECT 1; --"
    query = "SELECT current_setting('statement_timeout'), ?::text, ?::bytea"
    assert look_up(scene.jobs.database.engine, query, text, b"\0'\xff") == [("12s", text, b"\0'\xff")]


async def test_a_server_that_says_nothing_delays_only_those_who_ask_it(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    await scene.jobs.submit(JOB, lambda session: None)
    monkeypatch.setattr(engines, "_ANSWER_SECONDS", 0.5)
    scene.wire.speaks.clear()
    asked = [asyncio.create_task(scene.jobs.get(JOB.job_id))]
    await asyncio.sleep(0.1)
    assert await asyncio.to_thread(int) == 0, "other threads are free"
    scene.wire.refuse = True
    for each in await asyncio.gather(*asked, return_exceptions=True):
        assert isinstance(each, UnavailableError)
        assert each.reason is Reason.STORAGE
    scene.wire.refuse = False
    scene.wire.speaks.set()
    assert (await scene.jobs.get(JOB.job_id)).state == "submitted"


@pytest.mark.parametrize("request_kind", ["execute", "executemany", "fetchmany", "commit", "rollback"])
async def test_each_kind_of_request_ends_without_an_answer(scene, monkeypatch, request_kind):
    def ask():
        with scene.database.engine.connect() as connection:
            driver = connection.connection.dbapi_connection
            with driver.cursor("rows") as rows:
                rows.execute("SELECT 1")
                requests = {
                    "execute": lambda: driver.execute("SELECT 1"),
                    "executemany": lambda: driver.cursor().executemany("SELECT %s", [(1,), (2,)]),
                    "fetchmany": rows.fetchmany,
                    "commit": driver.commit,
                    "rollback": driver.rollback,
                }
                monkeypatch.setattr(engines, "_ANSWER_SECONDS", 0.1)
                scene.wire.speaks.clear()
                with pytest.raises(driver.OperationalError, match="did not answer"):
                    requests[request_kind]()
            assert driver.broken
            connection.invalidate()

    await asyncio.to_thread(ask)
    scene.wire.speaks.set()


async def test_writes_of_several_coordinators_take_turns(scene: Scene) -> None:
    """Each reads and then changes the same row. None of the changes may get lost."""
    await scene.jobs.submit(JOB, lambda session: None)
    both = scene.jobs, JobStore(scene.direct)
    await scene.jobs.commit(JOB.job_id, b"opening")
    await scene.jobs.claim("w1", JOB.job_id)
    reports = [each.report(JOB.job_id, "w1", "running", f"{n}") for n in range(10) for each in both]
    assert all(await asyncio.gather(*reports))
    events = await scene.jobs.events(JOB.job_id, 0)
    assert [each.sequence for each in events] == list(range(1, len(events) + 1))


def test_first_starts_at_once_make_one_schema_and_one_ledger(server: Postgres, tmp_path: Path) -> None:
    url = server.database()
    config = make_config(tmp_path, ledger_database=url, ledger_checkpoint=url)
    ends: list[str] = []

    def start() -> None:
        engine = make_engine(url)
        ends.append(migrations.upgrade(engine))
        engine.dispose()
        try:
            create_ledger(config, load_log_key(config.path(config.log_key)), now=NOW)
            ends.append("created")
        except KeyquorumError as error:
            ends.append(str(error.reason))

    threads = [threading.Thread(target=start) for _ in range(3)]
    for each in threads:
        each.start()
    for each in threads:
        each.join()
    assert sorted(ends) == sorted([migrations.HEAD] * 3 + ["created", "EXISTS", "EXISTS"])


@pytest.mark.parametrize("table", ["ledger_log", "ledger_leaves"])
def test_a_view_of_the_ledger_is_one_snapshot(server: Postgres, tmp_path: Path, table: str) -> None:
    """Another coordinator moves leaves to tiles between two SELECTs of one read."""
    url = server.database()
    config, first = make_log(tmp_path, ledger_database=url, ledger_checkpoint=url)
    second = open_log(config)
    add(second, *range(600))
    done: list[str] = []

    def between(_c: object, _cursor: object, statement: str, _p: object, _context: object, _many: bool) -> None:
        if statement.startswith("SELECT") and f"FROM {table}" in statement and not done:
            done.append(statement)
            while second.seal():
                pass

    event.listen(first._leaves._engine, "after_cursor_execute", between)
    assert first.follow().checkpoint.size == 600
    assert done
    first.close()
    second.close()


@pytest.mark.parametrize("mode", ["session", "transaction"])
async def test_pgbouncer_in_both_modes(server: Postgres, tmp_path: Path, mode: str) -> None:
    with bouncer(server, mode) as port:
        url = server.database().replace(f":{server.port}/", f":{port}/")
        database = Database(make_engine(url))
        migrations.upgrade(database.engine)
        jobs = JobStore(database)
        await jobs.submit(JOB, lambda session: None)
        config, first = make_log(tmp_path, ledger_database=url, ledger_checkpoint=url)
        second = open_log(config)
        began = time.monotonic()
        for number in range(12):  # prepared statements would collide after a few
            add((first, second)[number % 2], number)
            assert (await jobs.get(JOB.job_id)).state == "submitted"
        assert time.monotonic() - began < 12 * 2, "no lock was left behind in a session"
        first.follow()
        assert all_leaves(first) == [leaf(number) for number in range(12)]
        with server.connect() as connection:
            locks = connection.execute("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'").fetchone()
        assert locks == (0,)
        first.close()
        second.close()
        database.close()

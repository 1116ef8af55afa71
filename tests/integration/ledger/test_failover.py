"""An honest coordinator stays in service after a failover, and after a continuation has ended."""

import asyncio
import hashlib
import shutil
from contextlib import suppress
from dataclasses import replace

import pytest

from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.ledger.restoring.lost_log import change_id
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.errors import KeyquorumError
from keyquorum_protos.v1.ledger_copies_pb2 import ReadResponse
from tests.support.bed.cluster import next_roster, running_cluster, scene
from tests.support.bed.committee import found_committee
from tests.support.bed.founding import found_ledger
from tests.support.keys.erasures import settled
from tests.support.logs.continuations import GRANT, withdrawal
from tests.support.logs.live_continuations import admins_approve_everything, go_on
from tests.support.outside.postgres import Wire, postgres
from tests.support.restores.ledger import Scene, eventually, make_folder_with
from tests.support.scenes.ledger_log import all_leaves, leaf

__all__ = ["admins_approve_everything", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def servers():
    with postgres() as primary, postgres() as replica:
        yield primary, replica


class Replicated(Scene):
    """The ledger is on one PostgreSQL server. Another one gets a copy, and later the first one's address."""

    def __init__(self, folder, primary, replica):
        committee = found_committee(folder / "custodians")
        committee.leave_ledger_to_coordinator()
        self.replica, self.wire = replica, Wire(primary)
        for name, url in (("replica", replica.database()), ("coordinator", self.wire.url(primary.database()))):
            config = make_folder_with(folder / name, committee, {"ledger_database": url, "ledger_checkpoint": url})
        self.name = url.rpartition("/")[2]
        super().__init__(committee, config, primary)

    def replicate(self):
        with self.postgres.connect(self.name) as source, self.replica.connect(self.name) as target:
            source.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
            for (table,) in source.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'public'").fetchall():
                target.execute(f"TRUNCATE {table}")
                with source.cursor().copy(f"COPY {table} TO STDOUT") as rows:
                    data = b"".join(map(bytes, rows))
                with target.cursor().copy(f"COPY {table} FROM STDIN") as rows:
                    rows.write(data)

    def promote(self):
        self.wire._server = self.replica.port
        with self.postgres.connect() as connection:
            connection.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s", [self.name])


@pytest.fixture
async def replicated(servers, tmp_path):
    made = Replicated(tmp_path, *servers)
    await made.start_custodians()
    async with made.coordinator() as running:
        await found_ledger(running)
    yield made
    await made.stop_custodians()
    made.wire.close()


async def append_patiently(running):
    for _ in range(150):
        with suppress(KeyquorumError):
            return await running.server.sequencer.append(leaf(999), b"after")
        await asyncio.sleep(0.1)
    return await running.server.sequencer.append(leaf(999), b"after")


async def test_a_reader_stops_no_coordinator_after_a_failover(replicated):
    async with replicated.coordinator() as running:
        sequencer = running.server.sequencer
        replicated.replicate()
        await replicated.add(running, 3)
        before = all_leaves(sequencer._ledger)
        replicated.promote()
        for _ in range(3):  # the first calls can get a broken connection
            sequencer._followed = 0
            with suppress(KeyquorumError):
                await sequencer.published()
        await append_patiently(running)
        assert all_leaves(sequencer._ledger)[: len(before)] == before
        await replicated.release(running)


async def test_an_idle_coordinator_forks_no_log_after_a_failover(replicated, tmp_path):
    shutil.copytree(replicated.config.directory, tmp_path / "second")
    config = replace(load_config(tmp_path / "second"), listen="127.0.0.1:0", ledger_listen="127.0.0.1:0")
    second = Scene(replicated.committee, config, None)
    async with second.coordinator() as idle:
        async with replicated.coordinator() as busy:
            await replicated.add(idle, 1)
            await asyncio.sleep(1.5)  # its round of cosigning would show it the next leaves
            replicated.replicate()
            await replicated.add(busy, 3)
            before = all_leaves(busy.server.sequencer._ledger)
        replicated.promote()
        await append_patiently(idle)
        assert all_leaves(idle.server.sequencer._ledger)[: len(before)] == before


async def test_a_later_roster_lets_no_custodian_report_old_changes(scene):
    await go_on(scene)
    assert await settled(scene, withdrawal(scene.committee, ends=(GRANT,)))
    content = b"invented"
    sha256 = hashlib.sha256(content).hexdigest()
    future = ChangeEntry(kind="any", topic_sha256="0" * 64, content_sha256=sha256, time=1 << 36).to_bytes()

    def report(answer):
        leaves = [future][calls[-1].requests[0].first :]
        answer.CopyFrom(ReadResponse(content=content, leaves=leaves, decided=1))

    calls = scene.wire.rewrite("LedgerCopies/Read", report, at="ch-1").calls
    await next_roster(scene)
    await eventually(scene.running.server.changes.rosters_entered.is_set)
    assert await scene.running.server.sequencer.find(change_id(sha256)) is None

"""A coordinator whose ledger is restored or continued."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest
from sqlalchemy import update

from keyquorum_coordinator.config import CONFIG_NAME, CoordinatorConfig, load_config
from keyquorum_coordinator.custodians.circuit_breaker import CircuitState
from keyquorum_coordinator.ledger.setup import open_log
from keyquorum_coordinator.ledger.stores.entry_store import LedgerEntryRow
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_core.errors import RefusedError
from keyquorum_core.job.manifest import job_id, payload, sign_manifest
from keyquorum_custodian.ledger.copies import FILE
from keyquorum_custodian.server.serve import CustodianServer
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.bed.committee import found_committee
from tests.support.bed.founding import found_ledger
from tests.support.custodian import Committee
from tests.support.outside.postgres import Postgres
from tests.support.samples.snapshots import snapshot
from tests.support.scenes.coordinator import Running, make_folder
from tests.support.scenes.ledger_log import leaf

_OF_LEDGER = ("ledger_database", "ledger_checkpoint")
DATABASES = ("database", *_OF_LEDGER)
_FIRST_LEAVES = 3


class Scene:
    """Real custodians, and a coordinator that can be stopped, restored and started."""

    def __init__(self, committee: Committee, config: CoordinatorConfig, server: Postgres | None) -> None:
        self.committee = committee
        self.config = config
        self.postgres = server
        self.servers: dict[str, CustodianServer] = {}
        self.appended = 0

    async def start_custodians(self) -> None:
        for name, node in self.committee.open_all().items():
            self.servers[name] = CustodianServer(node)
            await self.servers[name].start()

    async def stop_custodians(self) -> None:
        for server in self.servers.values():
            await server.stop(0)
        self.servers.clear()
        self.committee.close()

    @asynccontextmanager
    async def coordinator(self, state: str = "current") -> AsyncIterator[Running]:
        """Start the coordinator, and wait until it is in this state."""
        running = await Running.again(self.config, self.committee)
        try:
            await eventually(lambda: running.server.confirmation.state == state)
            yield running
        finally:
            await running.stop()

    def dump(self) -> dict[str, str]:
        """A backup of all databases: for each one, where it is. The coordinator must not run."""
        out = {}
        for name in DATABASES:
            place = getattr(self.config, name)
            if self.postgres is not None and "://" in place:
                out[name] = out.get("ledger_database") or self.postgres.copy(place)
            else:
                out[name] = f"backup-{self.appended}-{name}.db"
                shutil.copy(self.config.path(place), self.config.path(out[name]))
        return out

    def restore(self, backup: dict[str, str]) -> None:
        file = self.config.directory / CONFIG_NAME
        text = file.read_text()
        for name, place in backup.items():
            text = text.replace(f'{name} = "{getattr(self.config, name)}"', f'{name} = "{place}"')
        file.write_text(text)
        self.config = load_config(self.config.directory)

    async def add(self, running: Running, count: int) -> None:
        """More leaves, until all custodians have copies of them."""
        numbers = range(self.appended, self.appended + count)
        sequencer = running.server.sequencer
        await asyncio.gather(*(sequencer.append(leaf(number), b"%d" % number) for number in numbers))
        self.appended += count
        files = [self.committee.directory(name) / FILE for name in self.committee.ids]

        def copied() -> bool:
            return all(last_copy(file) == sequencer.latest.checkpoint.size - 1 for file in files)

        await eventually(copied)

    def forget_copies(self) -> None:
        for name in self.committee.ids:
            with sqlite3.connect(self.committee.directory(name) / FILE) as connection:
                connection.execute("DELETE FROM leaves")

    def store_another_leaf(self, number: int) -> None:
        """What releases 0.1 and 0.2 left behind if one batch had two leaves with one request id."""
        engine = make_engine(self.config.ledger_database_url)
        with engine.begin() as connection:
            connection.execute(update(LedgerEntryRow).where(LedgerEntryRow.number == number).values(leaf=leaf(-1)))
        engine.dispose()
        with pytest.raises(RefusedError, match="does not match a checkpoint that it signed"):
            open_log(self.config, unconfirmed=True)

    async def release(self, running: Running) -> None:
        """A new job's owner gets shares from all custodians."""
        # A coordinator is current before it has reached the last custodian.
        links = running.server.fanout.links.values()
        await eventually(
            lambda: all(each.connected and each.circuit_state() is not CircuitState.OPEN for each in links)
        )
        manifest = self.committee.manifest("key-1")
        envelope = sign_manifest(manifest, self.committee.owner.identity)
        alice = running.caller("owner", "alice")
        await alice.jobs.Submit(pb.SubmitRequest(manifest=envelope))
        events = await alice.open(job_id(payload(manifest)))
        assert sum(event.answer.HasField("share") for event in events) == len(self.committee.ids), events


async def _found(folder: Path, server: Postgres | None) -> Committee:
    committee = found_committee(folder / "custodians")
    committee.leave_ledger_to_coordinator()
    places = dict.fromkeys(_OF_LEDGER, server.database()) if server else {}
    scene = Scene(committee, make_folder_with(folder / "coordinator", committee, places), server)
    await scene.start_custodians()
    try:
        async with scene.coordinator() as running:
            await found_ledger(running)
            await scene.add(running, _FIRST_LEAVES)
    finally:
        await scene.stop_custodians()
    return committee


@asynccontextmanager
async def founded_scene(folder: Path, server: Postgres | None = None) -> AsyncIterator[Scene]:
    """A copy of a cluster with ``key-1``, in which only the custodians run. Its ledger is in SQLite or ``server``."""
    saved = snapshot(_found, server)
    if not saved.is_built:
        saved.value = await _found(saved.folder, server)
    saved.copy_to(folder)
    scene = Scene(saved.value.at(folder / "custodians"), load_config(folder / "coordinator"), server)
    scene.appended = _FIRST_LEAVES
    if server:
        scene.restore(dict.fromkeys(_OF_LEDGER, server.copy(scene.config.ledger_database)))
    await scene.start_custodians()
    try:
        yield scene
    finally:
        await scene.stop_custodians()


def last_copy(file: Path) -> int:
    if not file.exists():
        return -1
    with closing(sqlite3.connect(file)) as connection:
        # The custodian's thread creates the file first, and then the table.
        if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'leaves'").fetchall():
            return -1
        return int(connection.execute("SELECT coalesce(max(number), -1) FROM leaves").fetchone()[0])


async def eventually(check: object) -> None:
    for _ in range(600):
        if check():  # type: ignore[operator]
            return
        await asyncio.sleep(0.05)
    pytest.fail("not within 30 s")


def make_folder_with(folder: Path, committee: Committee, changes: dict[str, str]) -> CoordinatorConfig:
    config = make_folder(folder, committee)
    if changes:
        from keyquorum_coordinator.ledger.setup import create_ledger

        file = folder / CONFIG_NAME
        text = file.read_text()
        for name, place in changes.items():
            text = text.replace(f'{name} = "{getattr(config, name)}"', f'{name} = "{place}"')
        file.write_text(text)
        config = load_config(folder)
        create_ledger(config, committee.log, now=int(committee.clock()))
    return config

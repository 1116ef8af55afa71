"""Erasures that are approved, interrupted or run beside a repair."""

import asyncio
import shutil
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from unittest.mock import AsyncMock

from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.ledger.changes import ChangeRecorder as CoordinatorChanges
from keyquorum_coordinator.ledger.restoring.successor_ledger import continue_log
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_core.ceremony.plan import OrderedBy, unsigned_plan
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.data_notice import REGISTER, DataNotice
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.ledger.reader import EntryReader
from keyquorum_custodian.transitions.retained_changes import RetainedChanges
from tests.support.bed.cluster import next_roster
from tests.support.ceremonies import Destroy, Make, Rebuild
from tests.support.scenes.changes import enter, owners_change, show
from tests.support.scenes.coordinator import Running

DOWN = UnavailableError(Reason.STORAGE, "the disk is full")


@asynccontextmanager
async def approving(scene):
    async def approve():
        while True:
            for name in scene.servers:
                scene.approve(name)
            await asyncio.sleep(0.1)

    task = asyncio.create_task(approve())
    try:
        yield
    finally:
        task.cancel()


async def follow(scene, plan):
    return [each async for each in scene.running.server.ceremonies.run(unsigned_plan(plan))]


async def settled(scene, change):
    """Custodians cosign a new log only some time after their admins have approved it."""
    for _ in range(30):
        with suppress(UnavailableError):
            return await scene.running.server.changes.settle(change)
    return False


async def resumed_until_cancelled(scene):
    """The error of the newest ceremony."""
    for _ in range(100):
        await scene.running.server.ceremonies.resume()
        if (newest := (await scene.ceremonies())[0]).step == "cancelled":
            return newest.error.message
        await asyncio.sleep(0.2)
    return ""


async def lose_a_notice(scene, monkeypatch, backup, erasure):
    """The coordinator returns to a backup from before an owner's notice, and continues the log without it."""
    committee, config, owner = scene.committee, scene.running.config, scene.committee.owner.identity
    await scene.running.stop()
    shutil.copytree(config.directory, backup)
    scene.running = await Running.again(config, committee)
    said = DataNotice("demo", "key-1", 1, "alice", 1000 * int(committee.clock()), REGISTER, ("ab" * 32,))
    value = Notice(owner="alice", identity=owner.public, notice=said)
    settle, old = EntryReader.settle, committee.roster
    # No custodian learns that it is decided. Each also settles by a timer, so this must last until the next roster.
    monkeypatch.setattr(EntryReader, "settle", lambda self: None if committee.roster is old else settle(self))
    await scene.running.server.changes.enter(owners_change(committee, owner, value, replaces=""))
    await scene.running.stop()
    shutil.rmtree(config.directory)
    shutil.copytree(backup, config.directory)
    jobs = Database(make_engine(config.database_url))
    made = continue_log(config, jobs, now=int(committee.clock()), anyway=True)
    jobs.close()
    scene.running = SimpleNamespace(config=load_config(config.directory), stop=AsyncMock())
    leaves = LedgerChanges.leaves
    monkeypatch.setattr(
        LedgerChanges, "leaves", lambda *asked: [each for each in leaves(*asked) if b'"epoch"' not in each]
    )
    monkeypatch.setattr(RetainedChanges, "_offers", lambda _: [])
    append = CoordinatorChanges.append

    async def erasure_first(self, content, **how):
        if name_of(content).digest == committee.roster.digest:  # after the new roster, the erasure would be void
            await append(self, erasure)
        await append(self, content, **how)

    monkeypatch.setattr(CoordinatorChanges, "append", erasure_first)
    await next_roster(scene, log_key=made.keys)


async def approved(scene, call):
    """Awaits the call, while the admins approve everything that they are asked."""
    task = asyncio.ensure_future(call)
    async with asyncio.timeout(40):
        while not task.done():
            scene.approve()
            await asyncio.wait([task], timeout=0.1)
    return task.result()


TARGET, GIVER, CORRUPT = "ch-1", "ch-2", ("jp-1", "no-1")


def prepare(five):
    """A repair of epoch 2, and all consents to its scheduled erasure. No operator signs either."""
    for _ in range(2):
        enter(five, Make.rotate(five, "key-1", present=five.ids[1:]).confirm().certificate)
    five.clock.now += 31 * 86400
    show(five)
    by_policy = {"ordered_by": OrderedBy.POLICY}
    return Rebuild(five, "key-1", 2, TARGET, **by_policy), Destroy(five, "key-1", 2, **by_policy).propose()


def erasing_steps(five, name, destroy, during, readers):
    """This custodian's steps. The erasure is decided while they wait for the computation ``during``."""

    async def work(function, *arguments):
        if function.__name__ == during:
            enter(five, merge(list(destroy.consents.values())), names=readers, cosigners=readers)
        return function(*arguments)

    return five.nodes[name].ceremonies.steps(work)

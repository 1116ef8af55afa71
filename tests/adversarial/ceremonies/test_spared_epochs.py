"""Promise: operators can destroy an epoch that custodians have kept because of a notice in a lost log."""

import asyncio
import shutil
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from keyquorum_coordinator.ceremonies.driver import Driver
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.ledger.changes import Changes as CoordinatorChanges
from keyquorum_core.ceremony.plan import OrderedBy, unsigned_plan
from keyquorum_core.ceremony.states import Kind
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.data_notice import REGISTER, DataNotice
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.ledger.reader import Reader
from keyquorum_custodian.transitions.kept import Kept
from tests.adversarial.promises.test_keys_as_stated import connect, fails, next_roster, older, scene
from tests.integration.coordinator.test_restored_coordinator import Database, continue_log, make_engine
from tests.support.scenes.changes import owners_change
from tests.support.scenes.coordinator import Running

__all__ = ["older", "scene"]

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
    settle, old = Reader.settle, committee.roster
    # No custodian learns that it is decided. Each also settles by a timer, so this must last until the next roster.
    monkeypatch.setattr(Reader, "settle", lambda self: None if committee.roster is old else settle(self))
    await scene.running.server.changes.enter(owners_change(committee, owner, value, replaces=""))
    await scene.running.stop()
    shutil.rmtree(config.directory)
    shutil.copytree(backup, config.directory)
    jobs = Database(make_engine(config.database_url))
    made = continue_log(config, jobs, now=int(committee.clock()), anyway=True)
    jobs.close()
    scene.running = SimpleNamespace(config=load_config(config.directory), stop=AsyncMock())
    leaves = Changes.leaves
    monkeypatch.setattr(Changes, "leaves", lambda *asked: [each for each in leaves(*asked) if b'"epoch"' not in each])
    monkeypatch.setattr(Kept, "_offers", lambda _: [])
    append = CoordinatorChanges.append

    async def erasure_first(self, content, **how):
        if name_of(content).digest == committee.roster.digest:  # after the new roster, the erasure would be void
            await append(self, erasure)
        await append(self, content, **how)

    monkeypatch.setattr(CoordinatorChanges, "append", erasure_first)
    await next_roster(scene, log_key=made.keys)


async def test_operators_destroy_an_epoch_whose_scheduled_erasure_was_not_carried_out(scene, monkeypatch, tmp_path):
    monkeypatch.setattr("keyquorum_custodian.ceremonies.destroy.check_order", Mock())  # the erasure is due at once
    await scene.run(await scene.plan(Kind.ROTATE))
    plan = await scene.plan(Kind.DESTROY, epoch=1, ordered_by=OrderedBy.POLICY)
    async with approving(scene):
        with monkeypatch.context() as patch:
            patch.setattr(Driver, "decide", decide := AsyncMock(side_effect=DOWN))
            await fails(Reason.STORAGE, follow(scene, plan))
            await lose_a_notice(scene, monkeypatch, tmp_path / "backup", erasure := decide.call_args.args[0])
            assert await settled(scene, erasure)
        assert "notice in a lost ledger" in await resumed_until_cancelled(scene)
        async with connect(scene) as client:
            assert (await client.key("key-1", 1)).state == "retired"
            with monkeypatch.context() as patch:
                patch.setattr(scene.running.server.ceremonies, "run", Mock(side_effect=DOWN))
                assert "is decided" not in (await fails(Reason.STORAGE, client.key_destroy("key-1", 1))).message
            await client.key_destroy("key-1", 1)
            assert (await client.key("key-1", 1)).state == "destroyed"

"""Tests every kind of ceremony with a real coordinator and real custodians, including those that a policy orders."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import select

from keyquorum_coordinator.admin.ceremonies.driver import CeremonyDriver
from keyquorum_coordinator.admin.ceremonies.maintenance import Tending
from keyquorum_coordinator.storage.database import OutboxRow
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.entries.types import NOTHING, Ceremony, parse_ledger_entry
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.manifest import sign_manifest
from keyquorum_core.ledger.tiles import EntryBundle, decode_bundle
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.ceremonies import order
from tests.support.keys.four_custodians import four_with_key
from tests.support.scenes.ceremony_scene import CeremonyScene, refusal
from tests.support.scenes.coordinator import Running

pytestmark = pytest.mark.slow

POLICY = KeyPolicy(rotate_after_seconds=3600, retain_seconds=600)
with_policy = pytest.mark.parametrize("scene", [POLICY], ids=["policy"], indirect=True)


class Clock:
    def __init__(self) -> None:
        self.offset = 0.0

    def __call__(self) -> float:
        return time.time() + self.offset


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
async def scene(request: pytest.FixtureRequest, tmp_path: Path, clock: Clock) -> AsyncIterator[CeremonyScene]:
    async with four_with_key(tmp_path, clock=clock, policy=getattr(request, "param", None)) as opened:
        yield opened


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keyquorum_coordinator.admin.ceremonies.driver._RETRIES", 0)
    monkeypatch.setattr("keyquorum_coordinator.admin.ceremonies.driver.APPROVAL_POLL", 0.05)

    async def never(self: Tending) -> None:
        """Do nothing: the tests trigger each round themselves."""

    monkeypatch.setattr(Tending, "forever", never)


async def until(done: Callable[[], Any]) -> None:
    for _ in range(400):
        if done():
            return
        await asyncio.sleep(0.05)
    raise AssertionError("it never came to that")


async def bring_back(scene: CeremonyScene, name: str) -> None:
    """Start a custodian, and wait until it knows what was committed meanwhile. Before that, it refuses its repair."""
    committed = max(node.changes.committed_size for node in scene.committee.nodes.values())
    await scene.up(name)
    await scene.probe(name)
    await scene.running.server.witnesses.decide()
    await until(lambda: scene.committee.nodes[name].changes.committed_size >= committed)


async def leaves(scene: CeremonyScene) -> list[Ceremony]:
    """What the ledger shows of ceremonies."""
    sequencer, database = scene.running.server.sequencer, scene.running.server.database
    for _ in range(1500):
        if not await database.read(lambda session: session.scalars(select(OutboxRow.number)).all()):
            break
        await asyncio.sleep(0.02)
    size = sequencer.latest.checkpoint.size
    entries = decode_bundle(await sequencer.tile(EntryBundle(0, size)), size) if size else ()
    return [leaf for leaf in map(parse_ledger_entry, entries) if isinstance(leaf, Ceremony)]


async def test_a_key_is_rotated_and_the_old_epoch_still_derives(scene: CeremonyScene) -> None:
    before = scene.root(1)
    events = await scene.run(await scene.plan(CeremonyKind.ROTATE))
    steps = ["propose", "share", "deliver", "confirm", "activate", "done"]
    assert list(dict.fromkeys(event.step for event in events)) == steps
    newest, oldest = await scene.epochs()
    assert (newest.epoch, newest.state, oldest.epoch, oldest.state) == (2, "active", 1, "retired")
    assert newest.created_at <= oldest.retired_at <= scene.committee.clock()
    assert scene.root(1) == before != scene.root(2)
    assert [each.epoch for each in (await scene.operator.keys.List(pb.ListKeysRequest())).keys] == [2]
    kinds = [(leaf.kind, leaf.epoch, leaf.reason) for leaf in await leaves(scene)]
    assert kinds == [("generate", 1, ""), ("rotate", 2, "")]


async def test_only_a_rotation_that_leaves_work_asks_for_maintenance_at_once(scene, monkeypatch):
    told = []
    monkeypatch.setattr(scene.running.server.ceremonies, "_on_end", told.append)
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    await scene.down("is-1")
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    assert told == [False, True]


async def test_a_ceremonys_leaf_enters_also_while_another_one_keeps_running(scene, monkeypatch):
    monkeypatch.setattr(type(scene.running.server.ceremonies), "running", 1)
    await scene.generate("key-2")
    assert [leaf.kind for leaf in await leaves(scene)] == ["generate", "generate"]


async def test_an_absent_custodian_is_stale_and_repaired_when_it_is_back(scene: CeremonyScene) -> None:
    await scene.down("is-1")
    events = await scene.run(await scene.plan(CeremonyKind.ROTATE))
    assert "is-1" in events[-1].note
    assert (await scene.epochs())[0].stale == ["is-1"]
    await scene.running.server.tending.look()
    assert (await scene.epochs())[0].stale == ["is-1"]
    await bring_back(scene, "is-1")
    await scene.running.server.tending.look()
    assert (await scene.epochs())[0].stale == []
    assert scene.root(2) == scene.root(2, "ch-1", "no-1")
    repair = next(each for each in await scene.ceremonies() if each.kind == "repair")
    assert (repair.kind, repair.step, [each.custodian for each in repair.receipts]) == ("repair", "done", ["is-1"])


async def test_a_custodian_that_missed_only_the_end_needs_no_repair(scene: CeremonyScene) -> None:
    with scene.wire.drop("Ceremonies/Activate", at="no-1"):
        events = await scene.run(await scene.plan(CeremonyKind.ROTATE))
        assert "no-1" in events[-1].note
    assert (await scene.epochs())[0].stale == ["no-1"]
    await scene.running.server.tending.look()
    assert (await scene.epochs())[0].stale == []
    assert scene.root(2)
    assert {each.kind for each in await scene.ceremonies()} == {"rotate", "generate"}


async def test_a_custodian_that_was_rebuilt_and_not_heard_is_stale_no_more_once_it_says_what_it_holds(
    scene: CeremonyScene,
) -> None:
    await scene.down("is-1")
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    await bring_back(scene, "is-1")
    tending = scene.running.server.tending

    def unheard(answer: Any) -> None:
        raise UnavailableError(Reason.UNAVAILABLE, "the network is down")

    with scene.wire.rewrite("Ceremonies/Restore", unheard):
        await tending.look()
    assert (await scene.epochs())[0].stale == ["is-1"]
    assert next((each.kind, each.step) for each in await scene.ceremonies()) == ("repair", "cancelled")
    await scene.running.server.fanout.probe_all()
    tending._pauses.clear()
    await tending.look()
    assert (await scene.epochs())[0].stale == []
    assert [each.kind for each in await scene.ceremonies()].count("repair") == 1
    assert scene.root(2)


async def test_too_many_absent_stop_a_rotation_which_leaves_the_epoch_as_it_was(scene: CeremonyScene) -> None:
    before = scene.root(1)
    await scene.down("is-1")
    await scene.down("no-1")
    error = await refusal(scene.run(await scene.plan(CeremonyKind.ROTATE)))
    assert (error.details["step"], error.details["custodian"]) == ("propose", "is-1,no-1")
    await scene.up("is-1")
    await scene.up("no-1")
    assert scene.root(1) == before
    stopped = next(each for each in await scene.ceremonies() if each.kind == "rotate")
    assert stopped.step == "cancelled"
    assert "is-1" in stopped.error.message
    assert (await leaves(scene))[-1].certificate_sha256 == NOTHING


@with_policy
async def test_the_policy_rotates_and_retires_without_anybody(scene: CeremonyScene, clock: Clock) -> None:
    await scene.running.server.tending.look()
    assert len(await scene.epochs()) == 1
    clock.offset += POLICY.rotate_after_seconds + 1
    await scene.running.server.tending.look()
    assert [each.state for each in await scene.epochs()] == ["active", "retired"]
    await scene.running.server.tending.look()
    assert len(await scene.epochs()) == 2
    clock.offset += POLICY.retain_seconds + 1
    await scene.running.server.tending.look()
    assert [each.state for each in await scene.epochs()] == ["active", "destroyed"]
    ended = next(each for each in await scene.ceremonies() if each.kind == "destroy")
    assert {each.custodian for each in ended.receipts} == set(scene.committee.ids)
    kinds = [leaf.kind for leaf in await leaves(scene)]
    assert kinds == ["generate", "rotate", "destroy"]


@with_policy
async def test_a_scheduled_ceremony_that_waits_for_an_admin_holds_up_no_other_work(
    scene: CeremonyScene, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A hostile custodian can say so for a week. Repairs and the return of restored custodians share this loop."""
    monkeypatch.setattr("keyquorum_coordinator.admin.ceremonies.maintenance._FIRST_PAUSE", 0.0)
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    monkeypatch.setattr(scene.committee.nodes["ch-1"].ceremonies.approvals, "automatic", lambda kind: kind != "rotate")
    clock.offset += POLICY.rotate_after_seconds + POLICY.retain_seconds
    for _ in range(2):
        await asyncio.wait_for(scene.running.server.tending.look(), 20)
    assert [each.state for each in await scene.epochs()] == ["active", "destroyed"]
    assert len(await scene.ceremonies()) == 4
    scene.approve()
    async with asyncio.timeout(30):
        while len(await scene.epochs()) < 3:  # noqa: ASYNC110 - the coordinator has no event for it
            await asyncio.sleep(0.1)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("has_room", [True, False])
async def test_a_custodian_that_does_not_approve_its_own_repair_holds_up_no_other_repair(
    scene: CeremonyScene, monkeypatch: pytest.MonkeyPatch, has_room: bool
) -> None:
    """A hostile one can claim at any time that it has lost an epoch."""
    monkeypatch.setattr("keyquorum_coordinator.admin.ceremonies.maintenance._FIRST_PAUSE", 0.0)
    if not has_room:
        monkeypatch.setattr("keyquorum_coordinator.admin.ceremonies.maintenance._MAX_WAITING", 1)
    await scene.generate("key-2")
    for key_id, name in (("key-1", "is-1"), ("key-2", "no-1")):
        await scene.down(name)
        await scene.run(await scene.plan(CeremonyKind.ROTATE, key_id))
        await bring_back(scene, name)
        approvals = scene.committee.nodes["is-1"].ceremonies.approvals
        monkeypatch.setattr(approvals, "automatic", lambda kind: kind != "repair")
        await asyncio.wait_for(scene.running.server.tending.look(), 20)
    assert (await scene.epochs("key-2"))[0].stale == ([] if has_room else ["no-1"])
    assert scene.running.server.ceremonies.running == 1


async def test_a_restarted_coordinator_starts_no_second_repair(
    scene: CeremonyScene, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def look() -> None:
        server = scene.running.server
        await until(lambda: all(link.connected for link in server.fanout.links.values()))
        await server.ceremonies.resume()
        await server.tending.look()

    await scene.down("is-1")
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    await bring_back(scene, "is-1")
    monkeypatch.setattr(scene.committee.nodes["is-1"].ceremonies.approvals, "automatic", lambda _: False)
    await look()
    await scene.running.stop()
    scene.running = await Running.again(scene.running.config, scene.committee, clock=scene.committee.clock)
    await look()
    ceremonies = scene.running.server.ceremonies
    assert ceremonies.running == 1
    scene.approve("is-1")
    await until(lambda: not ceremonies.running)
    assert [each.step for each in await ceremonies.records() if each.kind == CeremonyKind.REPAIR] == ["done"]


@with_policy
async def test_a_retired_epoch_stays_while_a_job_runs_on_it(scene: CeremonyScene, clock: Clock) -> None:
    manifest = scene.committee.manifest("key-1", not_after=int(clock()) + 10**6)
    alice = scene.running.caller("owner", "alice")
    job = await alice.jobs.Submit(pb.SubmitRequest(manifest=sign_manifest(manifest, scene.committee.owner.identity)))
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    clock.offset += POLICY.retain_seconds + 1
    await scene.running.server.tending.look()
    assert [each.state for each in await scene.epochs()] == ["active", "retired"]
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=job.job_id, why="done with it"))
    await scene.running.server.tending.look()
    assert [each.state for each in await scene.epochs()] == ["active", "destroyed"]


async def test_destruction_waits_for_every_operator_and_says_for_whom(scene: CeremonyScene) -> None:
    plan = await scene.plan(CeremonyKind.DESTROY)
    running = asyncio.ensure_future(scene.run(plan))
    nodes = scene.committee.nodes.values()
    await until(lambda: all(node.ceremonies.approvals.pending() for node in nodes))
    await asyncio.sleep(0.1)
    (waiting,) = [each for each in await scene.ceremonies() if each.kind == "destroy"]
    assert (waiting.step, set(waiting.waiting)) == ("propose", set(scene.committee.ids))
    scene.approve("ch-1", "is-1")
    await asyncio.sleep(0.3)
    assert [each.waiting for each in await scene.ceremonies() if each.kind == "destroy"] == [["no-1", "se-1"]]
    assert scene.root(1)
    scene.approve("no-1", "se-1")
    events = await running
    assert events[-1].step == "done"
    assert any(set(event.waiting) == set(scene.committee.ids) for event in events)
    assert [each.state for each in await scene.epochs()] == ["destroyed"]
    error = await refusal(scene.run(await scene.plan(CeremonyKind.ROTATE)))
    assert error.reason is Reason.KEY_STATE


async def test_a_rejection_ends_the_waiting_of_all(scene: CeremonyScene) -> None:
    running = asyncio.ensure_future(scene.run(await scene.plan(CeremonyKind.DESTROY)))
    nodes = scene.committee.nodes
    await until(lambda: all(node.ceremonies.approvals.pending() for node in nodes.values()))
    (row,) = nodes["no-1"].ceremonies.approvals.pending()
    nodes["no-1"].ceremonies.approvals.decide(row.request_id, row.subject, approve=False)
    error = await refusal(running)
    assert error.reason is Reason.APPROVAL
    assert "no-1" in error.details["custodian"]
    assert not any(node.ceremonies.approvals.pending() for node in nodes.values())
    assert scene.root(1)


async def test_an_operator_cancels_what_waits(scene: CeremonyScene) -> None:
    plan = await scene.plan(CeremonyKind.DESTROY)
    running = asyncio.ensure_future(scene.run(plan))
    await until(lambda: all(node.ceremonies.approvals.pending() for node in scene.committee.nodes.values()))
    cancelled = await scene.operator.keys.CancelCeremony(
        pb.CancelCeremonyRequest(ceremony_id=plan.ceremony_id, why="not this one")
    )
    assert cancelled.step == "cancelled"
    assert "not this one" in cancelled.error.message
    await refusal(running)
    assert not any(node.ceremonies.approvals.pending() for node in scene.committee.nodes.values())
    done = next(each for each in await scene.ceremonies() if each.kind == "generate")
    error = await refusal(scene.operator.keys.CancelCeremony(pb.CancelCeremonyRequest(ceremony_id=done.ceremony_id)))
    assert error.reason is Reason.STATE
    assert scene.root(1)


@with_policy
async def test_another_coordinator_learns_of_keys_and_goes_on_with_them(scene: CeremonyScene) -> None:
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    await scene.another_coordinator()
    await scene.running.server.fanout.probe_all()
    await scene.running.server.tending.look()
    assert [(each.epoch, each.state) for each in await scene.epochs()] == [(2, "active"), (1, "retired")]
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    assert scene.root(3)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("step", ["share", "deliver", "confirm", "activate"])
async def test_another_coordinator_finishes_what_the_first_began(
    scene: CeremonyScene, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """The first coordinator and its disk are lost in the middle of a step.

    One custodian is absent from the ceremony.
    """
    await scene.down("is-1")
    plan = await scene.plan(CeremonyKind.ROTATE)
    ask = CeremonyDriver.ask

    async def lost(self: CeremonyDriver, at: Any, names: Any, call: Any, **options: Any) -> Any:
        asked = await ask(self, at, names, call, **options)
        if at == step:
            raise UnavailableError(Reason.STORAGE, "the coordinator's disk is gone")
        return asked

    async def silent(self: CeremonyDriver, error: Any) -> None:
        return None

    with monkeypatch.context() as patch:
        patch.setattr(CeremonyDriver, "ask", lost)
        patch.setattr(CeremonyDriver, "cancel", silent)
        await refusal(scene.run(plan))
    await bring_back(scene, "is-1")
    await scene.another_coordinator()
    request = pb.RunCeremonyRequest(plan=order(scene.committee, plan))
    events = [event async for event in scene.operator.keys.RunCeremony(request)]
    assert events[-1].step == "done"
    assert scene.root(2, "ch-1", "no-1")
    assert (await scene.epochs())[0].stale == ["is-1"]

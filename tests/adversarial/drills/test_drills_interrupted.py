"""Tests failing and interrupted drills: a drill that rehearsed nothing never passes, and none leaves a fault behind."""

from __future__ import annotations

import asyncio
import dataclasses
import secrets
import time
from typing import Any

import pytest

from keyquorum_coordinator.admin.ceremonies.manager import CeremonyManager
from keyquorum_coordinator.admin.drills import ceremonial, defences, engine, store
from keyquorum_coordinator.admin.drills.engine import DrillEngine
from keyquorum_coordinator.admin.drills.rehearsal import Order, Rehearsal
from keyquorum_coordinator.admin.revocations import RevocationsInForce
from keyquorum_core.drill_report import KINDS, DrillOutcome, DrillReport
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_custodian.decide.records import cannot_give
from keyquorum_custodian.drills.faults import faults_of
from keyquorum_custodian.release.appraisals import Appraisals
from keyquorum_protos.v1 import drills_pb2 as pb
from tests.support.keys.drills import scene
from tests.support.scenes.drilling import CANARY, DrillScene, drill_documents

__all__ = ["scene"]
pytestmark = pytest.mark.slow


async def nothing(*arguments: Any, **options: Any) -> Any:
    return None


async def no_gone(drill: Rehearsal) -> list[int]:
    return []


async def no_fault(drill: Rehearsal, custodian: str, fault: str, **options: Any) -> pb.FaultState:
    """A hook that says yes and does nothing."""
    drill._faulted.append(custodian)
    drill.mark()
    return pb.FaultState(key_id=drill.key_id, fault=fault)


async def as_the_owner(forger: object) -> list[defences.Forgery]:
    """Return a request that is not forged at all, so the custodians answer as if they had accepted a forgery."""
    return [defences.Forgery("nothing forged", b"", b"", Reason.ROOT_NOT_PINNED)]


def expired(*arguments: Any) -> Any:
    raise RefusedError(Reason.EXPIRED, "the reference values have expired")


SABOTAGE: dict[str, tuple[object, str, object]] = {
    "rotation": (Rehearsal, "destroy_older", no_gone),
    "custodian-loss": (Rehearsal, "inject", no_fault),
    "slow-custodian": (Rehearsal, "inject", no_fault),
    "lying-custodian": (Rehearsal, "inject", no_fault),
    "repair": (Rehearsal, "inject", no_fault),
    "restore": (Rehearsal, "inject", no_fault),
    "revocation": (RevocationsInForce, "accept", nothing),
    "forged-evidence": (defences._Forger, "forgeries", as_the_owner),
    "split-view": (Rehearsal, "inject", no_fault),
    "coordinator-loss": (CeremonyManager, "resume", nothing),
}


async def test_each_kind_fails_where_what_it_asserts_does_not_happen(
    scene: DrillScene, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert set(SABOTAGE) == set(KINDS)
    monkeypatch.setattr(ceremonial, "_NOTICED_SECONDS", 0.5)
    monkeypatch.setattr(defences, "_HEARD_SECONDS", 0.5)
    monkeypatch.setattr(ceremonial, "_TOLD_SECONDS", 0.5)
    documents = drill_documents(scene.committee, scene.keys)
    for kind, (owner, name, instead) in SABOTAGE.items():
        with monkeypatch.context() as patched:
            patched.setattr(owner, name, instead)
            report = await scene.drill(kind, documents=documents if kind == "revocation" else (b"", b""))
        (part,) = report.parts
        assert (kind, report.outcome, part.outcome) == (kind, DrillOutcome.FAILED, DrillOutcome.FAILED), report
        assert part.cause
    # Custodians that refuse all evidence prove nothing about this forgery.
    with monkeypatch.context() as patched:
        patched.setattr(Appraisals, "appraise", expired)
        report = await scene.drill("forged-evidence")
    assert report.outcome is DrillOutcome.FAILED
    wrong = [each for each in report.parts[0].checks if not each.passed]
    assert ["EXPIRED at recipient" in each.actual for each in wrong] == [True] * 4
    # A custodian that is down for good: nothing can be rehearsed, and nothing passes.
    await scene.down("no-1")
    report = await scene.drill("forged-evidence")
    assert report.outcome is DrillOutcome.FAILED
    assert "before" in report.parts[0].cause


async def test_a_cancelled_drill_is_undone_and_reported(scene: DrillScene) -> None:
    order = Order(secrets.token_hex(16), "split-view", CANARY)
    events = scene.drills.run(order)
    async for event in events:
        if event.moment.step == "inject":
            break
    assert any(node.canary.any for node in scene.committee.nodes.values())
    assert await scene.drills.cancel(order.drill_id)
    await events.aclose()
    assert not any(node.canary.any for node in scene.committee.nodes.values())
    report = DrillReport.verify(await scene.drills.report(order.drill_id), scene.keys.identity.public)
    assert report.outcome is DrillOutcome.INTERRUPTED
    assert not report.passed
    assert (await scene.drill("restore")).passed


async def test_a_late_cancel_waits_until_the_drill_is_undone(scene, monkeypatch):
    finish, cancels = scene.drills._finish, []

    async def finish_with_cancel(*given, **named):
        cancels.append(asyncio.create_task(scene.drills.cancel("")))
        await finish(*given, **named)

    monkeypatch.setattr(scene.drills, "_finish", finish_with_cancel)
    assert (await scene.drill("split-view")).passed
    assert await cancels[0]
    assert not any(node.canary.any for node in scene.committee.nodes.values())


async def test_a_restore_is_rehearsed_where_there_are_backups_and_fails_where_nobody_has_any(
    scene: DrillScene, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Custodians whose hardware modules hold the seeds, and do not give them away."""

    def cannot(*arguments: object, **named: object) -> None:
        raise cannot_give()

    names = list(scene.committee.ids)
    for name in names[1:]:
        monkeypatch.setattr(faults_of(scene.committee.nodes[name]), "_lose_and_restore", cannot)
    report = await scene.drill("restore")
    assert report.passed
    assert report.parts[0].custodians == (names[0],)
    monkeypatch.setattr(faults_of(scene.committee.nodes[names[0]]), "_lose_and_restore", cannot)
    report = await scene.drill("restore")
    assert (report.outcome, report.parts[0].reason) == (DrillOutcome.FAILED, Reason.UNSUPPORTED)
    assert report.parts[0].custodians == ()


async def test_only_a_dead_coordinator_s_drill_is_undone_by_another(
    scene: DrillScene, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two coordinators over one database: one runs drills, the other comes up meanwhile, and looks."""
    monkeypatch.setattr(engine, "_BEAT", 0.05)
    circumstances, server = scene.drills._with, scene.running.server
    other = DrillEngine(circumstances)
    ceremonies = CeremonyManager(server.database, server.fanout, changes=server.changes, spared=server._drilled)
    for kind in ("slow-custodian", "coordinator-loss"):
        async for event in scene.drills.run(Order(secrets.token_hex(16), kind, CANARY)):
            assert await other.resume() == 0
            if event.moment.step == "inject":  # nor does it resume the drill's unfinished ceremony
                assert await ceremonies.resume() == 0
        assert DrillReport.verify(event.report, scene.keys.identity.public).passed
    # If the first one stalls too long by the other's clock, the drill is undone, and both know that.
    drill_id = secrets.token_hex(16)
    events = scene.drills.run(Order(drill_id, "split-view", CANARY))
    async for event in events:
        if event.moment.step == "inject":
            break
    late = DrillEngine(dataclasses.replace(circumstances, clock=lambda: time.time() + 10 * store.LEASE_SECONDS))
    assert await late.resume() == 1
    with pytest.raises(KeyquorumError) as caught:
        async for _ in events:
            pass
    assert caught.value.reason is Reason.STATE
    assert "has undone this drill" in caught.value.message
    assert not any(node.canary.any for node in scene.committee.nodes.values())
    report = DrillReport.verify(await scene.drills.report(drill_id), scene.keys.identity.public)
    assert report.outcome is DrillOutcome.INTERRUPTED
    assert await other.resume() == await late.resume() == 0
    assert (await scene.drill("restore")).passed


async def test_a_coordinator_does_not_undo_the_drill_that_it_is_starting(scene, monkeypatch):
    database, looks = scene.running.server.database, []
    write, starter = database.write, asyncio.current_task()

    async def look_after_the_commit(work):
        found = await write(work)
        if asyncio.current_task() is starter and not looks:
            looks.append(asyncio.create_task(scene.drills.resume()))
            await asyncio.wait(looks, timeout=1)
        return found

    monkeypatch.setattr(database, "write", look_after_the_commit)
    events = [each async for each in scene.drills.run(Order(secrets.token_hex(16), "restore", CANARY))]
    assert await looks[0] == 0
    assert DrillReport.verify(events[-1].report, scene.keys.identity.public).passed

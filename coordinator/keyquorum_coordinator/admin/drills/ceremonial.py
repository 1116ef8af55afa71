"""Drills with the canary's seeds: a rotation, a loss and repair, a restore, and a rotation by two coordinators."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing
from functools import partial

from keyquorum_coordinator.admin.drills.probing import CanaryProbe
from keyquorum_coordinator.admin.drills.rehearsal import Rehearsal
from keyquorum_core.ceremony.plan import CeremonyPlan, unsigned_plan
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyStep
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.ledger.log_keys import open_checkpoint
from keyquorum_protos.v1 import drills_pb2 as pb

_TOLD_SECONDS = 20.0
_NOTICED_SECONDS = 60.0
_REPAIRED_SECONDS = 60.0
_BETWEEN_PROBES = 0.1


async def rotation(drill: Rehearsal) -> None:
    """Rotate the canary key while it is being released.

    *detect*: from the start until every custodian reports that the new epoch is active. *recover*: until the new epoch
    serves."""
    old = drill.epoch
    found: list[CanaryProbe] = []
    refused: list[KeyquorumError] = []
    drill.mark()
    with _asking(drill, old, found, refused):
        new = await drill.rotate()
        states = await drill.described(lambda held: set(held.values()) == {"active"}, _TOLD_SECONDS, new)
    if set(states.values()) == {"active"}:
        drill.detected(f"every custodian has epoch {new}")
    drill.check(
        "every custodian has the new epoch",
        set(states.values()) == {"active"},
        expected=f"epoch {new} active at {', '.join(drill.ids)}",
        actual=", ".join(f"{name} {state or 'without it'}" for name, state in sorted(states.items())),
    )
    wrong = [each for each in found if not drill.right(each)]
    drill.check(
        "releases continued during the rotation, with the same key",
        bool(found) and not wrong and not refused,
        expected="the same key from every release",
        actual=f"{len(found) - len(wrong)} of {len(found) + len(refused)} releases"
        + (f"; {refused[0].reason}" if refused else ""),
    )
    drill.epoch = new
    fresh = await drill.probe()
    if fresh.key is not None:
        drill.recovered(f"epoch {new} serves")
    before = await drill.probe(old)
    drill.check(
        "both epochs serve, each with its own key",
        drill.right(before) and drill.right(fresh) and not drill.keys[new].same(drill.keys.get(old)),
        expected="the same key as before from the old epoch, and a different one from the new epoch",
        actual=f"old: {before.words()}; new: {fresh.words()}",
    )
    await _retire(drill, old)


async def _retire(drill: Rehearsal, old: int) -> None:
    gone = await drill.destroy_older()
    states = await drill.described(lambda held: not {"active", "retired"} & set(held.values()), _TOLD_SECONDS, old)
    after = await drill.probe(old)
    drill.check(
        "the old epoch is destroyed at every custodian, and no longer serves",
        old in gone and not {"active", "retired"} & set(states.values()) and after.key is None and not after.served,
        expected="no seeds, and a refusal from every custodian",
        actual=f"destroyed epochs: {', '.join(map(str, gone)) or 'none'}; {after.words()}",
    )


@contextlib.contextmanager
def _asking(drill: Rehearsal, epoch: int, found: list[CanaryProbe], refused: list[KeyquorumError]) -> Iterator[None]:
    """Ask for the key of ``epoch`` repeatedly until the block ends."""

    async def ask() -> None:
        while True:
            try:
                found.append(await drill.probe(epoch))
            except KeyquorumError as error:
                refused.append(error)
            await asyncio.sleep(_BETWEEN_PROBES)

    task = asyncio.create_task(ask())
    try:
        yield
    finally:
        task.cancel()


async def repair(drill: Rehearsal) -> None:
    """Let a custodian lose its seeds, and wait for the repair.

    *detect*: from the loss until the coordinator has noticed it by itself. *recover*: until the custodian serves
    again."""
    victim = drill.someone()
    held = len(drill.quorum.indices_of(victim))
    before = await _repairs(drill)
    state = await drill.inject(victim, "lost")
    drill.check("the custodian lost all its seeds", state.seeds == held, expected=held, actual=state.seeds)
    found = await drill.probe()
    drill.check(
        "the other custodians serve without it, and it does not serve",
        drill.right(found) and victim not in found.served,
        expected=f"the same key, without a share from {victim}",
        actual=found.words(),
    )
    noticed = await _wait(_NOTICED_SECONDS, partial(_is_noticed, drill, victim, before))
    if noticed:
        drill.detected("the coordinator marked it as stale, so it will be repaired", victim)
    drill.require("the coordinator notices the loss", noticed, expected=f"{victim} stale", actual="not noticed")
    whole = await _wait(_REPAIRED_SECONDS, partial(_is_whole, drill, victim))
    states = await drill.described(lambda each: each.get(victim) == "active", _TOLD_SECONDS)
    drill.check(
        "its co-holders restore its seeds",
        whole and states.get(victim) == "active",
        expected=f"epoch {drill.epoch} active at {victim}",
        actual=f"{states.get(victim) or 'no seeds'}{'' if whole else ', still stale'}",
    )
    back = await drill.probe()
    if victim in back.served and not back.blamed:
        drill.recovered("it serves again", victim)
    drill.check(
        "the restored seeds are right",
        victim in back.served and not back.blamed and drill.right(back),
        expected=f"a share of {victim} that agrees with the others'",
        actual=back.words(),
    )


async def _repairs(drill: Rehearsal) -> set[str]:
    records = await drill.tools.ceremonies.records(drill.key_id)
    return {each.ceremony_id for each in records if each.kind == CeremonyKind.REPAIR}


async def _is_noticed(drill: Rehearsal, victim: str, before: set[str]) -> bool:
    """Whether the coordinator has marked the custodian as stale, or is already repairing it."""
    return victim in (await drill.newest()).stale or bool(await _repairs(drill) - before)


async def _is_whole(drill: Rehearsal, victim: str) -> bool:
    return victim not in (await drill.newest()).stale


async def _wait(seconds: float, wanted: Callable[[], Awaitable[bool]]) -> bool:
    deadline = asyncio.get_running_loop().time() + seconds
    while not await wanted():
        if asyncio.get_running_loop().time() > deadline:
            return False
        await asyncio.sleep(0.2)
    return True


async def restore(drill: Rehearsal) -> None:
    """Erase a custodian's seeds and restore them from a backup.

    *detect*: until the custodian reports that it erased its seeds, restored them, and checked them with the epoch's
    certificate. *recover*: until a share from these seeds agrees with the others."""
    victim, state, began = await _restored(drill)
    held = len(drill.quorum.indices_of(victim))
    took = drill.now_ms - began
    drill.mark(began)
    if state.seeds:
        drill.detected(f"{state.seeds} seeds were erased, restored and verified in {took} ms", victim)
    drill.check("all its seeds were restored", state.seeds == held, expected=held, actual=state.seeds)
    found = await drill.probe()
    if victim in found.served and not found.blamed:
        drill.recovered("it serves from the restored seeds", victim)
    drill.check(
        "the restored seeds are right",
        victim in found.served and not found.blamed and drill.right(found),
        expected=f"a share of {victim} that agrees with the others'",
        actual=found.words(),
    )


async def _restored(drill: Rehearsal) -> tuple[str, pb.FaultState, int]:
    """Restore the first custodian that supports it. Returns its name, its answer, and when it was asked. Raises its
    refusal."""
    *_, last = names = drill.candidates()
    for name in names:
        began = drill.now_ms
        try:
            return name, await drill.inject(name, "restored"), began
        except UnavailableError as error:
            if error.reason is not Reason.UNSUPPORTED or name == last:
                raise
            drill.say("note", "a hardware module holds its seeds, so it has no backup; trying another custodian", name)
    raise AssertionError("the last custodian returns or raises")


async def coordinator_loss(drill: Rehearsal) -> None:
    """Drop a rotation's driver in the middle of a step, and let the start of a coordinator continue it.

    The new driver only has the database, and uses its own connections. All this runs in one process, which does not
    stop. *detect*: until the ceremony is found where it stopped. *recover*: until it is finished and the new epoch
    serves."""
    drill.say("note", "in this process, the ceremony's driver is dropped, and a second one continues from the database")
    old = drill.epoch
    plan = await drill.plan(CeremonyKind.ROTATE, old + 1)
    await _begin_and_die(drill, plan)
    drill.say("inject", f"the ceremony's driver was dropped at {CeremonyStep.DELIVER}")
    drill.mark()
    record = await _record(drill, plan)
    if record not in ("", CeremonyStep.DONE, CeremonyStep.CANCELLED):
        drill.detected(f"the rotation is stored at {record}, and has no driver")
    drill.require(
        "the rotation stays at the step where it stopped",
        record not in ("", CeremonyStep.DONE, CeremonyStep.CANCELLED) and (await drill.newest()).epoch == old,
        expected=f"an unfinished rotation, and epoch {old} in use",
        actual=record or "no record of the rotation",
    )
    found = await drill.probe()
    drill.check(
        "the previous epoch serves in the meantime",
        drill.right(found) and set(found.served) == set(drill.ids),
        expected="the same key from every custodian",
        actual=found.words(),
    )
    fanout, ceremonies = drill.tools.another()
    async with fanout:
        with contextlib.suppress(TimeoutError):
            await fanout.ready()
        try:
            count = await ceremonies.resume(drill.key_id)
            drill.check("a coordinator resumes the rotation when it starts", count == 1, expected=1, actual=count)
            await drill.follow(plan, ceremonies)
        finally:
            await ceremonies.close()
    ended = await _record(drill, plan)
    drill.require(
        "the second driver finishes the rotation", ended == CeremonyStep.DONE, expected=CeremonyStep.DONE, actual=ended
    )
    drill.epoch = old + 1
    fresh = await drill.until(lambda each: set(each.served) == set(drill.ids))
    if fresh.key is not None:
        drill.recovered(f"epoch {old + 1} serves")
    drill.check(
        "the new epoch serves at every custodian",
        drill.right(fresh) and set(fresh.served) == set(drill.ids) and not fresh.blamed,
        expected="the same key from every custodian",
        actual=fresh.words(),
    )
    await _ledger_is_sound(drill)
    await drill.destroy_older()


async def _begin_and_die(drill: Rehearsal, plan: CeremonyPlan) -> None:
    """Drive the ceremony until the first custodian has delivered, then drop the driver. As after a kill, custodians are
    not told, and nothing is cancelled."""
    fanout, ceremonies = drill.tools.another()
    async with fanout:
        with contextlib.suppress(TimeoutError):
            await fanout.ready()
        async with aclosing(ceremonies.run(unsigned_plan(plan))) as steps:
            async for progress in steps:
                if progress.step == CeremonyStep.DELIVER and progress.custodian:
                    break
        await ceremonies.close()


async def _record(drill: Rehearsal, plan: CeremonyPlan) -> str:
    records = await drill.tools.ceremonies.records(drill.key_id)
    return next((each.step for each in records if each.ceremony_id == plan.ceremony_id), "")


async def _ledger_is_sound(drill: Rehearsal) -> None:
    """Check that the ledger has everything that any custodian has seen, and is signed with the roster's log key."""
    tools = drill.tools
    seen = {name: link.ledger_size for name, link in tools.fanout.links.items()}
    published = await tools.sequencer.reach(max(seen.values()))
    size, problem = published.checkpoint.size, ""
    try:
        log = tools.fanout.roster.log_key
        if log is None:
            problem = "the roster has no log key"
        else:
            open_checkpoint(published.encode(), log)
    except KeyquorumError as error:
        problem = f"{error.reason}: {error.message}"
    drill.check(
        "the ledger lost nothing: its checkpoint is signed, and no custodian has seen more entries",
        not problem and size >= max(seen.values()),
        expected=f"at least {max(seen.values())} entries",
        actual=problem or f"{size} entries",
    )

"""Asks the custodians which of the operators' changes are in force. The board cannot prove that."""

from __future__ import annotations

import asyncio
import atexit
import os
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

from keyquorum.admin.documents.bulletins import KINDS
from keyquorum.cluster.change_outcomes import RequiredOutcome, absence_outcome, newest_outcome, not_known
from keyquorum.cluster.changes import ClusterChanges
from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.profile import Profile, load_profile
from keyquorum_core.changes.agreement import HELD_BACK, Confirmation, LedgerStatements
from keyquorum_core.changes.topics import ROSTER, Topic
from keyquorum_core.encoding.strict_json import compact
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.joining.documents import COORDINATORS_POLICY, CUSTODIANS_POLICY, MEMBERS, Document
from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE
from keyquorum_core.operators.roster import Roster

SLOTS: Final = {
    **{kind: Topic(kind) for kind in (*KINDS, MEMBERS) if kind != "policy"},
    CUSTODIANS_POLICY: Topic("policy"),
    COORDINATORS_POLICY: Topic("policy", "coordinator"),
}
"""The topic of each slot of the operators' changes."""
_TOPICS: Final = tuple(SLOTS.values())
_COPY_SECONDS: Final = 5
"""How long custodians may take to copy the keys of a decided list's new owners from the board."""
_PAUSE_SECONDS: Final = 0.25
_idle_loops: Final[dict[int, list[asyncio.AbstractEventLoop]]] = defaultdict(list)  # by process


def newest_changes(profile: Path, reported: Iterable[str] = ()) -> dict[str, Document] | None:
    """The ledger's newest change of each slot, as a quorum states it. None if no quorum does.

    It warns of undecided changes, except those with a ``reported`` digest."""

    async def read(changes: ClusterChanges) -> dict[str, Document]:
        changes.mark_reported(reported)
        reading = await changes.ask(_TOPICS, contents=True)
        stated = [reading.statements.newest(topic) for topic in _TOPICS]
        # Anyone who enters a change can pad its envelope beyond the size of a board's document.
        found = [Document.peek(compact(reading.content(each), MAX_BULLETIN_ENVELOPE)) for each in stated if each.digest]
        return {each.slot: each for each in found}

    try:
        return _ask(profile, read)
    except KeyquorumError:
        return None


class StatedRoster(NamedTuple):
    version: int
    digest: str


def newest_roster(profile: Path, successor: Roster) -> StatedRoster | None:
    """The ledger's newest roster, as a quorum states it. The profile follows the roster that they use.

    None if no quorum answers, or if ``successor`` is for another cluster than the profile."""

    async def read(connection: ClientConnection, pinned: Profile) -> StatedRoster | None:
        if pinned.roster.cluster_id != successor.cluster_id:
            return None
        stated = (await ClusterChanges(connection, pinned).ask([ROSTER], warns=False)).statements.newest(ROSTER)
        return StatedRoster(int(stated.value), stated.digest) if stated.value.isdecimal() else None

    try:
        return as_operator(profile, read)
    except KeyquorumError:
        return None


def outcomes(
    profile: Path, digests: Iterable[str], seconds: float, *, restarts: bool = False, absent: Iterable[str] = ()
) -> dict[str, Confirmation]:
    """What became of these changes and rosters. While custodians answer, waits up to ``seconds`` until each is decided.

    With ``restarts`` it also waits while no one answers: coordinator and custodians restart for a new roster.
    For each slot in ``absent``, the result also has the outcome of the fact that it has no change."""
    digests, absent, end = tuple(digests), tuple(absent), time.monotonic() + seconds

    async def read(changes: ClusterChanges) -> dict[str, Confirmation]:
        copied_by = end
        while True:
            statements = (await changes.ask((*_TOPICS, ROSTER), digests, warns=False)).statements
            found = {each: newest_outcome(statements, each) for each in digests}
            found |= {slot: absence_outcome(statements, SLOTS[slot]) for slot in absent}
            if all(map(RequiredOutcome.DECISION.is_met_by, found.values())):
                copied_by = min(copied_by, time.monotonic() + _COPY_SECONDS)
                if time.monotonic() >= copied_by or not _holds_members_back(statements, found):
                    return found
            if not (statements.valid or restarts) or time.monotonic() >= end:
                return found
            await asyncio.sleep(_PAUSE_SECONDS)

    while True:
        try:
            return _ask(profile, read)
        except KeyquorumError as error:
            if not restarts or time.monotonic() >= end:
                return {each: not_known("no answer", error.message) for each in (*digests, *absent)}
        time.sleep(_PAUSE_SECONDS)


def _holds_members_back(statements: LedgerStatements, found: dict[str, Confirmation]) -> bool:
    newest = {each.topic(SLOTS[MEMBERS].tag).newest for each in statements.valid.values()}
    return any(HELD_BACK in found[digest].missing.values() for digest in newest & found.keys())


def _ask[T](path: Path, question: Callable[[ClusterChanges], Awaitable[T]]) -> T:
    return as_operator(path, lambda connection, profile: question(ClusterChanges(connection, profile)))


def as_operator[T](path: Path, work: Callable[[ClientConnection, Profile], Awaitable[T]]) -> T:
    """Runs in a thread of its own, because the caller's thread may have an event loop."""

    async def run() -> T:
        profile = load_profile(path)
        # An inbox must also work while only the board is open, so it does not wait for the coordinator.
        connection = ClientConnection(profile, profile.principal("operator").tls, patience=0)
        try:
            return await work(connection, profile)
        finally:
            await connection.close()

    return run_in_thread(run())


def run_in_thread[T](work: Coroutine[None, None, T]) -> T:
    """Blocks until ``work`` has ended on the event loop of another thread."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(_run, work).result()


def _run[T](work: Coroutine[None, None, T]) -> T:
    """Like ``asyncio.run``, but the loop stays open for the next call. gRPC prints an error if a late event comes for
    a closed loop while another one runs."""
    idle = _idle_loops[os.getpid()]
    try:
        loop = idle.pop()
    except IndexError:
        loop = asyncio.new_event_loop()
    try:
        return loop.run_until_complete(work)
    finally:
        idle.append(loop)


@atexit.register
def _close_loops() -> None:
    for loop in _idle_loops[os.getpid()]:
        loop.close()

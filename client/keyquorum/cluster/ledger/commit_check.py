"""Checks that a verified log has no other history: a commit quorum must have cosigned this one.

A quorum's cosignatures show that a log is current. A commit quorum
(:meth:`~keyquorum_core.ledger.log_trust.LogTrust.decides`) is larger than a quorum, and its members may not all be
reachable at the same time. So the log also serves the newest checkpoint that each custodian and witness cosigned, as
``cosigned/<name>``. A consistency proof from the log's tiles shows that this checkpoint belongs to the same history.

The voters of a roster count only while it is in force. The log serves statements of that as ``decided/<name>``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from keyquorum.cluster.ledger.source import LogSource, read_name
from keyquorum.cluster.ledger.verification import CONTINUED, Leaves, VerifiedLog, verify_since
from keyquorum_core.changes.statement import MAX_PUBLISHED, LedgerStatement
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.log_keys import SignedCheckpoint
from keyquorum_core.ledger.log_trust import DECISION_AGE, LogTrust, ReadersRoster
from keyquorum_core.ledger.merkle import verify_consistency
from keyquorum_core.ledger.notes import MAX_NOTE
from keyquorum_core.ledger.tile_tree import TileTree
from keyquorum_core.ledger.tiles import Tile
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_core.times import moment

COSIGNED: Final = "cosigned"
DECIDED: Final = "decided"
RECENT: Final = 3600 + 300
"""The longest `cosign_interval` of an idle cluster, and time for the cosigning and for clocks that differ."""


@dataclass(frozen=True, slots=True)
class CommitStatus:
    """When a commit quorum last cosigned the log's history. Times are unix seconds.

    ``decided_at`` is 0 if no commit quorum is known to have cosigned it. ``times`` says when each custodian and witness
    last cosigned, as far as is known. ``notes`` has the additional checkpoints that prove this, by name, except
    those of a longer log. ``ahead`` is the longest of those.
    """

    decided_at: int
    times: Mapping[str, int]
    notes: Mapping[str, bytes] = field(default_factory=dict)
    ahead: SignedCheckpoint | None = None
    statements: Mapping[str, bytes] = field(default_factory=dict)
    """By custodian: its statement that the reader's roster is in force."""
    doubt: str = ""
    """Why ``decided_at`` is earlier than the cosignatures say, if these statements are too few or too old."""

    def missing(self, trust: LogTrust, since: int) -> tuple[str, ...]:
        """The custodians and witnesses that have not cosigned since this time."""
        return tuple(name for name in trust.voters if self.times.get(name, 0) < since)


async def look_for_decision(
    source: LogSource,
    trust: LogTrust,
    latest: SignedCheckpoint,
    *,
    now: int,
    max_age: int,
    known: Mapping[str, int] | None = None,
    leaves: Leaves | None = None,
    ahead: SignedCheckpoint | None = None,
    on_conflict: Callable[[list[SignedCheckpoint]], None] = lambda _: None,
) -> CommitStatus:
    """Find out when a commit quorum last cosigned the history of ``latest``, which the caller has verified.

    Other checkpoints are read only if ``latest`` and the times in ``known`` (from an earlier call) show no decision
    within the last ``max_age`` seconds. They can be of a longer log. A caller that must miss no leaf gives ``leaves``,
    which gets those after ``latest``. ``ahead`` is from the same call as ``known``.
    ``on_conflict`` gets two checkpoints that do not fit together.

    Raises the errors of :meth:`LogSource.read`, and :class:`RefusedError` (``SIGNATURE``, ``LEDGER_FORK``,
    ``LEDGER_PROOF``) if a cosigned checkpoint belongs to another history.
    """

    async def longer_of(*both: SignedCheckpoint) -> SignedCheckpoint:
        old, new = sorted(both, key=lambda each: each.checkpoint.size)
        try:
            await _check_same(source, old.checkpoint, new.checkpoint)
        except RefusedError:
            on_conflict([old, new])
            raise
        return new

    times = dict(known or {})
    _add(times, trust.look(latest, now=now).current)
    notes: dict[str, bytes] = {}
    # The known times could be those of a longer log, which a fork has replaced since.
    longest = before = latest if ahead is None else await longer_of(ahead, latest)
    statements, stated = ({}, {}) if trust.roster is None else await _read_statements(source, trust.roster)

    def decided_at() -> int:
        if trust.roster is None:
            return trust.decided_at(times)
        # A statement names no tree, so it could come from a hidden log that has decided the same roster.
        until = trust.quorum.reached({name: min(time, times.get(name, 0)) for name, time in stated.items()})
        # A custodian can learn of cosignatures one round later than a reader.
        return min(trust.decided_at(times), until + RECENT) if until else 0

    for name in trust.voters:
        if now - decided_at() <= max_age:
            break
        if now - times.get(name, 0) <= max_age:
            continue
        if (data := await _if_served(source, f"{COSIGNED}/{name}", MAX_NOTE)) is None:
            continue  # it has never cosigned, or an earlier release serves the log
        signed = trust.open(data)
        # Two checkpoints could each extend ``latest``, and contradict each other.
        longer = await longer_of(signed, longest)
        cosigned = trust.look(signed, now=now).current
        # The coordinator alone can sign a tree of any size, and so keep its readers busy without an end.
        if not cosigned:
            continue
        longest = longer
        _add(times, cosigned)
        if signed.checkpoint.size <= latest.checkpoint.size:
            notes[name] = data
    # A stale quorum could keep cosigning ``latest``, while the others decide a longer log with more releases.
    if leaves is not None and longest is not before:
        await verify_since(source, longest.checkpoint, latest.checkpoint, leaves=leaves)
    until, doubt = decided_at(), ""
    if trust.roster is not None and until < trust.decided_at(times):
        version = trust.roster.version
        doubt = f"no quorum of custodians states that roster {version} is in force. It may be pending or replaced"
    return CommitStatus(until, times, notes, None if longest is latest else longest, statements, doubt)


async def _read_statements(source: LogSource, roster: ReadersRoster) -> tuple[dict[str, bytes], dict[str, int]]:
    """By custodian: its statement that has this roster as the decided one, and the decision time in it.

    The voters of an undecided or replaced roster could cosign a fork, while others keep a hidden log going."""
    statements, times = dict[str, bytes](), dict[str, int]()
    for name, identity in roster.custodians.items():
        if (envelope := await _if_served(source, f"{DECIDED}/{name}", MAX_PUBLISHED)) is None:
            continue
        with suppress(MalformedError, RefusedError):  # the custodian can lie, or have other keys by now
            stated = LedgerStatement.verify(envelope, identity)
            if stated.decided_at and any(
                (each.tag, each.decided) == (ROSTER.tag, roster.digest) for each in stated.topics
            ):
                statements[name], times[name] = envelope, stated.decided_at
    return statements, times


async def _if_served(source: LogSource, path: str, max_bytes: int) -> bytes | None:
    try:
        return await source.read(path, max_bytes)
    except UnavailableError as error:
        if error.reason is not Reason.NOT_FOUND:
            raise
        return None


async def find_gap(source: LogSource, trust: LogTrust, log: VerifiedLog, now: int, end: int | None = None) -> str:
    """A warning if the log may lack releases before ``end``, by default ``now``. Otherwise it is empty.

    Raises the errors of :func:`look_for_decision`.
    """
    end = now if end is None else end
    settled, hidden = min(end, now - RECENT), 0

    def look(_: int, leaves: tuple[bytes, ...]) -> None:
        nonlocal hidden
        for data in leaves:
            with suppress(MalformedError):
                hidden += ReleaseEntry.parse(data).time < settled

    decision = await look_for_decision(source, trust, log.latest.signed, now=now, max_age=DECISION_AGE, leaves=look)
    gaps = [CONTINUED] if log.continued else []
    # An old checkpoint would hide all later releases.
    if log.latest.quorum_time < settled:
        gaps.append(
            f"This log lacks everything after {moment(log.latest.quorum_time)}, when a quorum last cosigned it."
        )
    # Corrupt custodians could keep cosigning it, with one that is kept behind.
    elif decision.decided_at < min(end, now - DECISION_AGE):
        why = f": {decision.doubt}" if decision.doubt else f". It needs new cosignatures by {trust.deciders()}"
        gaps.append(f"This log may be one side of a fork{why}.")
    if hidden:
        gaps.append(f"A custodian or witness has cosigned a longer log, with more releases: {hidden}.")
    return " ".join(gaps)


def _add(times: dict[str, int], found: Mapping[str, int]) -> None:
    for name, time in found.items():
        times[name] = max(time, times.get(name, 0))


async def _check_same(source: LogSource, old: Checkpoint, new: Checkpoint) -> None:
    """Verify that ``new`` extends ``old``. Reads only the tiles that the proof needs."""
    tiles: dict[Tile, bytes] = {}
    proof: tuple[bytes, ...] | None = None
    while proof is None:
        try:
            proof = TileTree(new.size, tiles.__getitem__).consistency_proof(old.size) if old.size else ()
        except KeyError as missing:
            (tile,) = missing.args
            tiles[tile] = await read_name(source, tile)
    verify_consistency(old.size, old.root, new.size, new.root, proof)

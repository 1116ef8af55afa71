"""Runs drills for an operator, follows them, and verifies their reports. A drill rehearses a failure on a canary key.

The coordinator runs the drill and sends events while it runs. Only the report at the end is proof: the coordinator
signs it with the drill identity that the profile pins. A valid report cannot say that a drill passed if one of its
checks failed (:mod:`keyquorum_core.drill_report`). Its digest is in the ledger.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from keyquorum.admin.event_streams import follow
from keyquorum.admin.revocations.lists import fetch, successor
from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.ledger.source import LogSource
from keyquorum.cluster.ledger.verification import verify_log
from keyquorum.cluster.profile import Profile
from keyquorum.cluster.progress import ProgressCallback, silent
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.drill_report import ABOUT, FULL, NAMES, DrillReport, Moment, clip
from keyquorum_core.entries.types import DrillEntry as DrillLeaf
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.revocations import Revocation
from keyquorum_protos.v1 import drills_pb2 as pb
from keyquorum_runtime.rpc.unverified import shown, to_verify

MomentCallback = Callable[[Moment], None]
_RUN_SECONDS: Final = 3600.0
_REVOKED_FOR: Final = 365 * 86400
_MAX_RUNS: Final = 1000
_REASON: Final = "a drill rehearses revocation"
_LEAF_SECONDS: Final = 20.0


@dataclass(frozen=True, slots=True)
class DrillKind:
    """A kind of drill, with its last runs and its schedule, as the coordinator reports them.

    Times are unix seconds, 0 for never.
    """

    kind: str
    about: str
    last_passed: int
    last_run: int
    every_seconds: int
    next_run: int


@dataclass(frozen=True, slots=True)
class DrillRun:
    """One run of a drill. ``state`` is running, passed, failed or interrupted."""

    drill_id: str
    kind: str
    key_id: str
    started_at: int
    duration_ms: int
    state: str
    report_sha256: str


@dataclass(frozen=True, slots=True)
class DrillState:
    """The kinds of drills and the latest runs.

    The kinds are in the order of a full drill. The latest run comes first. ``running`` is the id of the current run.
    """

    kinds: tuple[DrillKind, ...]
    runs: tuple[DrillRun, ...]
    running: str
    more: bool = False
    """Whether there are earlier runs."""

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return {
            "kinds": [{name: getattr(each, name) for name in DrillKind.__slots__} for each in self.kinds],
            "runs": [{name: getattr(each, name) for name in DrillRun.__slots__} for each in self.runs],
            "running": self.running,
            "more": self.more,
        }


@dataclass(frozen=True, slots=True)
class FinishedDrill:
    """A verified drill report, and its signed envelope."""

    report: DrillReport
    envelope: bytes


class DrillClient:
    """Runs drills over one connection. ``operators`` are needed only for drills of the kinds *revocation* and *full*:
    they sign the drill's revocation documents."""

    def __init__(self, connection: ClientConnection, profile: Profile, operators: Sequence[LoadedKeys] = ()) -> None:
        self._connection = connection
        self._profile = profile
        self._operators = tuple(operators)

    async def state(self, before: str = "") -> DrillState:
        """The kinds of drills, when each last passed, the schedule, and the latest runs."""
        found = shown(await self._connection.unary(self._connection.drills.List, pb.ListDrillsRequest(before=before)))
        return DrillState(
            tuple(
                DrillKind(
                    _word(each.kind),
                    clip(each.about),
                    each.last_passed,
                    each.last_run,
                    each.every_seconds,
                    each.next_run,
                )
                for each in found.kinds[: len(ABOUT) + 1]
            ),
            tuple(
                DrillRun(
                    _word(each.drill_id),
                    _word(each.kind),
                    clip(each.key_id[:64]),
                    each.started_at,
                    each.duration_ms,
                    _word(each.state),
                    clip(each.report_sha256[:64]),
                )
                for each in found.runs[:_MAX_RUNS]
            ),
            _word(found.running),
            found.more,
        )

    async def run(
        self, kind: str, key_id: str, *, now: int, moment: MomentCallback, documents: tuple[bytes, bytes] | None = None
    ) -> FinishedDrill:
        """Run a drill and follow it until its report. If the connection breaks, the client reconnects to the same
        drill.

        A failed drill raises no error; its report says that it failed. Raises ``MALFORMED`` for an unknown kind,
        ``NOT_FOUND`` if the profile pins no drill identity, ``STATE`` if another drill is running, ``CANARY``,
        ``UNKNOWN_KEY`` and the coordinator's other errors, and ``SIGNATURE…`` if the drill identity did not sign the
        report.
        """
        if kind not in NAMES:
            raise MalformedError(
                Reason.MALFORMED, "unknown kind of drill", expected=", ".join(NAMES), actual=ascii(kind[:40])
            )
        self._profile.drill_identity()  # raises before the drill starts if the profile has none
        request = pb.RunDrillRequest(drill_id=secrets.token_hex(16), kind=kind, key_id=key_id)
        if kind in ("revocation", FULL):
            request.revoke, request.lift = documents or await self._revocations(kind, now)
        step = "When the coordinator is back, run `keyquorum drill list`."
        return await follow(self._connection, partial(self._follow, request, moment), f"drill {request.drill_id}", step)

    async def report(self, drill_id: str) -> FinishedDrill:
        """The report of a finished drill. Raises ``NOT_FOUND``, ``STATE`` if it is still running, ``SIGNATURE…``."""
        self._profile.drill_identity()
        found = to_verify(
            await self._connection.unary(self._connection.drills.GetReport, pb.GetDrillReportRequest(drill_id=drill_id))
        )
        return self._open(found.report, drill_id)

    async def cancel(self, drill_id: str) -> bool:
        """Stop a running drill and undo the failure that it injected. False if the drill is not running."""
        request = pb.CancelDrillRequest(drill_id=drill_id)
        return shown(await self._connection.unary(self._connection.drills.Cancel, request)).running

    async def _follow(self, request: pb.RunDrillRequest, moment: MomentCallback) -> FinishedDrill:
        stream = self._connection.stream(self._connection.drills.Run, request, timeout=_RUN_SECONDS)
        async with aclosing(stream) as events:
            async for claimed in events:
                event = shown(claimed)
                if event.report:
                    return self._open(to_verify(claimed).report, request.drill_id, request.kind, request.key_id)
                try:
                    moment(Moment(event.at_ms, event.kind, event.step, event.custodian, clip(event.text)))
                except MalformedError:
                    continue  # events are only for display
        raise RefusedError(
            Reason.STATE, "the drill ended, but the coordinator sent no report", expected="a signed report"
        )

    def _open(self, envelope: bytes, drill_id: str, kind: str | None = None, key_id: str = "") -> FinishedDrill:
        """Verify a report. ``kind`` and ``key_id`` are what the operator ordered, if that is known."""
        report = DrillReport.verify(envelope, self._profile.drill_identity())
        for what, expected, actual in (
            ("drill", drill_id, report.drill_id),
            ("cluster", self._profile.cluster, report.cluster),
            ("kind", report.kind if kind is None else kind, report.kind),
            ("key", key_id or report.key_id, report.key_id),
        ):
            if expected != actual:
                raise RefusedError(Reason.STATE, f"the report is for another {what}", expected=expected, actual=actual)
        return FinishedDrill(report, envelope)

    async def _revocations(self, kind: str, now: int) -> tuple[bytes, bytes]:
        """The documents for a drill. If there are too few operators to sign, a full drill runs without them."""
        roster = self._profile.roster
        if len(self._operators) < roster.operator_threshold:
            if kind == FULL:
                return b"", b""
            raise RefusedError(
                Reason.SIGNATURE_MISSING,
                "a revocation drill needs the signatures of more operators",
                expected=f"{roster.operator_threshold} operators of the roster",
                actual=", ".join(each.name for each in self._operators) or "none",
                next_step="Run `keyquorum drill prepare`, so that each operator can sign on their own machine.",
            )
        return await self.documents(now)

    async def documents(self, now: int) -> tuple[bytes, bytes]:
        """Sign two revocation documents: the next version revokes the drill's owner, the one after lifts that."""
        held = await fetch(self._connection, self._profile)
        fingerprint = self._profile.drill_identity().fingerprint
        entry = Revocation("owner", fingerprint, _REASON, now)
        signers = [each.identity for each in self._operators]
        common = {"now": now, "expires_at": now + _REVOKED_FOR, "signers": signers}
        cluster = self._profile.cluster
        first, revoke = successor(held.document, cluster, entry, lift=False, lineage=held.lineage, **common)  # type: ignore[arg-type]
        after = replace(held.lineage, given=first)
        _, lift = successor(first, cluster, replace(entry), lift=True, lineage=after, **common)  # type: ignore[arg-type]
        return revoke, lift


async def find_in_ledger(
    source: LogSource,
    trust: LogTrust,
    report: DrillReport,
    *,
    progress: ProgressCallback = silent,
    patience: float = _LEAF_SECONDS,
) -> int:
    """Verify the ledger, and find the leaf about this report. Returns the leaf's index.

    The leaf is added and cosigned shortly after the drill, so the ledger is read again for ``patience`` seconds.

    Raises the errors of :func:`verify_log`, and :class:`RefusedError`: ``NOT_FOUND`` if there is no such leaf, ``LEAF``
    if it differs from the report.
    """
    found: list[tuple[int, DrillLeaf]] = []

    def look(first: int, leaves: tuple[bytes, ...]) -> None:
        for number, data in enumerate(leaves):
            if b'"drill"' in data:
                try:
                    leaf = DrillLeaf.parse(data)
                except KeyquorumError:
                    continue
                if leaf.report_sha256 == report.digest:
                    found.append((first + number, leaf))

    deadline = time.monotonic() + patience
    while True:
        verified = await verify_log(source, trust, leaves=look, progress=progress)
        if found or time.monotonic() > deadline:
            break
        await asyncio.sleep(0.5)
    if not found:
        raise RefusedError(
            Reason.NOT_FOUND,
            "the ledger has no entry about this drill's report",
            expected=f"an entry with report_sha256 {report.digest}",
            actual=f"none in {verified.size} entries",
            next_step="Run `keyquorum drill show` in a minute. If this error remains, the coordinator hides the entry.",
        )
    index, leaf = found[0]
    if (leaf.drill, leaf.passed, leaf.duration_ms) != (report.kind, report.passed, report.duration_ms):
        raise RefusedError(
            Reason.LEAF,
            "the ledger's entry about this drill differs from the drill's report",
            expected=f"{report.kind}, passed {report.passed}, {report.duration_ms} ms",
            actual=f"{leaf.drill}, passed {leaf.passed}, {leaf.duration_ms} ms",
        )
    return index


def _word(text: str) -> str:
    return clip(text[:64])

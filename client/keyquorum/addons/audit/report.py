"""Verifies a whole log and writes an audit report about it, as HTML for people and as JSON for scripts.

The files are written only if the log and every proof in the report are valid. Each file appears only when it is
complete.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import tempfile
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from keyquorum.addons.audit.facts import LISTED, AuditFacts
from keyquorum.addons.audit.page import EntryTable, ReportScope, render
from keyquorum.addons.audit.summary import AuditSummary, summarise
from keyquorum.cluster.ledger.commit_check import find_gap
from keyquorum.cluster.ledger.proving import LoggedEntry, prove
from keyquorum.cluster.ledger.source import LogSource
from keyquorum.cluster.ledger.trust import Auditor
from keyquorum.cluster.ledger.verification import QUORUM_SECONDS, VerifiedLog, verify_log
from keyquorum.cluster.progress import Progress, ProgressCallback, Stage, silent
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.times import LAST_SECOND
from keyquorum_runtime.disk.atomic import atomic_file, make_folder, replace_file

_SHOWN: Final = 300
"""How many leaves of each type the HTML page shows with their proofs. The JSON report contains all."""
_TITLES: Final = {
    "alarm": "Alarms",
    "unreadable": "Unreadable entries",
    "job.denied": "Refusals",
    "release.intent": "Releases",
    "ceremony": "Ceremonies",
    "refused:release.intent": "Refused requests",
    "drill": "Drills",
    "drill:job.denied": "Refusals in drills",
    "drill:refused:release.intent": "Refused requests in drills",
    "drill:release.intent": "Releases in drills",
    "drill:ceremony": "Ceremonies in drills",
    "revocation": "Revocations",
    "change": "Changes, with the owners' withdrawals",
    "roster": "Rosters",
    "continuation": "Earlier logs",
}


@dataclass(frozen=True, slots=True)
class AuditReport:
    """A finished report: its files, its numbers, and the verified log. ``rows`` is the number of leaves in the JSON
    file.
    """

    verified: VerifiedLog
    summary: AuditSummary
    html: Path
    json: Path
    rows: int
    gap: str = ""
    """A warning if the log may lack releases of the period."""


@dataclass(frozen=True, slots=True)
class Counted:
    """The numbers of a period, and the verified log."""

    verified: VerifiedLog
    summary: AuditSummary
    gap: str
    """As :attr:`AuditReport.gap`."""


async def count(
    source: LogSource,
    auditor: Auditor,
    begin: int,
    end: int,
    *,
    canaries: Collection[str] = (),
    progress: ProgressCallback = silent,
) -> Counted:
    """As :func:`make_report`, without files and proofs. The numbers over time cover the whole period, unless ``begin``
    is 0."""
    with _scratch() as scratch, contextlib.closing(AuditFacts(scratch, begin, end)) as facts:
        verified = await verify_log(source, auditor.trust, leaves=facts.add, progress=progress)
        facts.separate(auditor.roster.quorum_of(), canaries)
        gap = await find_gap(source, auditor.trust, verified, int(time.time()), end)
        return Counted(verified, summarise(facts, (begin, end - 1) if begin else None), gap)


async def make_report(
    source: LogSource,
    auditor: Auditor,
    folder: Path,
    begin: int,
    end: int,
    *,
    canaries: Collection[str] = (),
    progress: ProgressCallback = silent,
    patience: float = QUORUM_SECONDS,
) -> AuditReport:
    """Verify the log, and write ``report.html`` and ``report.json`` to ``folder``.

    The report covers ``begin`` ≤ time < ``end``, in unix seconds, up to the year 9999. Leaves about the keys in
    ``canaries`` count as drills. Raises the errors of :func:`verify_log` and :func:`prove`, and
    :class:`UnavailableError` (``STORAGE``).
    """
    end = min(end, LAST_SECOND)
    make_folder(folder)
    with _scratch() as scratch, contextlib.closing(AuditFacts(scratch, begin, end)) as facts:
        verified = await verify_log(source, auditor.trust, leaves=facts.add, progress=progress, patience=patience)
        facts.separate(auditor.roster.quorum_of(), canaries)
        scope = ReportScope(
            auditor.roster,
            verified.latest,
            source.where,
            (begin, end),
            int(time.time()),
            (facts.before, facts.after),
            await find_gap(source, auditor.trust, verified, int(time.time()), end),
        )
        found = summarise(facts)
        listings = [EntryTable(_TITLES[kind], kind, facts.rows(kind, _SHOWN), facts.count(kind)) for kind in LISTED]
        listings = [each for each in listings if each.total or ":" not in each.kind]
        shown = {row.index for listing in listings for row in listing.rows}
        total = sum(listing.total for listing in listings)
        proven: dict[int, list[str]] = {}
        with _whole(folder / "report.json") as out:
            _head(out, scope, found)
            written = 0
            async for leaf, proof in prove(source, verified.latest.checkpoint, facts.leaves(LISTED)):
                hashes = [base64.b64encode(value).decode() for value in proof]
                if leaf.index in shown:
                    proven[leaf.index] = hashes
                out.write((b",\n" if written else b"\n") + json.dumps(_row(leaf, hashes)).encode())
                written += 1
                progress(Progress(Stage.PROVE, written, total))
            out.write(b"\n]}\n")
        page = render(scope, found, listings, proven).encode()
    await asyncio.to_thread(replace_file, folder / "report.html", page)
    return AuditReport(verified, found, folder / "report.html", folder / "report.json", written, scope.gap)


@contextmanager
def _scratch() -> Iterator[Path]:
    try:
        folder = tempfile.TemporaryDirectory(prefix="keyquorum-audit-")
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, "can't create a temporary folder", actual=error.strerror) from None
    with folder as name:
        yield Path(name)


@contextmanager
def _whole(path: Path) -> Iterator[BinaryIO]:
    """A file that replaces ``path`` when the block ends without an error."""
    try:
        with atomic_file(path, mode=0o644) as file:
            yield file
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{path} can't be written", actual=error.strerror) from None


def _head(out: BinaryIO, scope: ReportScope, found: AuditSummary) -> None:
    checkpoint = scope.latest.checkpoint
    head = {
        "report": "keyquorum-audit/1",
        "made_at": scope.made,
        "cluster": scope.roster.cluster,
        "roster": {"version": scope.roster.version, "sha256": scope.roster.digest},
        "log": {"origin": checkpoint.origin, "read_from": scope.where},
        "from": scope.begin,
        "to": scope.end,
        "leaves_before": scope.before,
        "leaves_after": scope.after,
        "gap": scope.gap,
        "verified": {
            "size": checkpoint.size,
            "root": checkpoint.root.hex(),
            "signed_at": scope.latest.signed.signed_at,
            "quorum_time": scope.latest.quorum_time,
            "cosigned": dict(sorted(scope.latest.times.items())),
            "checkpoint": scope.latest.signed.encode().decode(),
        },
        "summary": found.as_dict(),
    }
    out.write(json.dumps(head, indent=1).encode()[:-2] + b',\n "rows": [')


def _row(leaf: LoggedEntry, proof: list[str]) -> dict[str, object]:
    """One leaf in the JSON report: its exact text, or base64 if it is not UTF-8, and its proof, the sibling first."""
    try:
        text: dict[str, object] = {"leaf": leaf.leaf.decode("utf-8")}
    except UnicodeDecodeError:
        text = {"leaf_base64": base64.b64encode(leaf.leaf).decode()}
    return {"index": leaf.index, **text, "proof": proof}

"""Writes a proof file for each leaf about one job. The files can be verified offline."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, replace
from pathlib import Path

from keyquorum.cluster.ledger.commit_check import find_gap
from keyquorum.cluster.ledger.http import HttpSource
from keyquorum.cluster.ledger.proving import LoggedEntry, proof_file, prove
from keyquorum.cluster.ledger.source import LogSource
from keyquorum.cluster.ledger.verification import QUORUM_SECONDS, verify_log
from keyquorum.cluster.progress import Progress, ProgressCallback, Stage, silent
from keyquorum_core.encoding.strict_json import loads
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.ledger.log_trust import LogTrust, QuorumCheckpoint
from keyquorum_runtime.disk.atomic import make_folder, replace_file

_PAUSE_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class WrittenProof:
    """A leaf's index and type, and the file with its proof."""

    index: int
    type: str
    file: Path


@dataclass(frozen=True, slots=True)
class JobProofs:
    """The proofs of one job's leaves, all under the same checkpoint."""

    latest: QuorumCheckpoint
    proofs: tuple[WrittenProof, ...]
    gap: str
    """A warning if the log may lack other leaves about the job."""


def belongs_to(leaf: bytes, job_id: str) -> str | None:
    """The type of a leaf about this job, or ``None`` if the leaf is not about this job."""
    if job_id.encode() not in leaf:  # avoids parsing every other leaf
        return None
    try:
        parsed = loads(leaf, "leaf", max_bytes=len(leaf))
    except KeyquorumError:
        return None
    if not isinstance(parsed, dict) or parsed.get("job_id") != job_id:
        return None
    return str(parsed.get("type", ""))[:64]


async def prove_job(
    source: LogSource,
    trust: LogTrust,
    job_id: str,
    folder: Path,
    *,
    progress: ProgressCallback = silent,
    patience: float = QUORUM_SECONDS,
) -> JobProofs:
    """Verify the log, then write a file ``<job>-<index>.tlog-proof`` to ``folder`` for each leaf about the job.

    Existing proofs are replaced, since the new ones have a newer checkpoint. Raises the errors of :func:`verify_log`
    and :func:`prove`, and :class:`RefusedError` (``NOT_FOUND``) if no leaf about the job appears within
    ``patience`` seconds.
    """
    found: list[tuple[LoggedEntry, str]] = []

    def look(first: int, leaves: tuple[bytes, ...]) -> None:
        for number, leaf in enumerate(leaves):
            if (kind := belongs_to(leaf, job_id)) is not None:
                found.append((LoggedEntry(first + number, leaf), kind))

    deadline = time.monotonic() + patience
    verified = await verify_log(source, trust, leaves=look, progress=progress, patience=patience)
    # The log publishes a checkpoint once a quorum has cosigned it, which can be after a short job has finished.
    while not found and isinstance(source, HttpSource) and time.monotonic() + _PAUSE_SECONDS < deadline:
        await asyncio.sleep(_PAUSE_SECONDS)
        newer = await verify_log(source, trust, past=verified.latest.checkpoint, leaves=look, patience=patience)
        verified = replace(verified, latest=newer.latest, continued=verified.continued or newer.continued)
    gap = await find_gap(source, trust, verified, int(time.time()))
    if not found:
        raise RefusedError(
            Reason.NOT_FOUND,
            "the ledger has no entry about this job",
            expected=f"an entry with job_id {job_id}",
            actual=f"none in {verified.size} entries",
            next_step=gap or "Check the job's id. A job may be missing if its key was never released.",
        )
    kinds = {each.index: kind for each, kind in found}
    written = []
    make_folder(folder)
    async for each, proof in prove(source, verified.latest.checkpoint, [each for each, _ in found]):
        file = folder / f"{job_id}-{each.index}.tlog-proof"
        data = proof_file(each, proof, verified.latest, trust, int(time.time()))
        await asyncio.to_thread(replace_file, file, data)
        written.append(WrittenProof(each.index, kinds[each.index], file))
        progress(Progress(Stage.PROVE, len(written), len(found)))
    return JobProofs(verified.latest, tuple(written), gap)

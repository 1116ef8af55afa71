"""Copies the log to a folder, so that it can be verified offline. The files keep their names.

Every file is verified. The checkpoint is written last, so a folder with a checkpoint contains everything that the
checkpoint signs. An interrupted copy continues where it stopped. An older copy is updated if the log extends it.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from keyquorum.cluster.ledger.commit_check import COSIGNED, DECIDED, CommitStatus, find_gap, look_for_decision
from keyquorum.cluster.ledger.source import CHECKPOINT, DirectorySource, LogSource, read_checkpoint, read_name
from keyquorum.cluster.ledger.verification import (
    QUORUM_SECONDS,
    VerifiedLog,
    is_successor_ledger,
    latest_checkpoint,
    verify_since,
)
from keyquorum.cluster.progress import ProgressCallback, silent
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.ledger.log_trust import DECISION_AGE, LogTrust, QuorumCheckpoint
from keyquorum_core.ledger.replay import plan
from keyquorum_core.ledger.tiles import TILE_WIDTH, parse_path
from keyquorum_runtime.disk.atomic import make_folder, replace_file, sync_file


@dataclass(frozen=True, slots=True)
class Exported:
    """A finished copy. ``files`` is the number of files that were fetched; the others existed already."""

    latest: QuorumCheckpoint
    folder: Path
    files: int
    gap: str = ""
    """A warning if the copy may lack releases."""


class _Mirror:
    """Reads files from the folder. A missing file is fetched from the log and stored in the folder."""

    def __init__(self, folder: Path, log: LogSource) -> None:
        self._folder, self._log = folder, log
        self._local = DirectorySource(folder)
        self.fetched: list[Path] = []

    @property
    def where(self) -> str:
        return f"{self._log.where}, copied to {self._folder}"

    async def read(self, path: str, max_bytes: int) -> bytes:
        try:
            return await self._local.read(path, max_bytes)
        except KeyquorumError as error:
            if error.reason not in (Reason.NOT_FOUND, Reason.TOO_LARGE):
                raise
        # A full file can stand in for a partial one. Its rest is not verified, so it must not be stored.
        data = await read_name(self._log, parse_path(path))
        file = self._folder / path
        await asyncio.to_thread(_keep, file, data)
        self.fetched.append(file)
        return data

    async def close(self) -> None:
        """Does nothing: the caller closes the log's connections."""


def _keep(file: Path, data: bytes) -> None:
    make_folder(file.parent)
    replace_file(file, data, durable=False)


async def export(
    source: LogSource,
    trust: LogTrust,
    folder: Path,
    *,
    progress: ProgressCallback = silent,
    patience: float = QUORUM_SECONDS,
) -> Exported:
    """Copy the log to ``folder`` and verify all of it, including files from an earlier copy.

    Raises the errors of :func:`verify_log`. An invalid file is moved to ``refused``, so that the next attempt fetches
    it again. So are all files that the older copy does not need.
    """
    make_folder(folder)
    past = None
    with contextlib.suppress(UnavailableError):
        past = trust.open(await read_checkpoint(DirectorySource(folder))).checkpoint
    verified = 0 if past is None else past.size
    await _add_partials(folder, verified)
    latest = await latest_checkpoint(source, trust, patience=patience)
    decision = await look_for_decision(source, trust, latest.signed, now=int(time.time()), max_age=DECISION_AGE)
    mirror, continued = _Mirror(folder, source), False

    def look(first: int, leaves: tuple[bytes, ...]) -> None:
        nonlocal continued
        continued |= first == 0 and is_successor_ledger(leaves[0])

    try:
        await verify_since(mirror, latest.checkpoint, past, leaves=look, progress=progress, scratch=True)
    except KeyquorumError as error:
        if not isinstance(error, UnavailableError):
            await asyncio.to_thread(_set_aside, folder, verified, error.details.get("file", ""))
        raise
    gap = await find_gap(source, trust, VerifiedLog(latest, 0, continued), int(time.time()))
    await asyncio.to_thread(_finish, folder, mirror.fetched, latest, decision)
    return Exported(latest, folder, len(mirror.fetched), gap)


async def _add_partials(folder: Path, verified: int) -> None:
    """In copies of earlier releases, a full file can stand in for a partial one. Its rest may be false."""
    for name in plan(0, verified):
        file = folder / name.path
        if name.width < TILE_WIDTH and not file.exists():
            try:
                data = await read_name(DirectorySource(folder), name)
            except KeyquorumError:
                continue  # the update mends a damaged copy
            make_folder(file.parent)
            replace_file(file, data)


def _set_aside(folder: Path, verified: int, invalid: str) -> None:
    """Any file after the first ``verified`` leaves may be the false one, and would fail each later attempt."""
    needed = {folder / each.path for each in plan(0, verified) if each.path != invalid}
    for file in set(folder.glob("tile/**/*")) - needed:
        if file.is_file():
            with contextlib.suppress(OSError):
                aside = folder / "refused" / file.relative_to(folder)
                aside.parent.mkdir(parents=True, exist_ok=True)
                file.replace(aside)


def _finish(folder: Path, fetched: Iterable[Path], latest: QuorumCheckpoint, decision: CommitStatus) -> None:
    try:
        for path in fetched:
            sync_file(path)
        for path in {path.parent for path in fetched}:
            sync_file(path)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{folder} can't be written", actual=error.strerror) from None
    for kind, files in ((COSIGNED, decision.notes), (DECIDED, decision.statements)):
        for name, data in files.items():
            make_folder(folder / kind)
            replace_file(folder / kind / name, data)
    replace_file(folder / CHECKPOINT, latest.signed.encode())
    _drop_old_partials(folder, latest.checkpoint.size)


def _drop_old_partials(folder: Path, size: int) -> None:
    """Delete partial tiles that the checkpoint does not need any more, and temporary files of an interrupted copy."""
    for pattern in ("tile/**/.*", f".{CHECKPOINT}.*.partial", f"{COSIGNED}/.*.partial", f"{DECIDED}/.*.partial"):
        for stray in folder.glob(pattern):
            with contextlib.suppress(OSError):
                stray.unlink()
    wanted = {folder / name.path for name in plan(0, size)}
    for partial in folder.glob("tile/**/*.p/*"):
        if partial not in wanted:
            with contextlib.suppress(OSError):
                partial.unlink()
                partial.parent.rmdir()

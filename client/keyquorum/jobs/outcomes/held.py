"""Opens a result that was held for review (docs/spec/review.md). The grantee and the reviewers use the same code."""

from __future__ import annotations

import asyncio
import io
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import BinaryIO, Final, cast

from keyquorum.cluster.progress import silent
from keyquorum.jobs.outcomes.results import Result, ResultFiles, fetch_result
from keyquorum.jobs.outcomes.verify import VerifiedOutcome
from keyquorum_core.crypto.hpke import suite_of
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.datasets.review import HeldEnd, Lock, ReviewDecision, read_frame, read_start
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.encoding.streams import ByteSource
from keyquorum_core.errors import Reason, RefusedError, StateError, UnavailableError, printable
from keyquorum_core.job.artifact import DecryptingReader, binding
from keyquorum_core.job.bundle import BundleLimits, read_bundle
from keyquorum_core.job.manifest import Manifest, ResultStatement

Copy = Callable[[str, Callable[[bytes], Awaitable[None]], int, bytes], Awaitable[None]]
"""``copy(kind, write, size, sha256)`` passes an artifact to ``write``. It raises for another size or digest."""
_MAX_LOG: Final = 1 << 20


async def download_held(copy: Copy, outcome: VerifiedOutcome, file: BinaryIO) -> Lock:
    """Put the held result into ``file``. Returns its lock, after the whole artifact has the digest that was signed."""
    artifact = outcome.statement.artifacts["result"]

    async def write(data: bytes) -> None:
        try:
            await asyncio.to_thread(file.write, data)
        except OSError as error:
            raise UnavailableError(Reason.STORAGE, "the result can't be stored here", actual=error.strerror) from None

    await copy("result", write, artifact.size, bytes.fromhex(artifact.sha256))
    file.seek(0)
    lock = read_start(file)
    if (lock.job_id, lock.grantee) != (outcome.binding.job_id, outcome.manifest.owner):
        raise RefusedError(Reason.WRONG_JOB, "the held result is of another job", actual=lock.job_id)
    return lock


async def fetch_held(
    copy: Copy,
    outcome: VerifiedOutcome,
    job_key: DerivedKey,
    decisions: Sequence[bytes],
    me: LoadedKeys,
    *,
    from_cache: bool,
) -> Result:
    """Download and open a held result as the job's owner. Raises the errors of :func:`open_held`, and ``ARTIFACT``."""
    # Anyone can encrypt a held result. Only the log shows that its signer had the job's key.
    (await fetch_result(copy, outcome, job_key, from_cache=False, progress=silent, only_log=True)).close()
    with tempfile.TemporaryFile() as temporary:
        file = cast(BinaryIO, temporary)
        lock = await download_held(copy, outcome, file)
        result = await asyncio.to_thread(open_held, file, lock, outcome, decisions, me)
    result.key_from_cache = from_cache
    return result


def open_held(
    file: BinaryIO, lock: Lock, outcome: VerifiedOutcome, decisions: Sequence[bytes], me: LoadedKeys
) -> Result:
    """Decrypt the rest of ``file``. The result's statement has the job's real outcome.

    Raises :class:`StateError` (``APPROVAL``) while a data owner has not decided, and :class:`RefusedError`:
    ``APPROVAL`` after a refusal, ``UNSEAL`` for a wrong share.
    """
    worker = outcome.evidence.signing_key
    real, files, log = read_held(file, lock, decisions, me, outcome.manifest, outcome.statement, worker=worker)
    return Result(replace(outcome, statement=real), files, log, from_cache=False)


def read_held(
    file: BinaryIO,
    lock: Lock,
    decisions: Sequence[bytes],
    me: LoadedKeys,
    manifest: Manifest,
    statement: ResultStatement,
    *,
    worker: bytes,
) -> tuple[ResultStatement, ResultFiles, bytes]:
    """As :func:`open_held`, for the worker with this signing key. Returns the real outcome, the files and the log."""
    key = lock.key(_shares(lock, statement.artifacts["result"].sha256, decisions, me, manifest))
    limit = manifest.resources.output_mib << 20
    files = ResultFiles()
    try:
        with DecryptingReader(key, file, binding(lock.job_id, "held", worker)) as reader:
            end = HeldEnd.parse(read_frame(reader, HeldEnd.MAX_BYTES))
            log = read_frame(reader, _MAX_LOG)
            limits = BundleLimits(max_files=100_000, max_file_bytes=limit, max_total_bytes=limit)
            for each in read_bundle(Limited(reader, end.bundle_size), limits):
                files._add(each.name, each.size, False, each.reader)
    except BaseException:
        files.close()
        raise
    return replace(statement, outcome=end.outcome, exit_code=end.exit_code, reason=end.reason), files, log


def _shares(lock: Lock, subject: str, envelopes: Sequence[bytes], me: LoadedKeys, manifest: Manifest) -> list[bytes]:
    if me.name not in lock.readers:
        raise RefusedError(Reason.GRANT, f"the result of job {lock.job_id} is not held for {me.name}")
    # The job's owner gets decisions under the key in its manifest, and a reviewer under the key in its grant.
    own = me.recipient_for(suite_of(manifest.owner_hpke)) if me.name == lock.grantee else me.recipient
    others = {each.name: each.identity for each in lock.reviewers if each.identity != me.identity.public}
    if others and me.name == lock.grantee and manifest.delegate is not None and own.public != manifest.owner_hpke:
        raise RefusedError(
            Reason.DELEGATION,
            f"the result of job {lock.job_id} is held for {manifest.delegate.name}, who submitted the job",
            next_step="Fetch it with that key, or submit the job again yourself.",
        )
    decided = ReviewDecision.among(envelopes, subject, me.name, others)
    for name, decision in decided.items():
        if not decision.approved:
            why = printable(decision.content(own).decode(errors="replace")) or "no reason was sent"
            raise RefusedError(
                Reason.APPROVAL,
                f"{name} refused to pass on the result of job {lock.job_id}: {why}",
                next_step=f"Talk to {name}, who can still approve it.",
                details={"job": lock.job_id},
            )
    if waiting := [name for name in others if name not in decided]:
        option = "" if me.name == lock.grantee else f" --show-to {me.name}"
        raise StateError(
            Reason.APPROVAL,
            f"the result of job {lock.job_id} waits for {' and '.join(waiting)}",
            next_step=f"Try again after they have run `keyquorum grant review {lock.job_id}{option}`.",
            details={"job": lock.job_id},
        )
    shares = [decision.content(own) for decision in decided.values()]
    own_names = [each.name for each in lock.reviewers if each.name not in others]
    shares += [lock.shares(me.identity.public, me.recipient, name)[me.name] for name in own_names]
    return shares


class Limited(io.RawIOBase):
    """The next ``size`` bytes of a stream."""

    def __init__(self, source: ByteSource, size: int) -> None:
        self._source, self._left = source, size

    def readinto(self, buffer: memoryview, /) -> int:  # type: ignore[override]
        data = self._source.read(min(len(buffer), self._left)) or b""
        buffer[: len(data)] = data
        self._left -= len(data)
        return len(data)

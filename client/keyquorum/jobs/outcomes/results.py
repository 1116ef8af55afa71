"""A job's result: downloads it, decrypts it, and gives access to its files and its log."""

from __future__ import annotations

import contextlib
import io
import logging
import os
import reprlib
import tempfile
import weakref
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePosixPath
from types import TracebackType
from typing import TYPE_CHECKING, BinaryIO, Self

from keyquorum.cluster.files.placing import place
from keyquorum.cluster.progress import Progress, ProgressCallback, Stage
from keyquorum.jobs.folders.selection.select import first_names
from keyquorum.jobs.outcomes.diagnosis import EGRESS_ADVICE, crash_in, last_text, shows_blocked_connection
from keyquorum.jobs.outcomes.gpus import JobGpus, gpus_of
from keyquorum.jobs.outcomes.piping import at_once, piped
from keyquorum.jobs.outcomes.verify import VerifiedOutcome
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.encoding.streams import ByteSource
from keyquorum_core.errors import MalformedError, Reason, StateError, UnavailableError
from keyquorum_core.job.artifact import DecryptingReader, binding, plaintext_size
from keyquorum_core.job.bundle import BundleLimits, read_bundle
from keyquorum_core.job.gpu_choice import UNUSED_GPUS
from keyquorum_core.job.manifest import SMALL_BYTES, ArtifactDigest, Manifest, ResultStatement
from keyquorum_runtime.blocks.stages import ParallelStages

if TYPE_CHECKING:
    from keyquorum.data.store import DataSet

_LOG = logging.getLogger("keyquorum")
MAX_LOG = 64 << 20
_COPY_BYTES = 1 << 20


class ResultFiles(Mapping[str, bytes]):
    """The output files of a job, keyed and sorted by relative POSIX name.

    Until they are read, the contents stay in an unnamed temporary file instead of in memory.
    """

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile()  # noqa: SIM115 - lives as long as this object
        self._finalizer = weakref.finalize(self, self._file.close)
        self._places: dict[str, tuple[int, int, bool]] = {}

    def _add(self, name: str, size: int, executable: bool, reader: io.RawIOBase) -> None:
        start = self._file.seek(0, os.SEEK_END)
        with ParallelStages(self._file.write) as stages:
            stages.copy_from(reader, size)
        self._file.flush()  # raises now if the disk is full
        self._places[name] = (start, size, executable)

    def __getitem__(self, name: str) -> bytes:
        start, size, _ = self._places[name]
        self._file.seek(start)
        return self._file.read(size)

    def __iter__(self) -> Iterator[str]:
        return iter(self._places)

    def __len__(self) -> int:
        return len(self._places)

    def __contains__(self, name: object) -> bool:
        return name in self._places  # without reading the file

    def __repr__(self) -> str:
        return f"ResultFiles({reprlib.repr(list(self))})"

    def size(self, name: str) -> int:
        """The size of a file in bytes, without reading it."""
        return self._places[name][1]

    def executable(self, name: str) -> bool:
        """Whether the job marked this file as executable. Raises :class:`KeyError` for an unknown name."""
        return self._places[name][2]

    def copy(self, name: str, sink: BinaryIO) -> None:
        """Copy a file to ``sink`` in pieces of 1 MiB, for files that are too large for memory."""
        start, size, _ = self._places[name]
        self._file.seek(start)
        while size:
            piece = self._file.read(min(size, _COPY_BYTES))
            if not piece:
                raise UnavailableError(Reason.STORAGE, f"the temporary copy of {name} was cut short")
            sink.write(piece)
            size -= len(piece)

    def close(self) -> None:
        """Discard the decrypted files. They cannot be read afterwards."""
        with contextlib.suppress(OSError):  # the disk may be full
            self._finalizer()


@dataclass(frozen=True, slots=True)
class Rank:
    """One machine that ran a job. Its fields have the same meaning as those of :class:`Result`."""

    rank: int
    worker: str
    """The fingerprint of its signing key."""
    evidence: tuple[str, ...]
    evidence_sha256: str
    """The digest by which the ledger refers to its attestation evidence."""
    custodians: tuple[str, ...]
    development: bool
    proof: bytes
    gpus: JobGpus | None = None

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON, without the proof."""
        return {
            "rank": self.rank,
            "worker": self.worker,
            "evidence": list(self.evidence),
            "evidence_sha256": self.evidence_sha256,
            "custodians": list(self.custodians),
            "development": self.development,
            "gpus": self.gpus and self.gpus.as_dict(),
        }


class Result:
    """A job's result, verified and decrypted. Close it, or use it in a ``with`` block, to delete the plaintext
    early."""

    def __init__(
        self,
        outcome: VerifiedOutcome,
        files: ResultFiles,
        log: bytes,
        *,
        from_cache: bool,
    ) -> None:
        self._outcome = outcome
        self.files = files
        """The files that the job wrote: a mapping from name to bytes."""
        self.log = log
        """The job's standard output and standard error, as the worker captured them."""
        self.outputs: Mapping[str, DataSet] = {}
        """The data sets that the job made, by name. Pass one's ``reference`` to the next job."""
        self.key_from_cache = from_cache
        """Whether the job's key came from the owner's cache, so that no custodian was asked for it."""

    @property
    def job_id(self) -> str:
        """The id of the job that produced this result."""
        return self._outcome.binding.job_id

    @property
    def statement(self) -> ResultStatement:
        """The result statement that the worker signed with its attested key."""
        return self._outcome.statement

    @property
    def manifest(self) -> Manifest:
        """The job as its owner described and signed it."""
        return self._outcome.manifest

    @property
    def custodians(self) -> tuple[str, ...]:
        """The custodians with a valid receipt for the release to this worker. They form a quorum for the key's
        epoch."""
        return self._outcome.custodians

    @property
    def evidence(self) -> tuple[str, ...]:
        """The types of the worker's attestation evidence, which the custodians appraised before they released the
        key."""
        return tuple(sorted(item.type for item in self._outcome.evidence.items))

    @property
    def gpus(self) -> JobGpus | None:
        """The job's GPUs, and whether NVIDIA's evidence proves their model. It is None for a job without GPUs. On
        several machines, these are the GPUs of rank 0, and :attr:`ranks` has those of each."""
        return gpus_of(self.manifest.resources, self._outcome.evidence, development=self._outcome.leaf.development)

    @property
    def ranks(self) -> tuple[Rank, ...]:
        """Every machine that ran the job, each with a verified release. Rank 0 has signed the result."""
        return tuple(
            Rank(
                rank=number,
                worker=each.signer.fingerprint,
                evidence=tuple(sorted(item.type for item in each.evidence.items)),
                evidence_sha256=each.leaf.evidence_sha256,
                custodians=each.custodians,
                development=each.leaf.development,
                proof=each.proof.encode(),
                gpus=gpus_of(self.manifest.resources, each.evidence, development=each.leaf.development),
            )
            for number, each in enumerate(self._outcome.ranks)
        )

    @property
    def proof(self) -> bytes:
        """Proof that the ledger contains the release of this job's key to the worker. Store it for audits.

        It is a C2SP tlog-proof under a checkpoint that a quorum of custodians cosigned.
        """
        return self._outcome.proof.encode()

    @property
    def decided(self) -> bool:
        """Whether a commit quorum has cosigned this checkpoint, which rules out a fork of the ledger.

        This usually takes up to a minute after the job finishes. If the value is false, run `keyquorum ledger verify`
        later. Only that command also checks that your roster is in force.
        """
        return self._outcome.decided

    @property
    def development(self) -> bool:
        """Whether a worker ran on simulated hardware. If so, there is no proof that the data stayed secret."""
        return self._outcome.leaf.development or any(each.leaf.development for each in self._outcome.ranks)

    @property
    def doubts(self) -> dict[str, str]:
        """Custodians with an invalid receipt, each with the reason. The result is valid without them."""
        found = {name: str(error) for name, error in self._outcome.doubts.items()}
        # A custodian could lie only to the ranks that do not sign the result.
        for rank, release in enumerate(self._outcome.ranks[1:], 1):
            for name, error in release.doubts.items():
                found.setdefault(name, f"rank {rank}: {error}")
        return found

    @property
    def exit_code(self) -> int:
        """The exit code of the job's command, as the worker signed it."""
        return self.statement.exit_code

    @property
    def confirmed(self) -> bool:
        """Whether the job's key was confirmed at submission, which means that a quorum agreed on each contribution to
        it."""
        return self._outcome.opening.confirmed

    def save(self, directory: str | os.PathLike[str]) -> tuple[Path, ...]:
        """Write the files to ``directory``, and the log to ``job.log`` if no file has that name.

        If ``directory`` is missing, it is created with mode 0700. Existing files are replaced; each new file appears
        only when it is complete. Links below ``directory`` are never followed. Returns the paths of the written files.
        Raises :class:`UnavailableError` (``STORAGE``).
        """
        root = Path(directory)
        written = []
        try:
            root.mkdir(mode=0o700, parents=True, exist_ok=True)
            for name in self.files:
                with place(root, name, executable=self.files.executable(name)) as file:
                    self.files.copy(name, file)
                written.append(root / name)
            if self.log and "job.log" not in self.files:
                with place(root, "job.log", executable=False) as file:
                    file.write(self.log)
                written.append(root / "job.log")
        except OSError as error:
            raise UnavailableError(
                Reason.STORAGE, f"the result can't be written to {root}", actual=error.strerror
            ) from None
        return tuple(written)

    def close(self) -> None:
        """Discard the decrypted files. They cannot be read afterwards."""
        self.files.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"Result({self.job_id}, {self.statement.outcome}, {len(self.files)} files)"


_WITHHELD = "a grant withholds the details"  # the worker's signed reason
_TRY = "A grant withholds its log. Run it on sample data: keyquorum job try DIR --data NAME=SAMPLE"


def _mentioned_first(names: Sequence[str], log: bytes) -> list[str]:
    end = log[-4096:].decode(errors="replace")
    return sorted(names, key=lambda name: PurePosixPath(name).name.removesuffix(".py") not in end)


class JobFailedError(StateError):
    """The job ran and failed (``JOB_FAILED``), according to the worker's signed statement.

    :attr:`result` contains that verified statement with the exit code, the decrypted log, and any output files.
    """

    def __init__(self, result: Result, left_out: Sequence[str] = ()) -> None:
        statement = result.statement
        self._result = result
        expected, actual = "exit code 0", f"exit code {statement.exit_code}"
        if statement.exit_code == 0:  # for example, only the output was too large
            expected, actual = "outcome completed", f"outcome {statement.outcome}"
        # A job that cannot start has the outcome "refused" also if the cause is its own, such as a missing program.
        reason = statement.reason.removeprefix(f"{Reason.JOB_FAILED}: ")
        has_failed = statement.outcome == "failed" or (statement.outcome == "refused" and reason != statement.reason)
        how = "failed" if has_failed else f"ended as {statement.outcome}"
        message = f"job {result.job_id} {how}" + (f": {reason}" if reason else "")
        if has_failed and (crash := crash_in(result.log)):
            message += f". {crash}"
        if shows_blocked_connection(last_text(result.log, 8192)):
            message += f". {EGRESS_ADVICE.removesuffix('.')}"
        if left_out and has_failed:
            message += f". Left out of its folder: {first_names(_mentioned_first(left_out, result.log))}"
        super().__init__(
            Reason.JOB_FAILED,
            message,
            expected=expected,
            actual=actual,
            next_step=_TRY if _WITHHELD in statement.reason else f"Read its log: keyquorum job logs {result.job_id}",
            details={"job": result.job_id, "outcome": statement.outcome, "exit_code": str(statement.exit_code)},
        )

    def __getstate__(self) -> dict[str, object]:
        # Task queues store pickled errors, so the plaintext stays in this process.
        return {name: value for name, value in vars(self).items() if name != "_result"}

    @property
    def result(self) -> Result:
        """The job's result. It is not included when the error is copied to another process."""
        if "_result" not in vars(self):
            raise AttributeError(f"a pickled error has no result: call client.result({self.details['job']!r}) here")
        return self._result


async def fetch_result(
    copy: Callable[[str, Callable[[bytes], Awaitable[None]], int, bytes], Awaitable[None]],
    outcome: VerifiedOutcome,
    key: DerivedKey,
    *,
    from_cache: bool,
    progress: ProgressCallback,
    only_log: bool = False,
) -> Result:
    """Decrypt the artifacts that the worker's statement names.

    ``copy(kind, write, size, sha256)`` passes an artifact to ``write``, and raises unless it has this size and digest.

    Raises :class:`RefusedError` (``DIGEST``, ``ARTIFACT``, ``BUNDLE``) if an artifact is not the one in the statement,
    and :class:`UnavailableError`.
    """
    job = outcome.binding.job_id
    files: ResultFiles | None = None
    log = bytearray()
    try:
        files = ResultFiles()
        for kind, purpose in (("log", "telemetry"), ("result", "result")):
            digest = outcome.statement.artifacts.get(kind)
            if digest is None or (only_log and kind != "log"):
                continue
            limit = outcome.manifest.resources.output_mib << 20
            _check_size(kind, digest, MAX_LOG if kind == "log" else limit)
            bound = binding(job, kind, outcome.evidence.signing_key)
            take = partial(_keep, log=log) if kind == "log" else partial(_unpack, files=files, limit=limit)
            decrypt = partial(_decrypt, key.purpose_key(purpose), bound, plaintext_size(digest.size), progress, take)
            async with (at_once if digest.size <= SMALL_BYTES else piped)(decrypt) as write:
                await copy(kind, write, digest.size, bytes.fromhex(digest.sha256))
    except OSError as error:
        if files is not None:
            files.close()
        raise UnavailableError(
            Reason.STORAGE,
            "the result can't be stored on this machine",
            actual=error.strerror,
            next_step=f"Check the free space in {tempfile.gettempdir()}, or set TMPDIR to another folder.",
        ) from None
    except BaseException:
        if files is not None:
            files.close()
        raise
    result = Result(outcome, files, bytes(log), from_cache=from_cache)
    if outcome.manifest.resources.gpus and not only_log:
        _warn_about_gpus(result)
    return result


def _warn_about_gpus(result: Result) -> None:
    if UNUSED_GPUS in result.log:
        _LOG.warning(
            "warning: job %s reserved GPUs, but was never seen to use CUDA. Check the device that it computes on",
            result.job_id,
        )
    for gpus in {result.gpus, *(rank.gpus for rank in result.ranks)}:
        if gpus is not None and gpus.contradicts_job:
            _LOG.warning("warning: the GPUs of job %s were %s", result.job_id, gpus)


def _check_size(kind: str, digest: ArtifactDigest, limit: int) -> None:
    # The bundle's headers and padding do not count towards the job's output limit.
    if plaintext_size(digest.size) > 2 * limit + (64 << 20):
        raise MalformedError(
            Reason.TOO_LARGE,
            f"the job's {kind} is larger than its manifest allows",
            expected=f"about {limit} bytes",
            actual=f"{digest.size} bytes",
        )


def _decrypt(
    key: bytes,
    bound: bytes,
    total: int,
    progress: ProgressCallback,
    take: Callable[[DecryptingReader], None],
    source: ByteSource,
) -> None:
    def report(done: int) -> None:
        progress(Progress(Stage.DECRYPT, done, total))

    with DecryptingReader(key, source, bound, progress=report) as reader:
        take(reader)


def _keep(reader: DecryptingReader, log: bytearray) -> None:
    log += reader.readall()


def _unpack(reader: DecryptingReader, files: ResultFiles, limit: int) -> None:
    limits = BundleLimits(max_files=100_000, max_file_bytes=limit, max_total_bytes=limit)
    for file in read_bundle(reader, limits):
        files._add(file.name, file.size, file.executable, file.reader)

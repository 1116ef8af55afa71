"""Job arrays: one job for each index, all from the same folder.

Each job has a manifest and a key of its own, so a worker learns nothing about the results of the others. Only the
first job uploads the folder. The others upload the key of its bundle (docs/spec/bundle.md).
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import operator
import re
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from keyquorum.cluster.arguments import wrong
from keyquorum.cluster.files.own_keys import ProfileKeys
from keyquorum.cluster.progress import ProgressCallback, silent
from keyquorum.jobs.cancelling import has_finished
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.packages import wheels_for
from keyquorum.jobs.folders.folder import JobFolder, read_folder
from keyquorum.jobs.idempotency import files_digest
from keyquorum.jobs.job import ARRAY_INDEX, ARRAY_SIZE, Job
from keyquorum.jobs.outcomes.verify import OpenedJob
from keyquorum.jobs.submitted import SubmittedJob
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.attachments import SHARED, SharedBundle
from keyquorum_core.job.manifest import Subject

MAX_ARRAY: Final = 10_000
_AT_ONCE: Final = 8
_LOG = logging.getLogger("keyquorum")
_RANGE: Final = re.compile(r"([0-9]{1,9})(?:-([0-9]{1,9})(?::([1-9][0-9]{0,8}))?)?")


def indexes_of(array: str | Iterable[int]) -> tuple[int, ...]:
    """The indexes in ``0-99``, ``1,5,7`` or ``0-20:5``, or in a collection. Raises :class:`MalformedError`."""
    try:
        given = itertools.chain.from_iterable(map(_range, array.split(","))) if isinstance(array, str) else array
        found = tuple(map(operator.index, itertools.islice(given, MAX_ARRAY + 1)))
    except (TypeError, ValueError):
        found = ()
    if not 0 < len(set(found)) == len(found) <= MAX_ARRAY or min(found) < 0:
        raise wrong("array", f"at most {MAX_ARRAY} different indexes, such as 0-99, 1,5,7 or 0-20:5", array)
    return found


def _range(text: str) -> range:
    match = _RANGE.fullmatch(text.strip())
    if match is None or not (found := range(int(match[1]), int(match[2] or match[1]) + 1, int(match[3] or 1))):
        raise ValueError(text)
    return found


@dataclass(frozen=True, slots=True)
class ArrayFolder(JobFolder):
    """A folder that was read and hashed once for all jobs of an array. ``submit`` takes it in place of a path."""

    hashed: tuple[Subject, ...] = ()
    """The subjects of the first job, once there is one."""
    digest: bytes = b""
    """Of the files, if the array has an idempotency key."""

    @staticmethod
    def read(
        path: Path,
        progress: ProgressCallback = silent,
        contents: Mapping[str, object] | None = None,
        key: str | None = None,
        own_keys: ProfileKeys | None = None,
    ) -> ArrayFolder:
        found = read_folder(path, partial(wheels_for, progress=progress), contents, own_keys)
        digest = b"" if key is None else files_digest(found, key, progress)
        return ArrayFolder(
            path, found.files, found.settings, digest=digest, read_at=found.read_at, left_out=found.left_out
        )

    def __fspath__(self) -> str:
        return str(self.root)

    def subjects(
        self, known: Mapping[str, str] | None = None, progress: ProgressCallback = silent, blake3: Container[str] = ()
    ) -> tuple[Subject, ...]:
        return self.hashed or JobFolder.subjects(self, known, progress, blake3)

    def uploaded_by(self, job: OpenedJob, key: DerivedKey) -> ArrayFolder:
        """The folder for further jobs, which refer to the bundle of ``job``."""
        shared = SharedBundle(key.purpose_key("bundle"), job.opening.bundle_size, job.opening.bundle_sha256)
        first = job.manifest.options
        apart = {kind: source or job.binding.job_id for kind, source in first.apart.items()}
        options = replace(self.settings.options, executables=first.executables, pins=first.pins, apart=apart)
        options = replace(options, blocks=first.blocks, sources=first.sources)
        settings = replace(self.settings, options=replace(options, folder_of=job.binding.job_id))
        # A push must not give the rest of the array another version of a data set.
        known = {name: first.data[mount] for name, mount in settings.data.items()}
        prepared = tuple(entry for entry in job.manifest.provenance if entry.subject in first.data)
        settings = replace(settings, known_data=known, prepared_data=prepared)
        files = (FolderFile.of(SHARED, shared.encode()),)
        return replace(self, files=files, settings=settings, hashed=job.manifest.subjects)


async def submit_all(
    whole: ArrayFolder,
    indexes: tuple[int, ...],
    submit: Callable[[ArrayFolder, dict[str, str], bool], Awaitable[SubmittedJob]],
    opened: Callable[[str], Awaitable[tuple[OpenedJob, DerivedKey]]],
    *,
    rerun_failed: bool,
) -> dict[int, SubmittedJob]:
    """Call ``submit`` with the variables of each index, and whether to rerun it. After an error, no more are submitted.

    ``opened`` gives a job's documents, with the whole manifest, and its key."""
    done: dict[int, SubmittedJob] = {}
    errors: list[KeyquorumError] = []
    first = min(indexes)

    async def one(folder: ArrayFolder, index: int, rerun: bool) -> None:
        done[index] = await submit(folder, {ARRAY_INDEX: str(index), ARRAY_SIZE: str(len(indexes))}, rerun)

    async def work(folder: ArrayFolder) -> None:
        while not errors and (index := next(pending, None)) is not None:
            try:
                await one(folder, index, rerun_failed)
            except KeyquorumError as error:
                errors.append(error)

    # The job that uploaded the folder identifies the array. So a rerun of the first index refers to that job, too.
    await one(whole, first, rerun=False)
    pending = (index for index in indexes if index != first or (rerun_failed and done[first].job.final))
    try:
        shared = whole.uploaded_by(*await opened(done[first].id))
    except KeyquorumError as error:
        errors.append(error)
    else:
        await asyncio.gather(*(work(shared) for _ in range(_AT_ONCE)))
    if errors:
        errors[0].details["submitted"] = " ".join(f"{index}={job.id}" for index, job in sorted(done.items()))
        errors[
            0
        ].next_step = f"{len(done)} jobs of the array were submitted and continue. {errors[0].next_step}".strip()
        raise errors[0]
    return {index: done[index] for index in indexes}


def first_of_array(job: Job) -> str:
    """The id of the job that uploaded the folder of this job's array. Raises :class:`MalformedError`."""
    if job.array_index is None:
        raise wrong("job", "the id of a job of an array", job.id)
    return job.manifest.options.folder_of or job.id


def by_index(member: Job, listed: Iterable[Job]) -> dict[int, Job]:
    """The newest job for each index, from a list that begins with the newest. It warns if some are missing."""
    jobs: dict[int, Job] = {}
    for job in listed:
        if job.array_index is not None:
            jobs.setdefault(job.array_index, job)
    # The size is signed, so the coordinator cannot hide a job from a cancellation.
    if str(len(jobs)) != (size := member.manifest.options.env.get(ARRAY_SIZE)):
        _LOG.warning("warning: the coordinator lists only %d of the array's %s jobs", len(jobs), size)
    return dict(sorted(jobs.items()))


async def cancel_all(jobs: Mapping[int, Job], cancel: Callable[[str], Awaitable[Job]]) -> dict[int, Job]:
    """Cancel each job. The first error is raised after all of them were tried."""
    cancelled, errors = dict(jobs), list[KeyquorumError]()
    # The last jobs are still in the queue. They would start on the workers that the first ones leave.
    last_first = reversed(cancelled.items())
    # That a job has finished is unverified, so the custodians are told about those too.
    pending = iter(sorted(last_first, key=lambda entry: entry[1].final))

    async def work() -> None:
        for index, job in pending:
            try:
                cancelled[index] = await cancel(job.id)
            except KeyquorumError as error:
                if not has_finished(error):
                    errors.append(error)

    await asyncio.gather(*(work() for _ in range(_AT_ONCE)))
    if errors:
        errors[0].next_step = f"{len(errors)} jobs of the array may still run. Repeat the command."
        raise errors[0]
    return cancelled

"""Runs a job on sample data, without a cluster. The steps are those of ``execution``, with the same code."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

from keyquorum_core.encoding.streams import ByteSource
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import Manifest
from keyquorum_gpu_worker.jobs.attempt.output_files import find_outputs
from keyquorum_gpu_worker.jobs.attempt.outputs import JobOutputs, collect_outputs
from keyquorum_gpu_worker.jobs.environment.provider import Environment, Provider
from keyquorum_gpu_worker.jobs.plaintext import unpack
from keyquorum_gpu_worker.machine.gpus import take_gpus
from keyquorum_gpu_worker.machine.shares import whole_machine
from keyquorum_gpu_worker.sandbox.limits import Grace
from keyquorum_gpu_worker.sandbox.runner import JobRun, run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, choose_base, sweep
from keyquorum_gpu_worker.sandbox.specification import GRACE_SECONDS, Setup, choose_user


def copy_sample(sample: Path, target: Path, user: int | None) -> None:
    """Put a file or folder where a decrypted data set would be. Raises :class:`UnavailableError` (``STORAGE``)."""
    try:
        shutil.copytree(sample, target) if sample.is_dir() else shutil.copy(sample, target)
        for path in (*target.rglob("*"), target):
            path.chmod(0o700 if path.stat().st_mode & 0o100 else 0o600)
            if user is not None:
                os.chown(path, user, user)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{sample} cannot be copied", actual=str(error)[:200]) from None


@contextmanager
def try_job(
    manifest: Manifest,
    key: bytes,
    bundle: ByteSource,
    bound: bytes,
    samples: Mapping[str, Path],
    scratch: Path | None,
    printed: Callable[[bytes], None],
) -> Iterator[tuple[JobRun, JobOutputs]]:
    """Yields how the job ended, and its outputs, which exist until the block ends. Raises :class:`KeyquorumError`.

    ``samples`` has a file or folder for each path of the manifest's option ``data``.
    """
    base = choose_base(scratch)
    sweep(base)  # the folders of trial runs that were killed
    provider, user, stop = Provider(base, f"trial {os.getpid()}"), choose_user(base), threading.Event()
    provider.require(manifest)
    machine = whole_machine(base)
    gpus = take_gpus(machine.gpus, manifest.resources)
    with (
        ScratchFolder(base, user) as folder,
        closing(Environment(provider, manifest, folder, user, stop, lambda event, values: None)) as environment,
    ):
        try:
            unpack(key, bundle, bound, folder, manifest, user)
            mounts = {mount: folder.path / f"data-{number}" for number, mount in enumerate(samples)}
            for mount, sample in samples.items():
                copy_sample(sample, mounts[mount], user)
            log = bytearray()
            try:
                setup = environment.complete(Setup(gpus=gpus, mounts=mounts), log)
            except KeyquorumError:
                printed(bytes(log))
                raise
            resources, grace = machine.limits_for(manifest.resources), Grace(lambda: GRACE_SECONDS)
            run = run_job(
                manifest.entrypoint,
                folder,
                resources,
                user=user,
                cancelled=stop,
                printed=printed,
                setup=setup,
                grace=grace,
            )
            if run.outcome == "completed":
                try:
                    find_outputs(folder, manifest, resources.output_mib)
                except RefusedError as error:
                    run = replace(run, outcome="failed", reason=error.message)
            yield run, collect_outputs(folder, resources.output_mib << 20)
        finally:
            stop.set()  # so that the job's software is not kept

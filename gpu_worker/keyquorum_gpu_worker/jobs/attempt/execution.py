"""Unpacks a job, runs it, and encrypts its output and its log. The job's plaintext exists only during these steps."""

from __future__ import annotations

import asyncio
import io
import signal
import tempfile
import threading
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from functools import partial
from typing import BinaryIO, cast

from keyquorum_core.datasets.outputs import describe_output
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.job.artifact import binding
from keyquorum_core.job.manifest import SMALL_BYTES, Manifest
from keyquorum_core.job.shared_fields import CHANNEL
from keyquorum_gpu_worker.cluster.documents import JobDocuments
from keyquorum_gpu_worker.cluster.heartbeat import Heartbeat
from keyquorum_gpu_worker.cluster.telemetry import TelemetrySender
from keyquorum_gpu_worker.data.data_sets import JobData
from keyquorum_gpu_worker.data.outputs import SealedOutput, seal_data_set
from keyquorum_gpu_worker.jobs.attempt.bundle import find_bundle, revealed, stored_apart
from keyquorum_gpu_worker.jobs.attempt.channel import JobChannel
from keyquorum_gpu_worker.jobs.attempt.checkpoints import LastCheckpoint
from keyquorum_gpu_worker.jobs.attempt.context import JobInterruptedError, JobLostError, Surroundings
from keyquorum_gpu_worker.jobs.attempt.live_artifacts import Interim
from keyquorum_gpu_worker.jobs.attempt.output_files import find_outputs
from keyquorum_gpu_worker.jobs.attempt.outputs import JobOutputs, collect_outputs
from keyquorum_gpu_worker.jobs.environment.items import fetch_items
from keyquorum_gpu_worker.jobs.environment.provider import Environment
from keyquorum_gpu_worker.jobs.outcome import JobOutcome
from keyquorum_gpu_worker.jobs.plaintext import EncryptedArtifact, Unpacking, room_for_files, seal_log, seal_output
from keyquorum_gpu_worker.jobs.time_spent import TimeSpent
from keyquorum_gpu_worker.keys import wipe
from keyquorum_gpu_worker.lease import Stop
from keyquorum_gpu_worker.machine.gpus import take_gpus
from keyquorum_gpu_worker.sandbox.early_start import HeadStart
from keyquorum_gpu_worker.sandbox.limits import Grace
from keyquorum_gpu_worker.sandbox.runner import JobRun, run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, failure
from keyquorum_gpu_worker.sandbox.specification import GRACE_SECONDS, Setup, choose_user
from keyquorum_gpu_worker.sharing.held_results import HeldResultWriter, held_output_mib

_TERMINATED = frozenset({-signal.SIGTERM, 128 + signal.SIGTERM, -signal.SIGKILL})
"""Exit codes of a job that got SIGTERM, of its shell, and of one whose supervisor got it."""
_OF_THIS_MACHINE = frozenset({Reason.STORAGE, Reason.SANDBOX})
"""Reasons why the job's program could not begin here. The worker reports them instead of signing a statement, so that
another worker gets the job."""


def head_start_for(around: Surroundings, manifest: Manifest) -> HeadStart | None:
    """Begin to build the job's sandbox, if it depends on nothing that is encrypted."""
    options = manifest.options
    if manifest.software_id or options.data or "secrets" in manifest.needs or options.egress or options.nodes > 1:
        return None
    setup = Setup(gpus=take_gpus(around.machine.gpus, manifest.resources))
    return HeadStart.begin(around.scratch, around.machine.limits_for(manifest.resources), setup)


class Execution:
    """Runs one job whose key the worker has. ``end`` receives the outcome."""

    def __init__(
        self,
        around: Surroundings,
        documents: JobDocuments,
        key: DerivedKey,
        end: JobOutcome,
        beat: Heartbeat,
        stop: Stop,
        telemetry: TelemetrySender,
        interim: Interim,
        data: JobData,
        head_start: HeadStart | None = None,
        channel: JobChannel | None = None,
    ) -> None:
        self._channel = channel
        self._head_start = head_start
        self._with = around
        self._documents = documents
        self._key = key
        self._end = end
        self._beat = beat
        self._stop = stop
        self._telemetry = telemetry
        self._interim = interim
        self._data = data
        self._begun = False
        self.last_checkpoint: LastCheckpoint | None = None
        """The caller of :meth:`run` uploads it."""
        self.data_sets: list[SealedOutput] = []
        """The job's outputs, which the caller of :meth:`run` uploads too."""
        self._sealed_paths: list[str] = []
        self._limits = around.machine.limits_for(documents.manifest.resources)
        self._result_bytes = self._limits.output_mib << 20
        if data.reviewers:
            self._result_bytes = min(self._result_bytes, held_output_mib(documents.manifest, data.limits) << 20)
        self._is_private = documents.manifest.options.private
        # The coordinator's store accepts a log that is only a little larger than the output limit.
        self._log_bytes = min(around.log_bytes, (documents.manifest.resources.output_mib + 3) << 20)

    async def run(self, files: ExitStack, time_spent: TimeSpent) -> dict[str, EncryptedArtifact]:
        """Returns the encrypted artifacts; ``files`` closes them. Afterwards, there is no plaintext any more."""
        around, end, data = self._with, self._end, self._data
        ahead = self._head_start
        user = ahead.user if ahead else await asyncio.to_thread(choose_user, around.scratch)
        sealed: dict[str, EncryptedArtifact] = {}
        with ExitStack() as stack:
            try:
                folder = ahead.folder if ahead else ScratchFolder(around.scratch, user)
                stack.callback(ahead.close if ahead else folder.remove)
                self._enter("downloading")
                waits = around.waits(self._beat, "downloading")
                with time_spent.on("software"):
                    self._documents = await revealed(around.link, self._documents, self._key, waits)
                manifest = self._documents.manifest
                # Without namespaces, a job can set the modes and times of its software. In the cache, they would
                # carry data to the grantee's next job, or change what reviewed code does.
                environment = Environment(
                    around.provider, manifest, folder, user, self._stop, self._telemetry.note, shared=not data.granted
                )
                stack.callback(environment.close)
                if folder.protection == "none":
                    around.said("the job's folder is on a disk, not in memory", {"folder": str(around.scratch)})
                with time_spent.on("software"):
                    await self._unpack(folder, user, environment)
                    if data.granted:  # the installer handles the grantee's files, and the grantee gets its log
                        await self._install(environment)
                with time_spent.on("data"):
                    await data.decrypt(self._documents, folder, user, waits, self._stop.set)
                with time_spent.on("software"):
                    await self._install(environment)
                holder = await asyncio.to_thread(self._holder, folder, files) if data.reviewers else None
                await self._prepared(environment)
                self._enter("running")
                log, checkpoints = not data.restricted, not data.granted
                async with AsyncExitStack() as saving:
                    with time_spent.on("data"):  # this restores a checkpoint
                        during = self._interim.during(self._key, folder, user, log=log, checkpoints=checkpoints)
                        await saving.enter_async_context(during)
                    with time_spent.on("program"):
                        end.take(run := await self._run(folder, user, environment))
                    self.last_checkpoint = await self._interim.seal_last(run, folder, files)
                self._enter("uploading")
                await self._ended(folder)
                if holder is None:
                    await self._seal_data_sets(folder, files)
                    sealed["result"] = await self._seal_output(folder, files)
                elif end.outcome == "cancelled":  # the grantee chose this moment, so there is nothing to review
                    wipe(end.log)
                    end.log = bytearray()
                else:
                    sealed["result"] = await asyncio.to_thread(self._hold, holder, folder)
            except JobLostError:
                raise
            except KeyquorumError as error:
                if self._begun and data.restricted:  # the job can choose names and numbers in an error
                    wipe(end.log)
                    end.log, end.reason = bytearray(), ""
                    end.exit_code = min(abs(end.exit_code), 1)
                    error = type(error)(error.reason, "a grant withholds the details")
                if self._is_private and (error.expected or error.actual):  # these values can name the job's files
                    end.log += f"[keyquorum: {error}]\n".encode(errors="replace")
                    error = type(error)(error.reason, error.message, next_step=error.next_step)
                if end.outcome == "refused" and error.reason in _OF_THIS_MACHINE:
                    raise error from None
                end.refuse(error)
        await self._last_words(sealed)
        # The log's ciphertext stays in memory, so that this works even if the job's folder was full. An empty log is
        # uploaded, too. Owners refuse a statement without a log, so a log cannot be withheld.
        key, bound = self._sealing("log")
        seal = partial(seal_log, key, end.log, bound, io.BytesIO())
        sealed["log"] = seal() if len(end.log) <= SMALL_BYTES else await asyncio.to_thread(seal)
        return sealed

    # -- the steps that a rank of a job on several machines changes ---------------------------------------------------

    async def _prepared(self, environment: Environment) -> None:
        """The job's files and data are in place."""

    def _setup(self, setup: Setup) -> Setup:
        return setup

    def _stopped_because(self) -> str:
        """Why the program was stopped, if its log and its output are still wanted."""
        return "the job was cancelled while it ran" if self._beat.cancelled else ""

    async def _ended(self, folder: ScratchFolder) -> None:
        """The job's program has ended."""

    def _outputs(self, folder: ScratchFolder) -> JobOutputs:
        return self._data.allowed(collect_outputs(folder, self._result_bytes, self._sealed_paths))

    async def _seal_data_sets(self, folder: ScratchFolder, files: ExitStack) -> None:
        """Seal all outputs of a job that has completed, or none. What is not sealed stays in the result."""
        manifest, job = self._documents.manifest, self._documents.job_id
        if manifest.options.outputs is None or self._end.outcome != "completed":
            return
        limits = self._data.limits_of_outputs(manifest)
        try:
            outputs = await asyncio.to_thread(find_outputs, folder, manifest, self._limits.output_mib)
            sealed = []
            for name, output in outputs.items():
                about = describe_output(manifest, job, self._with.roster.cluster, name, limits)
                sink = files.enter_context(tempfile.TemporaryFile(dir=folder.path))  # noqa: SIM115
                sealed.append(await seal_data_set(output, about, manifest, sink.fileno()))
        except KeyquorumError as error:
            self._refuse_outputs(error)
        except OSError as error:
            self._refuse_outputs(failure("an output could not be encrypted", error))
        else:
            self.data_sets, self._sealed_paths = sealed, [output.root for output in outputs.values()]

    def _refuse_outputs(self, error: KeyquorumError) -> None:
        """The statement is public, so only the log gets the values of the error, which can name files."""
        self._end.log += f"[keyquorum: {error}]\n".encode(errors="replace")
        self._end.refuse(type(error)(error.reason, error.message, next_step=error.next_step))

    async def _last_words(self, sealed: dict[str, EncryptedArtifact]) -> None:
        """Only the log is left to encrypt."""

    def _sealing(self, kind: str) -> tuple[bytes, bytes]:
        """The key and the associated data of the ``result`` or the ``log``."""
        key = self._key.purpose_key("telemetry" if kind == "log" else "result")
        return key, binding(self._documents.job_id, kind, self._end.maker)

    # -- inside -------------------------------------------------------------------------------------------------------

    def _enter(self, step: str) -> None:
        self._beat.enter(step)
        self._telemetry.note("progress", {"step": step})

    async def _unpack(self, folder: ScratchFolder, user: int | None, environment: Environment) -> None:
        link, waits = self._with.link, self._with.waits(self._beat, "downloading")
        bundle = await find_bundle(link, self._documents, self._key, waits)
        unpacking = Unpacking(folder, self._documents.manifest, user, skip_software=environment.cached)
        await self._make_room(folder, environment, bundle.size)
        await bundle.read(link, unpacking.read, waits)
        for part in stored_apart(self._documents, unpacking.parts):
            if not (part.kind == "software" and environment.cached):
                await self._make_room(folder, environment, part.size)
                await part.read(link, unpacking.read, waits)
        if items := unpacking.items:
            await self._make_room(folder, environment, sum(item.size for item in items))
            await fetch_items(link, self._documents.job_id, self._documents.manifest, items, folder.path, user, waits)
            unpacking.note_items()
        packed = self._documents.manifest.options.packed
        if self._data.fixed_modes or unpacking.parts or packed:  # it can then take long
            await asyncio.to_thread(unpacking.finish, fixed_modes=self._data.fixed_modes)
        else:
            unpacking.finish(fixed_modes=False)

    async def _make_room(self, folder: ScratchFolder, environment: Environment, size: int) -> None:
        await asyncio.to_thread(environment.make_room, size + self._data.size)
        room = room_for_files(folder, self._documents.manifest)
        if size > room:
            raise UnavailableError(
                Reason.STORAGE,
                "the scratch folder is too small for the job's files",
                expected=f"{size} free bytes besides those for its output",
                actual=room,
                next_step="Give the worker more memory, or set another `scratch` folder in worker.toml.",
            )

    async def _install(self, environment: Environment) -> None:
        if not environment.to_install:
            return
        self._beat.enter(
            "downloading", f"installing the {'image' if self._documents.manifest.options.image else 'packages'}"
        )
        installing = asyncio.get_running_loop().run_in_executor(None, environment.install, self._end.log)
        try:
            await asyncio.shield(installing)
        except asyncio.CancelledError:  # the installer must not outlive the job's folder
            self._stop.set()
            await asyncio.gather(installing, return_exceptions=True)
            raise

    async def _run(self, folder: ScratchFolder, user: int | None, environment: Environment) -> JobRun:
        manifest = self._documents.manifest
        setup = Setup(gpus=take_gpus(self._with.machine.gpus, manifest.resources), mounts=self._data.mounts)
        if self._channel is not None:
            setup = replace(setup, egress={CHANNEL: self._channel.serve})
        # A grantee could use SIGTERM to skip a step of reviewed code, and such a job has no checkpoint to save.
        self._stop.grace_asked = asked = threading.Event()
        grace = Grace(asked=asked) if self._data.restricted else Grace(self._grace_seconds, asked)
        # The job runs in a thread. This always waits until the thread ends, so that no job outlives its folder.
        running = asyncio.get_running_loop().run_in_executor(
            None,
            lambda: run_job(
                manifest.entrypoint,
                folder,
                self._limits,
                user=user,
                cancelled=self._stop,
                log_bytes=self._log_bytes,
                confined=self._confined,
                using=(lambda used: None) if self._data.restricted else self._telemetry.usage,
                printed=self._interim.printed,
                setup=self._setup(environment.complete(setup, self._end.log)),
                begun=self._head_start,
                grace=grace,
            ),
        )
        try:
            run = await asyncio.shield(running)
            if await self._is_interrupted(run):
                wipe(run.log)
                raise JobInterruptedError(Reason.STATE, "the job was stopped together with its worker")
            if self._is_private:
                run.move_names_to_log()
            run = self._data.screen(run)
        except asyncio.CancelledError:
            self._stop.set()
            await asyncio.wait([running])
            if running.exception() is None:
                wipe(running.result().log)
            raise
        finally:
            self._stop.grace_asked = None
            if asked.is_set():
                self._stop.set()
        # The worker's host reads this log, and may be the grantee's.
        how = {} if self._data.reviewers else {"outcome": run.outcome, "exit_code": run.exit_code}
        self._with.said("job ended", {**how, "seconds": run.seconds})
        lapsed = self._stop.lease is not None and self._stop.lease.over
        if run.outcome == "cancelled" and not lapsed and (why := self._stopped_because()):
            run.reason = why
        elif run.outcome == "cancelled":
            wipe(run.log)
            raise JobLostError(Reason.STATE, run.reason)
        return run

    def _grace_seconds(self) -> float:
        """The lease of a cancelled job is not renewed, and what the job leaves must be encrypted before it expires."""
        lease = self._stop.lease
        return min(GRACE_SECONDS, lease.left / 2) if self._beat.cancelled and lease is not None else GRACE_SECONDS

    async def _is_interrupted(self, run: JobRun) -> bool:
        """Slurm sends SIGTERM to every process of a step. That is no failure of the job."""
        # The host could send the signal, and learn before the review which exit code the job has chosen.
        if self._data.reviewers:
            return False
        if run.outcome != "failed" or run.exit_code not in _TERMINATED:
            return False
        for _ in range(10):  # the worker's own signal may come a moment later
            if self._with.draining():
                return True
            await asyncio.sleep(0.05)
        return False

    def _confined(self, layers: dict[str, object]) -> None:
        self._begun = True
        self._with.said("job confined", {"layers": layers})

    def _holder(self, folder: ScratchFolder, files: ExitStack) -> HeldResultWriter | None:
        documents, data = self._documents, self._data
        try:
            sink = cast(BinaryIO, files.enter_context(tempfile.TemporaryFile(dir=folder.path)))  # noqa: SIM115
            return HeldResultWriter(documents.job_id, documents.manifest, data.reviewers, data.limits, sink)
        except OSError as error:
            raise failure("the result could not be encrypted", error) from None

    def _hold(self, holder: HeldResultWriter, folder: ScratchFolder) -> EncryptedArtifact:
        """Encrypt the output for review. Whatever is wrong with it, only the reviewers learn it."""
        end, output = self._end, JobOutputs({}, "", too_large=False)
        try:
            output = self._outputs(folder)
            end.take_outputs(output.summary, too_large=output.too_large)
        except KeyquorumError as error:
            end.refuse(error)
        except OSError:
            end.refuse(UnavailableError(Reason.STORAGE, "the job's output cannot be read"))
        return holder.seal(end, output.files)

    async def _seal_output(self, folder: ScratchFolder, files: ExitStack) -> EncryptedArtifact:
        """Encrypt the job's output. A failed job's output may show the cause, so it is delivered, too."""

        def seal(sink: BinaryIO) -> EncryptedArtifact:
            output = self._outputs(folder)
            self._end.take_outputs(output.summary, too_large=output.too_large)
            key, bound = self._sealing("result")
            return seal_output(key, output.files, bound, sink)

        try:
            # The file has no name. It remains until it is closed, also when the folder has been removed.
            sink = cast(BinaryIO, tempfile.TemporaryFile(dir=folder.path))  # noqa: SIM115 - the stack closes it
            files.enter_context(sink)
            return await asyncio.to_thread(seal, sink)
        except OSError as error:
            raise failure("the result could not be encrypted", error) from None

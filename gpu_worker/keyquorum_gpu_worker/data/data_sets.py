"""Decrypts a job's data sets, and limits its outputs to those that their grants allow (docs/spec/grant.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from keyquorum_core.datasets.grant import Grant, needs_grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.outputs import InheritedLimits, inherit_limits
from keyquorum_core.datasets.parts import DataInput, DataSetParts, SameKeys, inputs_digest, job_inputs
from keyquorum_core.datasets.review import Reviewer
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import Manifest
from keyquorum_gpu_worker.cluster.documents import JobDocuments
from keyquorum_gpu_worker.data.download import load_data_set
from keyquorum_gpu_worker.data.streaming.mounting import mount_data_set
from keyquorum_gpu_worker.jobs.attempt.context import Surroundings
from keyquorum_gpu_worker.jobs.attempt.outputs import JobOutputs
from keyquorum_gpu_worker.jobs.plaintext import room_for_files
from keyquorum_gpu_worker.keys import wipe
from keyquorum_gpu_worker.sandbox import fuse
from keyquorum_gpu_worker.sandbox.runner import JobRun
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from keyquorum_protos.v1 import sealing_pb2 as pb
from keyquorum_protos.v1.sealing_pb2_grpc import SealingStub
from keyquorum_runtime.blocks.transfer import CONNECTIONS
from keyquorum_runtime.caller.transfer import Waits
from keyquorum_runtime.rpc.unverified import to_verify


class JobData:
    """The data sets of one attempt. For a job without any, it changes nothing."""

    def __init__(self, around: Surroundings) -> None:
        self._with = around
        self._asked = False
        self.same_keys = SameKeys()
        self._first: DataSetParts | None = None
        self.granted = False
        """Whether the job reads data of another owner."""
        self.spends_run = False
        """Whether a grant limits its runs."""
        self.limits: dict[str, int] | None = None
        """The only files that may leave, each with its largest size. None if there is no limit."""
        self.fixed_modes = False
        """Whether a grant's code digest covers which files are executable."""
        self.reviewers: tuple[Reviewer, ...] = ()
        """The data owners who see the result first."""
        self._completed = self._streamed = False
        self._failure: KeyquorumError | None = None
        self.mounts: dict[str, Path] = {}
        self.inputs = b""
        """The digest of the headers and grants of the first release."""
        self._stalls: list[Callable[[], float]] = []
        self._inherited: InheritedLimits | None = None

    async def parts(self, documents: JobDocuments) -> DataSetParts | None:
        """The collector for the next release. It gets parts only if custodians have checked exactly these grants."""
        link, options, supplied = self._with.link, documents.manifest.options, []
        if options.data:
            answer = to_verify(
                await link.unary(SealingStub(link.channel).GetJobData, pb.GetJobDataRequest(job_id=documents.job_id))
            )
            supplied = [DataInput(each.header, each.grant) for each in answer.data]
        elif not options.sealed_key:
            return None
        inputs = job_inputs(documents.manifest, supplied)
        parts = await asyncio.to_thread(DataSetParts, inputs, gives_key=bool(options.sealed_key))
        # Otherwise the coordinator could seal other data itself, and let a corrupt custodian answer with its parts.
        if tuple(each.digest for each in parts.headers[parts.gives_key :]) != options.data_sets:
            raise RefusedError(Reason.DIGEST, "the coordinator sent headers of other data sets than the manifest names")
        grants = [
            Grant.open(each.grant, header)
            for each, header in zip(inputs, parts.headers, strict=True)
            if _is_under_grant(header, each, documents.manifest)
        ]
        reviewers = _reviewers(grants, parts.headers)
        if reviewers and options.egress:  # a connection would carry the data past the review
            raise RefusedError(Reason.GRANT, "a grant has the results reviewed, so it allows no connections")
        # Custodians of an earlier release take the channel's name for an ordinary egress.
        if grants and options.has_channel:
            raise RefusedError(Reason.GRANT, "no grant covers calls to a running job")
        # The job would choose which blocks it reads, and so send the data to whoever watches the store.
        if options.stream and (reviewers or _limits(grants) is not None):
            raise RefusedError(
                Reason.GRANT, "a grant limits the outputs, so it allows no streaming", next_step="Remove `stream`."
            )
        if options.outputs is not None:
            # An output would be a copy that no grant limits. Another owner can have the name of the job's owner.
            if grants:
                raise RefusedError(Reason.GRANT, "a job that reads another owner's data cannot make data sets")
            read = [header.description for header in parts.headers[parts.gives_key :]]
            self._inherited = inherit_limits(documents.manifest.owner, documents.manifest, read)
        self._streamed = options.stream
        if not self._asked:
            self.reviewers, self.inputs = reviewers, inputs_digest(inputs)
            self._asked, self._first, self.granted, self.limits = True, parts, bool(grants), _limits(grants)
            self.spends_run = any(grant.runs for grant in grants)
            self.fixed_modes = any(grant.fixes_modes for grant in grants)
        elif _limits(grants) != self.limits or reviewers != self.reviewers:
            raise RefusedError(
                Reason.GRANT, "a grant with other outputs has replaced the job's", next_step="Submit the job again."
            )
        # A job that the new grant refuses could outlive its revoked one. Only this worker has seen its files.
        elif not self.fixed_modes and any(grant.fixes_modes for grant in grants):
            raise RefusedError(
                Reason.GRANT, "a grant that covers file modes has replaced the job's", next_step="Submit the job again."
            )
        return parts

    def limits_of_outputs(self, manifest: Manifest) -> InheritedLimits:
        """What the job's outputs inherit from the headers that the custodians have checked."""
        if not manifest.options.data:
            return inherit_limits(manifest.owner, manifest, ())
        assert self._inherited is not None  # noqa: S101 - the job's key came with its data sets
        return self._inherited

    @property
    def restricted(self) -> bool:
        """Whether nothing that the job chose may leave, other than in its result."""
        return self.limits is not None or bool(self.reviewers)

    def require_sandbox(self) -> None:
        """Raises :class:`RefusedError` (``UNSUPPORTED``) if this worker's sandbox cannot enforce the grants' limits."""
        if not self.restricted:
            return
        layers = self._with.provider.layers
        # Another user alone can still write to the machine's /tmp, where the grantee's next job reads.
        if not (layers["landlock"] or layers["own_root"]):
            raise RefusedError(
                Reason.UNSUPPORTED,
                "a grant limits the job's outputs, but this worker has neither Landlock nor namespaces",
                next_step="Use a worker with one of them.",
            )
        # The grantee's other job would see this one's locks on files such as /dev/null, also with namespaces.
        if self._with.beside_others:
            raise RefusedError(
                Reason.UNSUPPORTED,
                "a grant limits the job's outputs, but this worker runs several jobs that can signal to each other",
                next_step="Use a worker that runs without --jobs.",
            )

    @property
    def size(self) -> int:
        """About how many bytes :meth:`decrypt` will write."""
        headers = self._first.headers if self._first and not self._streamed else ()
        return sum(each.description.body_size for each in headers)

    async def decrypt(
        self, documents: JobDocuments, folder: ScratchFolder, user: int | None, waits: Waits, stop: Callable[[], None]
    ) -> None:
        """Download and decrypt the data sets into the job's folder, set :attr:`mounts`, and forget their keys.

        Streamed ones are only mounted, and keep their keys until the folder is removed. If one of them fails later,
        ``stop`` is called, and :meth:`screen` raises the error."""
        parts, size, manifest = self._first, self.size, documents.manifest
        self._first = None
        if parts is None:
            return
        room = room_for_files(folder, manifest)
        if size > room:
            raise UnavailableError(
                Reason.STORAGE,
                "the scratch folder is too small for the job's data sets",
                expected=f"{size} free bytes in addition to those for its output",
                actual=room,
                next_step="Give the worker more memory, or set another `scratch` folder in worker.toml.",
            )
        for number, header in list(enumerate(parts.headers))[parts.gives_key :]:
            target = folder.path / f"data-{number}"
            self.mounts |= {mount: target for mount, each in manifest.options.data.items() if each == header.digest}
            if self._streamed:
                link, failed = self._with.link, partial(self._fail, stop)
                stalls = await mount_data_set(
                    link,
                    link.config,
                    documents.job_id,
                    header,
                    parts.key(number),
                    target,
                    mount=fuse.mount_for_job,
                    user=user,
                    group=user,
                    room=self._with.machine.limits_for(manifest.resources).memory_mib << 20,
                    until=manifest.not_after,
                    waits=self._wait,
                    failed=failed,
                )
                self._stalls.append(stalls)
                continue
            await load_data_set(
                self._with.link,
                self._with.link.config,
                documents.job_id,
                header,
                parts.key(number),
                target,
                threads=max(CONNECTIONS, self._with.machine.limits_for(manifest.resources).cpus),
                user=user,
                room=room_for_files(folder, manifest),
                until=manifest.not_after,
                waits=waits,
            )

    @property
    def stalled_seconds(self) -> float:
        """For how long the program has waited for streamed data sets."""
        return sum(stalls() for stalls in self._stalls)

    def forget(self) -> None:
        """Drop the keys of the data sets, if the job has ended before :meth:`decrypt`."""
        self._first, self._stalls = None, []

    def _wait(self, error: KeyquorumError) -> None:
        self._with.said("waiting for a data set", error.as_dict())

    def _fail(self, stop: Callable[[], None], error: KeyquorumError) -> None:
        self._failure = self._failure or error
        stop()

    def screen(self, run: JobRun) -> JobRun:
        """Remove all text and numbers that the job chose, if its outputs are limited."""
        if self._failure is not None:
            wipe(run.log)
            raise self._failure
        self._completed = run.outcome == "completed" and run.exit_code == 0
        if self.limits is not None:
            wipe(run.log)
            run.log = bytearray(f"The log is withheld. Grants allow only: {', '.join(sorted(self.limits))}\n".encode())
            run.exit_code = int(run.exit_code != 0)
            run.reason = "" if run.outcome == "completed" else "a grant withholds the details"
        return run

    def allowed(self, outputs: JobOutputs) -> JobOutputs:
        """The outputs that may leave. Under limits, nothing is said about the others."""
        if self.limits is None:
            return outputs
        # The grantee can stop a job between two reviewed steps, by cancelling it or by starving it.
        if not self._completed:
            return JobOutputs({}, "", too_large=False)
        # The host could let a read fail, and no note would say that the result lacks a file.
        if outputs.disk_failed:
            raise UnavailableError(Reason.STORAGE, "the job's output cannot be read")
        files = {name: (path, size, False) for name, (path, size, _) in outputs.files.items() if name in self.limits}
        if any(size > self.limits[name] for name, (_, size, _) in files.items()):
            raise RefusedError(Reason.TOO_LARGE, "an output is larger than a grant allows")
        return JobOutputs(files, "", too_large=False)


def _is_under_grant(header: DataSetHeader, given: DataInput, manifest: Manifest) -> bool:
    """Whether custodians can have opened the data because of a grant, so that its limits apply."""
    if given.grant:
        about = header.description
        return (about.owner, about.owner_identity) != (manifest.owner, manifest.owner_identity)
    return needs_grant(header, manifest.owner, manifest.owner_identity, manifest.delegate)


def _limits(grants: Sequence[Grant]) -> dict[str, int] | None:
    """The outputs that every grant allows."""
    limits = [grant.outputs for grant in grants if grant.outputs]
    if not limits:
        return None
    return {name: min(each[name] for each in limits) for name in limits[0] if all(name in each for each in limits)}


def _reviewers(grants: Sequence[Grant], headers: Sequence[DataSetHeader]) -> tuple[Reviewer, ...]:
    """Each data owner whose grant asks for a review, once. All values come from documents that this owner signed."""
    about = {header.digest: header.description for header in headers}
    found: dict[str, Reviewer] = {}
    for grant in grants:
        if grant.review_outputs:
            owner = about[grant.data_sha256]
            reviewer = Reviewer(owner.owner, grant.signer or owner.owner_identity, grant.review_outputs)
            if found.setdefault(reviewer.name, reviewer) != reviewer:
                raise RefusedError(Reason.GRANT, f"the grants of {reviewer.name} name different keys for the review")
    return tuple(found.values())

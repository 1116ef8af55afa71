"""The ``PolicyAdvice`` service: says early what this custodian would refuse. It never permits or records anything."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from keyquorum_core.attestation.reference import REFERENCE_VALUES, ReferenceValues
from keyquorum_core.attestation.roles import WORKER
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.encoding.names import within
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.shared_fields import MAX_DATA_SETS
from keyquorum_core.policy.advice import known_classifications
from keyquorum_core.policy.early_denials import require_possible
from keyquorum_core.policy.facts import DataFacts, JobFacts
from keyquorum_core.release.key_request import open_owned, peek_request
from keyquorum_custodian.decide.ceremonies.context import Offload
from keyquorum_custodian.dry_runs.stored_subjects import read_stored
from keyquorum_custodian.dry_runs.verdicts import VerdictCache
from keyquorum_custodian.keys.seeds import can_open
from keyquorum_custodian.node import CustodianNode
from keyquorum_protos.v1 import advice_pb2 as pb
from keyquorum_protos.v1 import advice_pb2_grpc as rpc
from keyquorum_protos.v1.outlook_pb2 import ShowSubjectsRequest, ShowSubjectsResponse
from keyquorum_runtime.readiness.subjects import HANDLE, split_handles
from keyquorum_runtime.rpc.errors import to_status

_MAX_SHOWN = 100
_Context = Any


class AdviceService(rpc.PolicyAdviceServicer):
    """``work`` runs the slow steps, so that releases do not wait."""

    def __init__(self, node: CustodianNode, work: Offload, verdicts: VerdictCache) -> None:
        self._verdicts = verdicts
        self._node = node
        self._work = work

    async def Foresee(self, request: pb.ForeseeRequest, context: _Context) -> pb.ForeseeResponse:
        within(len(request.headers), "number of data sets", 0, MAX_DATA_SETS)
        claimed = await self._work(peek_request, request.manifest)
        owner = self._node.control.identity(claimed.document.owner)
        manifest, headers = await self._work(_read, request.manifest, owner, list(request.headers))
        data = [DataFacts.of(each.description) for each in headers]
        engine, situation = self._node.policy.in_force()
        reference = self._node.bulletins.accepted(REFERENCE_VALUES)
        try:
            self._node.gate.dry_run().require_delegated(manifest, headers)
            await self._work(require_possible, engine.policies, situation, JobFacts.of(manifest), data)
            if reference is not None:
                _require_known_image(manifest, reference.value)
        except RefusedError as error:
            return pb.ForeseeResponse(refusal=to_status(error))
        return pb.ForeseeResponse()

    async def ListClassifications(
        self, request: pb.ListClassificationsRequest, context: _Context
    ) -> pb.ListClassificationsResponse:
        engine, _ = self._node.policy.in_force()
        names = known_classifications(engine.policies)
        return pb.ListClassificationsResponse(names=sorted(names or ()), unlimited=names is None)

    async def TryHeader(self, request: pb.TryHeaderRequest, context: _Context) -> pb.TryHeaderResponse:
        header = await self._work(DataSetHeader.open, request.header)
        try:
            epoch = self._node.epochs.active(header.key_id, header.epoch)
            return pb.TryHeaderResponse(foreign=not await can_open(epoch, header))
        except (RefusedError, StateError):
            return pb.TryHeaderResponse()

    async def ShowSubjects(self, request: ShowSubjectsRequest, context: _Context) -> ShowSubjectsResponse:
        within(len(request.documents), "number of subjects", 0, _MAX_SHOWN)
        handles, read = split_handles(request.handles), {}
        for each in request.documents:
            within(len(each.handle), "length of a handle", HANDLE, HANDLE)
            read[each.handle] = await self._work(read_stored, each)  # one at a time, so that ceremonies need not wait
        self._verdicts.keep(read)
        return ShowSubjectsResponse(missing=b"".join(self._verdicts.missing(handles)[:_MAX_SHOWN]))


def _read(envelope: bytes, owner: PublicIdentity, headers: Sequence[bytes]) -> tuple[Manifest, list[DataSetHeader]]:
    """The manifest must be signed, so that a coordinator cannot explore the policy with jobs that it invents."""
    manifest = open_owned(envelope, owner).document
    if not isinstance(manifest, Manifest):
        raise RefusedError(Reason.WRONG_JOB, "this is a key request, not a manifest")
    own = [each for each in map(DataSetHeader.open, headers) if each.digest in manifest.options.data_sets]
    return manifest, own


def _require_known_image(manifest: Manifest, reference: ReferenceValues) -> None:
    wanted = manifest.options.worker_images
    accepted = {name for _, name, roles in reference.images() if name and (roles is None or WORKER in roles)}
    if wanted and accepted.isdisjoint(wanted):
        raise RefusedError(
            Reason.MEASUREMENT,
            "the reference values accept none of the job's images as a job worker",
            expected=", ".join(sorted(accepted))[:1000] or "reference values that name their images",
            actual=", ".join(wanted),
            next_step="Change `worker_images` in job.toml.",
        )

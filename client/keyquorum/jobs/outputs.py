"""The owner's part in a job's outputs: it asks for them in the manifest, and signs their headers afterwards.

No byte of an output passes through this machine, and it never has an output's key (docs/spec/outputs.md).
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from keyquorum.cluster.keys import KeyRecord
from keyquorum.cluster.session import Session
from keyquorum.data.sealed.key_release import sealing_key_of
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum.sharing.grants.named_data import fetch_header
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.datasets.outputs import UnsignedHeader, inherit_limits
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.outputs import OutputRequest
from keyquorum_protos.v1 import data_store_pb2 as pb
from keyquorum_protos.v1.data_store_pb2_grpc import DataStoreStub
from keyquorum_runtime.rpc.unverified import to_verify

if TYPE_CHECKING:
    from keyquorum.data.store import DataSet
    from keyquorum.jobs.outcomes.verify import VerifiedOutcome

_LOG = logging.getLogger("keyquorum")


async def check_outputs(session: Session, settings: JobSettings) -> None:
    """Refuse at home what the worker would refuse. Raises the errors of :func:`inherit_limits`."""
    session.profile.roster.require_at_least("0.6", "a job with `[outputs]`")
    owner = await session.unlocked("owner")
    inputs = [(await fetch_header(session, reference)).description for reference in settings.data]
    inherit_limits(owner.name, settings, inputs)


async def with_outputs(session: Session, settings: JobSettings, record: KeyRecord) -> JobSettings:
    """The settings with the manifest's option. ``record`` is the newest epoch, so no input has a later one."""
    sealing_key = await sealing_key_of(session, record, reuse=True)
    sealing_key.require_confirmed()  # the output will be the only copy
    request = OutputRequest(dict(settings.outputs), sealing_key.publics)
    return replace(settings, options=replace(settings.options, outputs=request))


async def name_outputs(session: Session, outcome: VerifiedOutcome) -> dict[str, DataSet]:
    """Make each output the newest version of its data set, unless it is a version already.

    Raises :class:`RefusedError` (``DIGEST``, ``WRONG_JOB``) unless the worker has signed for a header, and the errors
    of a push."""
    job, promised = outcome.binding.job_id, outcome.statement.outputs
    owner = await session.unlocked("owner")
    # A member who may only submit could otherwise have the reader of its result replace any data set.
    if not _has_submitted(owner, outcome.manifest):
        _LOG.warning("warning: only the submitter of job %s can name its outputs: %s", job, ", ".join(promised))
        return {}
    headers = await _unsigned_headers(session, outcome)
    named = {}
    for name in promised:
        if name not in headers:
            _LOG.warning("warning: output %s of job %s is no longer stored, so that name means other data", name, job)
            continue
        try:
            named[name] = await _name(session, headers[name], owner)
        except KeyquorumError as error:
            error.details["job"] = job
            again = f"Output {name} stays stored. Then name it with: keyquorum job result {job}"
            error.next_step = f"{error.next_step.rstrip('.')}. {again}" if error.next_step else again
            raise
    return named


def _has_submitted(caller: LoadedKeys, manifest: Manifest) -> bool:
    """A workload has another identity in each process, so delegates are compared by name."""
    return getattr(caller.delegate, "name", None) == getattr(manifest.delegate, "name", None)


async def _unsigned_headers(session: Session, outcome: VerifiedOutcome) -> dict[str, UnsignedHeader]:
    job, connection = outcome.binding.job_id, session.connection("owner")
    answer = await connection.unary(DataStoreStub(connection.channel).GetOutputs, pb.GetOutputsRequest(job_id=job))
    headers = {}
    for encoded in to_verify(answer).unsigned_headers:
        header = await asyncio.to_thread(UnsignedHeader.parse, encoded)
        name = header.description.name
        if name not in outcome.statement.outputs:  # an earlier attempt has left it
            continue
        # The coordinator could have the owner sign data that the coordinator has sealed itself.
        if header.sha256 != outcome.statement.outputs[name]:
            raise RefusedError(Reason.DIGEST, f"the coordinator sent another output {name} than the worker has signed")
        header.require_of(outcome.manifest, job, session.profile.roster.cluster)
        headers[name] = header
    return headers


async def _name(session: Session, unsigned: UnsignedHeader, owner: LoadedKeys) -> DataSet:
    from keyquorum.data.store import Store
    from keyquorum.data.versions import commit_version

    store = Store(session)
    # After a rewrap, the worker's header is outdated. So a version that a quorum confirms is left as it is.
    with suppress(StateError):
        stored = await store.get(unsigned.digest)
        if stored.claimed_version:
            version = await store.meant(f"{stored.facts.name}@{stored.claimed_version}")
            if version.header.digest == unsigned.digest and version.facts.complete:
                return version.facts
    return await commit_version(session, await asyncio.to_thread(unsigned.signed, owner.identity))

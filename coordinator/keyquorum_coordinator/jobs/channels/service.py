"""The gRPC service ``Channels``: who may wait for a job or service, and who may call it (docs/spec/channel.md).

These checks only keep strangers from taking a channel's place. The two ends authenticate each other themselves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import grpc.aio
from grpc_status import rpc_status

from keyquorum_coordinator.api.access import require_own_job
from keyquorum_coordinator.api.messages import release_message
from keyquorum_coordinator.api.requests.jobs import JobRequests
from keyquorum_coordinator.config import Trust
from keyquorum_coordinator.jobs.admission import facts_of
from keyquorum_coordinator.jobs.channels.switchboard import Switchboard
from keyquorum_coordinator.jobs.stored.records import StoredJob
from keyquorum_coordinator.services import agents, store
from keyquorum_core.encoding.names import JOB_ID, check
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_protos.v1 import channels_pb2 as pb
from keyquorum_protos.v1 import channels_pb2_grpc as rpc
from keyquorum_protos.v1.coordinator_pb2 import Outcome
from keyquorum_runtime.caller.channel import STARTING
from keyquorum_runtime.rpc.errors import to_status
from keyquorum_runtime.rpc.guard import peer_of
from keyquorum_runtime.rpc.key_exchange import HybridOnly
from keyquorum_runtime.tls.connections import open_server_credentials, server_options

ACCEPT: Final = "/keyquorum.v1.Channels/Accept"
CONNECT: Final = "/keyquorum.v1.Channels/Connect"
CHANNEL_ROLES: Final = {"/keyquorum.v1.Channels/": frozenset({"worker"}), CONNECT: frozenset({"owner"})}
_TARGET_SECONDS: Final = 10
_MAX_USERS: Final = 1024  # channels of callers without a certificate
_MAX_MESSAGE: Final = (2 << 20) + (64 << 10)  # a handshake can have a public key of 2 MiB


class ChannelsService(rpc.ChannelsServicer):
    """``clock`` returns unix seconds."""

    def __init__(self, job_requests: JobRequests, clock: Callable[[], float]) -> None:
        self._job_requests = job_requests
        self._database = job_requests.jobs.database
        self._clock = clock
        self._switchboard = Switchboard(job_requests.stopping)
        self.users_port = 0
        """The port of ``channels_listen``, or 0."""

    def dismiss_workers(self) -> None:
        """See :meth:`Switchboard.dismiss`."""
        self._switchboard.dismiss()

    async def Prove(self, request: pb.ProveRequest, context: Any) -> Outcome:
        releases = self._job_requests.releases
        await releases.written(request.job_id)
        found = releases.for_channels.get((request.job_id, peer_of(context).name, request.recipient_sha256))
        if found is None:
            raise StateError(Reason.NOT_FOUND, "this coordinator has no recent release to this key")
        manifest, record = found
        proof = release_message(record, await releases.proof(record))
        proof.job.manifest = manifest
        return proof

    async def Accept(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        target = await _target(context)
        check(JOB_ID, target, "id of a job or service")
        worker = peer_of(context).name
        job = await self._database.read(partial(store.run_by, target, worker, int(self._clock())))
        _require_channel(job or await self._job_requests.jobs.held(target, worker))
        await self._switchboard.accept(target, context)

    async def Connect(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        peer = peer_of(context)
        job = await self._job_requests.owned(peer, await _target(context))
        require_own_job(peer, job)
        _require_channel(job)
        await self._switchboard.connect(job.job_id, context)

    async def connect_user(self, requests: Any, context: Any) -> None:
        """``Connect`` for anyone. It reaches only services."""
        try:
            find = partial(store.with_port, await _target(context), int(self._clock()))
            await self._connect_to_service(await self._database.read(find), context)
        except KeyquorumError as error:
            await context.abort_with_status(rpc_status.to_status(to_status(error)))

    async def _connect_to_service(self, service_id: str, context: Any) -> None:
        try:
            await self._switchboard.connect(service_id, context)
        except UnavailableError:
            if not await self._database.read(partial(agents.is_starting, service_id, int(self._clock()))):
                raise
            raise UnavailableError(
                Reason.UNAVAILABLE,
                f"an agent is still starting service {service_id}",
                next_step="Try again when it has started.",
                details={STARTING: "true"},
            ) from None


async def _target(context: Any) -> str:
    try:
        async with asyncio.timeout(_TARGET_SECONDS):
            first = await context.read()
    except TimeoutError:
        first = None
    if not isinstance(first, pb.ChannelData):
        raise MalformedError(Reason.MALFORMED, "the first message of a channel must name its target")
    return first.target


def _require_channel(job: StoredJob) -> None:
    if not facts_of(job).manifest.options.has_channel:
        raise RefusedError(Reason.POLICY, f"the manifest of {job.job_id} declares no channel")


def listen_for_users(channels: ChannelsService, address: str, trust: Trust) -> grpc.aio.Server:
    """A server for the users of services that is not started yet. Raises ``UNAVAILABLE``."""
    limits = {"grpc.max_receive_message_length": _MAX_MESSAGE, "grpc.max_connection_idle_ms": 60_000}
    options = list((dict(server_options()) | limits).items())
    server = grpc.aio.server(interceptors=[HybridOnly()], options=options, maximum_concurrent_rpcs=_MAX_USERS)
    connect = grpc.stream_stream_rpc_method_handler(
        channels.connect_user, pb.ChannelData.FromString, pb.ChannelData.SerializeToString
    )
    handler = grpc.method_handlers_generic_handler("keyquorum.v1.Channels", {"Connect": connect})
    server.add_generic_rpc_handlers([handler])
    try:
        channels.users_port = server.add_secure_port(address, open_server_credentials(trust.tls))
    except RuntimeError:
        raise UnavailableError(
            Reason.UNAVAILABLE,
            f"can't listen on {address}",
            next_step="Check that channels_listen belongs to this machine and that no other process uses the port",
        ) from None
    return server

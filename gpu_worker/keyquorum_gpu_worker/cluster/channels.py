"""The worker's end of the channels to one job or one version of a service (docs/spec/channel.md).

Invariants:

- The handshake uses the digest of the manifest that this worker runs, and the key that its evidence names.
- Nothing reaches the program before the caller's first valid record, and nothing passes after the lease.
"""

from __future__ import annotations

import asyncio
import hashlib
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from typing import Final, NoReturn

from keyquorum_core.channel import ChannelRecords, RecordKind, answer_hello
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.operators.roster import Roster
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.config import load_tls
from keyquorum_protos.v1.channels_pb2 import ChannelData, ProveRequest
from keyquorum_protos.v1.channels_pb2_grpc import ChannelsStub
from keyquorum_runtime.caller.channel import HANDSHAKE_SECONDS, Channel, Stream, carry
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.rpc.unverified import as_unverified, to_verify
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.waiting import end_tasks, set_within

_MAX_CHANNELS: Final = 256
_SPARES_PER_CALLER: Final = 4
_MAX_SPARES: Final = 64
_SPARE_SECONDS: Final = 5.0  # coordinators limit the waiting streams of all workers together
_FIRST_PAUSE: Final = 0.05
_LONGEST_PAUSE: Final = 2.0
_RENEW_PAUSE: Final = 30.0  # a coordinator that shows no proof must not use up the owner's quota


@dataclass(frozen=True, slots=True)
class ChannelTarget:
    """What a channel leads to. ``owner_key`` is that of a job's manifest, and None for a service."""

    binding: JobBinding
    key: RecipientKey
    owner_key: bytes | None
    connect: Callable[[], Awaitable[socket.socket]]
    is_over: Callable[[], bool]
    """Whether the lease has expired."""


class _LeasedChannel(Channel):
    def __init__(self, stream: Stream, records: ChannelRecords, is_over: Callable[[], bool]) -> None:
        super().__init__(stream, records)
        self._is_over = is_over

    def _require_valid(self) -> None:
        if self._is_over():
            raise RefusedError(Reason.LEASE, "the lease has expired")


class ChannelEnd:
    """Waits for callers at each coordinator. Setting ``renew_now`` must start a renewal of the lease."""

    def __init__(
        self, link: CoordinatorLink, roster: Callable[[], Roster], program: ChannelTarget, renew_now: asyncio.Event
    ) -> None:
        self._link = link
        self._roster = roster
        self._program = program
        self._renew_now = renew_now
        self._log = logger().bind(id=program.binding.job_id)
        self._proof = b""
        self._proved = asyncio.Event()
        """It is set and replaced at each new proof."""
        self._leased = asyncio.Event()
        # The stream that waits at each other coordinator must not take a place from the callers of this one.
        self._places = asyncio.Semaphore(_MAX_CHANNELS + len(link.config.other_coordinators))
        self._channels: set[asyncio.Task[None]] = set()
        self._joined: asyncio.Task[object] | None = None

    def leased(self) -> None:
        """Note that the lease was renewed. Callers need its proof before the earlier one is too old."""
        self._leased.set()

    async def run(self, started: Awaitable[object] | None = None) -> None:
        """Take callers as soon as the program has ``started``. Cancel this to end all channels."""
        tasks: list[asyncio.Task[None]] = [asyncio.create_task(self._keep_proof())]
        try:
            if started is not None:
                await started
            config = self._link.config
            if config.other_coordinators:  # the worker's own link can move between them
                places = (config.coordinator_name, config.coordinator), *config.other_coordinators
                tasks += [asyncio.create_task(self._wait_at_address(*place)) for place in places]
            else:
                tasks.append(asyncio.create_task(self._wait_at(self._link)))
            await asyncio.gather(*tasks)
        finally:
            await end_tasks(tasks)
            await end_tasks(self._channels)

    async def _keep_proof(self) -> NoReturn:
        leaf = b""
        renew_at = 0.0
        while True:
            self._leased.clear()
            try:
                leaf, self._proof = await self._newer_proof(leaf)
            except KeyquorumError as error:  # the coordinator of the release may have stopped
                self._log.warning("the channel has no proof of the newest lease", **error.as_dict())
                if not await set_within(self._leased, max(0.0, renew_at - time.monotonic())):
                    renew_at = time.monotonic() + _RENEW_PAUSE
                    self._renew_now.set()
            else:
                proved, self._proved = self._proved, asyncio.Event()
                proved.set()
            await self._leased.wait()

    async def _newer_proof(self, known_leaf: bytes) -> tuple[bytes, bytes]:
        """The leaf and the proof of the latest release. Only callers verify them."""
        link = self._link
        recipient = hashlib.sha256(self._program.key.public).hexdigest()
        request = ProveRequest(job_id=self._program.binding.job_id, recipient_sha256=recipient)
        backoff = Backoff(retries=6, first=_FIRST_PAUSE)
        while True:
            with suppress(StateError):
                proof = to_verify(await link.unary(ChannelsStub(link.channel).Prove, request))
                if proof.leaf != known_leaf and proof.leaf_proof:
                    return proof.leaf, proof.SerializeToString()
            if not await backoff.wait():
                raise StateError(Reason.NOT_FOUND, "the coordinator shows no cosigned release")

    async def _wait_at_address(self, name: str, address: str) -> None:
        config = replace(self._link.config, coordinator=address, coordinator_name=name, other_coordinators=())
        link = CoordinatorLink(config, self._roster(), load_tls(config))
        try:
            await self._wait_at(link)
        finally:
            await link.close()

    async def _wait_at(self, link: CoordinatorLink) -> NoReturn:
        """Keep one stream waiting at this coordinator, and spare ones while callers arrive."""
        if not self._proof:
            await self._proved.wait()
        backoff = Backoff(first=_FIRST_PAUSE, longest=_LONGEST_PAUSE)
        spares: set[asyncio.Task[None]] = set()
        try:
            while True:
                try:
                    await self._take_caller(link)
                except KeyquorumError as error:
                    if not backoff.pauses:
                        self._log.info("the channel does not wait at a coordinator", **error.as_dict())
                    await backoff.wait()
                else:
                    backoff.reset()
                    self._add_spares(link, spares)
        finally:
            await end_tasks(spares)

    def _add_spares(self, link: CoordinatorLink, spares: set[asyncio.Task[None]]) -> None:
        """A stream takes one caller, and replacing it takes a round trip. So a burst needs many streams at once."""
        if self._program.owner_key is not None:  # a job has one caller
            return
        for _ in range(min(_SPARES_PER_CALLER, _MAX_SPARES - len(spares))):
            task = asyncio.create_task(self._wait_as_spare(link, spares))
            spares.add(task)
            task.add_done_callback(spares.discard)

    async def _wait_as_spare(self, link: CoordinatorLink, spares: set[asyncio.Task[None]]) -> None:
        with suppress(KeyquorumError, TimeoutError):
            while True:
                async with asyncio.timeout(_SPARE_SECONDS):
                    await self._take_caller(link)
                self._add_spares(link, spares)

    async def _take_caller(self, link: CoordinatorLink) -> None:
        """Wait for one caller with a new stream, and begin to serve it. Raises :class:`KeyquorumError`."""
        with ExitStack() as unless_joined:
            await self._places.acquire()
            unless_joined.callback(self._places.release)
            if link is not self._link:
                link.follow(self._roster())
            stream = Stream(as_unverified(ChannelsStub(link.channel).Accept()), link.error)
            unless_joined.callback(stream.abort)
            await stream.write(ChannelData(target=self._program.binding.job_id))
            await stream.read()
            unless_joined.pop_all()
        task = asyncio.create_task(self._serve(stream))
        self._channels.add(task)
        task.add_done_callback(self._channels.discard)

    async def _serve(self, stream: Stream) -> None:
        try:
            proved = self._proved
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                channel = await self._handshake(stream)
            telling = asyncio.create_task(self._send_proofs(channel, proved))
            try:
                await carry(channel, await self._connect(channel))
            finally:
                await end_tasks([telling])
        except (KeyquorumError, TimeoutError) as error:
            self._log.debug("a channel has ended early", why=str(error))
        finally:
            stream.abort()
            self._places.release()

    async def _handshake(self, stream: Stream) -> Channel:
        program = self._program
        await stream.write(ChannelData(handshake=[self._proof]))
        hello = list((await stream.read()).handshake)
        reply, records = answer_hello(hello, program.binding.subject, program.key, program.owner_key)
        await stream.write(ChannelData(handshake=reply))
        channel = _LeasedChannel(stream, records, program.is_over)
        # Anyone can send a hello, and the coordinator can repeat one. Only a record shows who the caller is.
        if await channel.receive_record() != (RecordKind.DATA, b""):
            raise MalformedError(Reason.MALFORMED, "the caller's first record must be empty")
        return channel

    async def _connect(self, channel: Channel) -> socket.socket:
        # A job has one caller. Its earlier channel can be dead, which takes long to notice.
        if self._program.owner_key is not None:
            earlier, self._joined = self._joined, asyncio.current_task()
            if earlier is not None:
                earlier.cancel()
        try:
            return await self._program.connect()
        except KeyquorumError as error:
            await channel.send_record(RecordKind.ERROR, error.message.encode())
        async with asyncio.timeout(HANDSHAKE_SECONDS):
            while True:  # the caller ends the channel when it has the error
                await channel.stream.read()

    async def _send_proofs(self, channel: Channel, proved: asyncio.Event) -> NoReturn:
        while True:
            await proved.wait()
            proved = self._proved
            await channel.send_record(RecordKind.PROOF, self._proof)

"""The caller's end of a channel to a job or a service (docs/spec/channel.md).

Invariant: data passes only while the caller has a proof that is younger than the lease, by the caller's own clock.
All proofs of one channel are for the same manifest and the same key of the worker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import grpc.aio

from keyquorum.jobs.outcomes.verify import AttestedWorker
from keyquorum_core.channel import ChannelRecords, Hello, RecordKind
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.release.protocol import RECEIPT_SKEW
from keyquorum_core.times import duration, moment
from keyquorum_protos.v1.channels_pb2 import ChannelData
from keyquorum_protos.v1.channels_pb2_grpc import ChannelsStub
from keyquorum_runtime.caller.channel import HANDSHAKE_SECONDS, Channel, Stream
from keyquorum_runtime.rpc.unverified import as_unverified

_OPEN_CHANNELS_SECONDS = 366 * 86400.0  # a connection is closed after its last channel


@dataclass(frozen=True, slots=True)
class Proven:
    """A verified proof: this worker runs this manifest, and may do so for ``lease_seconds`` after its release."""

    manifest: Manifest
    worker: AttestedWorker
    lease_seconds: int

    @property
    def until(self) -> int:
        return min(self.worker.leaf.time + self.lease_seconds, self.manifest.not_after)

    def require_fresh(self, now: float) -> None:
        """Raises :class:`UnavailableError` (``LEASE``)."""
        # A machine that was revoked since, or broken into, could go on showing its last release.
        if not self.worker.leaf.time - RECEIPT_SKEW <= now < self.until:
            raise self.too_old()

    def too_old(self) -> UnavailableError:
        return UnavailableError(
            Reason.LEASE,
            "the worker has no proof of a present lease",
            expected=f"a release within the last {duration(self.lease_seconds)}",
            actual=f"one of {moment(self.worker.leaf.time)}",
            next_step="Check this machine's clock, and whether the custodians still accept the worker.",
        )


Verify = Callable[[bytes], Awaitable[Proven]]


class AttestedChannel(Channel):
    """A channel that ends unless newer proofs arrive. Its user must keep receiving."""

    def __init__(
        self, stream: Stream, records: ChannelRecords, proven: Proven, verify: Verify, clock: Callable[[], float]
    ) -> None:
        super().__init__(stream, records)
        self.proven = proven
        self._verify = verify
        self._clock = clock
        self._watch()

    def close(self) -> None:
        self._deadline.cancel()
        self.stream.abort()

    def _watch(self) -> None:
        left = self.proven.until - self._clock()
        self._deadline = asyncio.get_running_loop().call_later(left, self.stream.abort, self.proven.too_old())

    def _require_valid(self) -> None:
        self.proven.require_fresh(self._clock())

    async def _take_proof(self, proof: bytes) -> None:
        newer = await self._verify(proof)
        known, leaf = self.proven.worker.leaf, newer.worker.leaf
        # A machine that has lost its lease could show the release to another one.
        if (leaf.manifest_sha256, leaf.recipient_sha256) != (known.manifest_sha256, known.recipient_sha256):
            raise RefusedError(Reason.RECIPIENT, "the worker has shown the lease of another machine or program")
        if newer.until > self.proven.until:
            self._deadline.cancel()
            self.proven = newer
            self._watch()


class ChannelDialer:
    """Opens channels to one target. ``connect`` makes a new connection to the coordinator's address."""

    def __init__(
        self,
        connect: Callable[[], grpc.aio.Channel],
        explain: Callable[[grpc.aio.AioRpcError], KeyquorumError],
        clock: Callable[[], float],
    ) -> None:
        self._connect = connect
        self._explain = explain
        self._clock = clock
        self._connection: grpc.aio.Channel | None = None
        self._retired: set[asyncio.Task[None]] = set()

    def prepare(self) -> grpc.aio.Channel:
        """Begin to connect in the background, so that the next attempt need not wait for the TLS handshake."""
        if self._connection is None:
            self._connection = self._connect()
            self._connection.get_state(try_to_connect=True)
        return self._connection

    async def open(self, target: str, verify: Verify, owner: RecipientKey | None) -> AttestedChannel:
        """Make one attempt. ``owner`` is None for a service.

        After :class:`UnavailableError`, the next attempt has a new connection: the worker can wait at another
        coordinator behind the same address."""
        connection = self.prepare()
        stream = Stream(as_unverified(ChannelsStub(connection).Connect()), self._explain)
        try:
            return await self._handshake(stream, target, verify, owner)
        except BaseException as error:
            stream.abort()
            if isinstance(error, UnavailableError) and self._connection is connection:
                self._connection = None
                closing = asyncio.create_task(connection.close(_OPEN_CHANNELS_SECONDS))
                self._retired.add(closing)
                closing.add_done_callback(self._retired.discard)
            raise

    async def close(self) -> None:
        """Call this after its channels are closed."""
        if self._connection is not None:
            await self._connection.close()
        await asyncio.gather(*self._retired, return_exceptions=True)

    async def _handshake(
        self, stream: Stream, target: str, verify: Verify, owner: RecipientKey | None
    ) -> AttestedChannel:
        try:
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                await stream.write(ChannelData(target=target))
                first = (await stream.read()).handshake
                if len(first) != 1:
                    raise MalformedError(Reason.MALFORMED, "the channel does not begin with the worker's proof")
                proven = await verify(first[0])
                proven.require_fresh(self._clock())
                hello = Hello(bytes.fromhex(proven.worker.leaf.manifest_sha256), proven.worker.evidence.hpke_key)
                await stream.write(ChannelData(handshake=hello.message))
                records = hello.finish(list((await stream.read()).handshake), owner)
                await Channel(stream, records).send_record(RecordKind.DATA)
        except TimeoutError:
            raise UnavailableError(Reason.TIMEOUT, "the worker did not finish the channel's handshake") from None
        return AttestedChannel(stream, records, proven, verify, self._clock)

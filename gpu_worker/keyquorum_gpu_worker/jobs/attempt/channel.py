"""Leads the owner's channel to a job. The job's program connects to the reserved name, as to any egress."""

from __future__ import annotations

import asyncio
import socket

from keyquorum_gpu_worker.cluster.channels import ChannelEnd, ChannelTarget
from keyquorum_gpu_worker.cluster.documents import JobDocuments
from keyquorum_gpu_worker.jobs.attempt.context import Surroundings
from keyquorum_gpu_worker.keys import JobKeys
from keyquorum_gpu_worker.lease import JobLease


class JobChannel:
    """Setting ``renew_now`` must start a renewal of the lease."""

    def __init__(
        self, around: Surroundings, documents: JobDocuments, keys: JobKeys, lease: JobLease, renew_now: asyncio.Event
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._listener: asyncio.Future[socket.socket] = self._loop.create_future()
        self.roster = around.roster
        """The newest one. It names the coordinators' certificates."""
        owner_key = documents.manifest.owner_hpke
        program = ChannelTarget(documents.binding, keys.recipient, owner_key, self._accept, lambda: lease.over)
        self.end = ChannelEnd(around.link, lambda: self.roster, program, renew_now)

    def serve(self, listener: socket.socket) -> None:
        """Take over the socket at which the job's connections arrive. Any thread may call this."""
        listener.setblocking(False)
        self._loop.call_soon_threadsafe(self._take, listener)

    async def run(self) -> None:
        """Cancel this when the job has ended."""
        try:
            await self.end.run(self._listener)
        finally:
            self._listener.cancel()
            if not self._listener.cancelled():
                self._listener.result().close()

    def _take(self, listener: socket.socket) -> None:
        if self._listener.done():
            listener.close()
        else:
            self._listener.set_result(listener)

    async def _accept(self) -> socket.socket:
        return (await self._loop.sock_accept(self._listener.result()))[0]

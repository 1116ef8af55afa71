"""The ranks of one job, on a network in memory."""

import asyncio
import hashlib
import secrets
from contextlib import asynccontextmanager
from types import SimpleNamespace

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.errors import RefusedError
from keyquorum_core.job.manifest import Resources
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.ranks import attempt_context
from keyquorum_core.release.protocol import LeaseTerms
from keyquorum_gpu_worker.jobs.attempt.ranks import meeting
from keyquorum_gpu_worker.lease import JobLease, QuorumLease, Stop
from keyquorum_gpu_worker.machine.shares import MachinePart
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import as_unverified

JOB = "a" * 26
JOB_KEY = DerivedKey(bytes(32), b"the owner has this key".ljust(32), b"")
LEASE = 5
DOCUMENTS = SimpleNamespace(
    job_id=JOB,
    manifest=SimpleNamespace(options=JobOptions(nodes=2), resources=Resources(output_mib=1), not_after=0),
)


def key_of(ranks, job="this job"):
    """What custodians would release to the ranks of this attempt."""
    context = attempt_context(job, 1, bytes(32), ranks)
    return DerivedKey(context, hashlib.sha256(context).digest(), context[:16])


class Network:
    def __init__(self, settings, rank, nodes):
        self.public_key, self.endpoint = secrets.token_bytes(32), f"192.0.2.{rank}:51820"
        self.joined, self.why = None, ""

    def join(self, peers, key):
        self.joined = peers, key

    def broken(self):
        return self.why

    def close(self):
        pass


class Board:
    """An honest coordinator. ``lie`` changes what it shows to a seat."""

    workers = SimpleNamespace(Meet=None)

    def __init__(self, lie=lambda seat, said: said):
        self.said, self.lie, self.now, self.stored = {seat: pb.RankSaid() for seat in "01"}, lie, 0.0, {}

    async def once(self, method, request, timeout):
        own = self.said.setdefault(request.seat, pb.RankSaid())
        own.card = own.card or request.card
        own.notes[:] = request.notes or list(own.notes)
        said = [pb.RankSaid.FromString(self.said[seat].SerializeToString()) for seat in "01"]
        return as_unverified(pb.MeetResponse(ranks=self.lie(request.seat, said)))


class Rank:
    def __init__(self, board, seat, keys=lambda ranks: [key_of(ranks)], inputs=b""):
        self.around = SimpleNamespace(
            link=board,
            provider=SimpleNamespace(network=None),
            lease_clock=lambda: board.now,
            draining=lambda: False,
            machine=MachinePart(),
        )
        self.stop, self._keys, self._inputs = Stop(), keys, inputs
        job = as_unverified(pb.Job(rank=int(seat[0]), seat=seat))
        self.meeting = meeting.Meeting(self.around, job, DOCUMENTS, self.stop)
        self.lease = JobLease(QuorumLease(0, LeaseTerms(LEASE, 1)), self.around.lease_clock)

    async def run(self):
        try:
            await self.meeting.open(SimpleNamespace(recipient=SimpleNamespace(public=secrets.token_bytes(32))))
        except RefusedError as error:
            return self.lease.end(error)
        self.meeting.take_keys(self._keys(self.meeting.ranks))
        return await self.meeting.attend(self.lease, self._inputs)

    async def verdict(self):
        """The preshared key with which it joined, or the reason why it did not."""
        await until(lambda: self.lease.why or (hasattr(self.meeting, "network") and self.meeting.network.joined))
        return self.lease.why.reason if self.lease.why else self.meeting.network.joined[1]


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - there is no event for that
            await asyncio.sleep(0.01)


@asynccontextmanager
async def at_work(*ranks):
    tasks = [asyncio.create_task(each.run()) for each in ranks]
    try:
        yield ranks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def verdicts(*ranks):
    async with at_work(*ranks):
        return [await each.verdict() for each in ranks]


SIGNER = Identity.generate()


def machines(count=2):
    return [RecipientKey.generate() for _ in range(count)]


def listed(keys):
    return tuple(hashlib.sha256(each.public).hexdigest() for each in keys)

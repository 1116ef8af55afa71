"""A coordinator can keep a result waiting until the job's window ends. The worker has no lease during that time."""

from contextlib import ExitStack, nullcontext
from types import SimpleNamespace

import pytest

from keyquorum_core.crypto.hpke import RecipientKey, suite_of
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.release.protocol import LeaseTerms
from keyquorum_gpu_worker.jobs import job
from keyquorum_gpu_worker.jobs.outcome import JobOutcome
from keyquorum_gpu_worker.keys import JobKeys
from keyquorum_gpu_worker.lease import QuorumLease
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import as_unverified
from tests.support.jobs import meeting as meetings


class Network(meetings.Network):
    closed = False

    def close(self):
        self.closed = True


class Refusing:
    """A rank whose files do not match the manifest. It ends before it decrypts the data sets."""

    last_checkpoint = None
    data_sets = ()

    def __init__(self, meeting, *_):
        self._meeting = meeting

    async def run(self, files, time_spent):
        await self._meeting.agreed()
        return {}


class WithoutRoom(Refusing):
    """A rank that has no result, and can only report an error. The coordinator can keep that waiting, too."""

    async def run(self, files, time_spent):
        await super().run(files, time_spent)
        raise UnavailableError(Reason.STORAGE, "the scratch folder is too small")


@pytest.fixture(params=[Refusing, WithoutRoom])
async def waiting(request, monkeypatch):
    """The work of rank 0 when only its ciphertext or its error should be left."""
    monkeypatch.setattr(meetings.meeting, "Network", Network)
    monkeypatch.setattr(job, "RankExecution", request.param)
    monkeypatch.setattr(job, "RankInterim", lambda *_: None)
    board = meetings.Board()
    first, keys = meetings.Rank(board, "0"), JobKeys.generate(suite_of(RecipientKey.generate().public))
    first.around.beside_others, first.around.said = False, lambda *_: None
    telemetry = SimpleNamespace(close=lambda *_: None)
    work = job._Work(first.around, as_unverified(pb.Job(seat="0")), first.stop, None, None, telemetry)
    work._meeting, work._data._first = first.meeting, "the keys of the data sets"
    async with meetings.at_work(meetings.Rank(board, "1")):
        await first.meeting.open(keys)
        first.meeting.take_keys([meetings.key_of(first.meeting.ranks)])
        lease, end = QuorumLease(0, LeaseTerms(600, 300)), JobOutcome(meetings.JOB, keys, 0)
        with pytest.raises(UnavailableError) if request.param is WithoutRoom else nullcontext():
            await work._make(meetings.DOCUMENTS, keys, meetings.JOB_KEY, lease, end, None, ExitStack())
    assert (first.stop.lease is None) == (request.param is Refusing)
    return work


async def test_a_rank_leaves_the_network_with_its_lease(waiting):
    assert waiting._meeting.network.joined
    assert waiting._meeting.network.closed


async def test_a_rank_forgets_the_key_that_opens_the_parts_of_all_ranks(waiting):
    meeting = waiting._meeting
    meeting.take_keys([meetings.key_of(meeting.ranks)])  # a release that is repeated for the coordinator's record
    assert not hasattr(meeting, "attempt")
    assert not meeting._keys


async def test_a_job_that_ends_early_leaves_no_key_of_a_data_set(waiting):
    assert waiting._data._first is None

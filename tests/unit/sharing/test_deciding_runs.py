"""Tests that a worker's request waits until the run of its grant is decided, whoever has entered that run."""

import pytest

from keyquorum_coordinator.sharing.grant_runs import decide_runs
from keyquorum_core.entries.types import Run

RUN = Run(grant_id="1" * 32, job_id="a" * 26, recipient_sha256="2" * 64, time=1_800_000_000)


class Ledger:
    """Both the sequencer and the witnesses."""

    def __init__(self):
        self.leaves, self.decisions = {}, 0

    async def find(self, request_id):
        return self.leaves.get(request_id)

    async def append(self, leaf, request_id):
        self.leaves[request_id] = len(self.leaves), leaf

    async def decide(self):
        self.decisions += 1

    async def request(self, runs=(RUN,), *, passes=True, has_begun=False):
        async def may_spend():
            return passes

        return await decide_runs(self, self, runs, may_spend, has_begun=has_begun)


async def test_a_second_rank_waits_for_the_run_that_the_first_has_entered():
    ledger = Ledger()
    assert await ledger.request()
    assert await ledger.request()
    assert (len(ledger.leaves), ledger.decisions) == (1, 2)


async def test_a_renewal_waits_for_nothing():
    ledger = Ledger()
    await ledger.request()
    assert not await ledger.request(has_begun=True)
    assert ledger.decisions == 1


@pytest.mark.parametrize("how", [{"passes": False}, {"runs": ()}], ids=["refused", "no limit"])
async def test_other_requests_spend_nothing(how):
    ledger = Ledger()
    assert not await ledger.request(**how)
    assert (ledger.leaves, ledger.decisions) == ({}, 0)

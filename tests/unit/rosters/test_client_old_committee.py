"""Tests opening a result whose release receipts come from custodians that have since been replaced."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum.cluster.keys import MadeFor
from keyquorum.jobs.outcomes.outcome import outcome_from_wire
from keyquorum.jobs.outcomes.verify import OutcomeBytes, VerifiedOutcome, verify_outcome
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import Roster
from keyquorum_core.quorum import Quorum
from tests.support.client_world import World, the_world
from tests.support.fake_coordinator import FakeCoordinator
from tests.support.faults.deceit import deceived, submit


@pytest.fixture(scope="module")
def world() -> World:
    return the_world().honest()


async def ended(world: World, folder: Path) -> tuple[str, OutcomeBytes]:
    async with deceived(FakeCoordinator(world), folder) as client:
        job = await submit(client, folder)
        await client.result(job)
        return job, outcome_from_wire(await client._jobs._outcome(client._session.connection("owner"), job))


async def test_receipts_count_by_the_committee_that_the_epoch_was_made_for(world: World, tmp_path: Path) -> None:
    job, outcome = await ended(world, tmp_path)
    others = tuple(replace(each, identity=Identity.generate().public) for each in world.roster.custodians)
    pinned = world.next_roster(custodians=others)

    def verify(quorum: Quorum, roster: Roster) -> VerifiedOutcome:
        return verify_outcome(
            outcome,
            job=job,
            owner=world.owner.public,
            roster=pinned,
            made_for=MadeFor(quorum, roster),
            now=int(time.time()),
        )

    assert verify(world.quorum, world.roster).custodians == world.quorum.ids
    # No other committee counts: the replacement custodians signed nothing.
    with pytest.raises(KeyquorumError) as caught:
        verify(world.quorum, pinned)
    assert caught.value.reason is Reason.SIGNATURE

"""An heir's command does not report a decision while a stale quorum hides the identity under which a right goes on."""

import asyncio

import pytest

from keyquorum.cluster.change_outcomes import CommandReport, RequiredOutcome
from keyquorum.data.ledger_changes import DataSetChanges
from keyquorum_core.changes.owners import DataSetValue, data_set_topic, ended
from keyquorum_core.changes.transfers import transferred
from keyquorum_core.errors import Reason
from tests.support.ceremonies import refused
from tests.support.logs.reads_in_a_fork import TwoQuorums
from tests.support.rights.successors import local
from tests.support.rights.transfers import adds_grant

__all__ = ["local"]
pytestmark = pytest.mark.slow


async def push(listing, header, _):
    await listing.name(header)


async def remove(listing, header, _):
    await listing.remove(header, by_name=True)


async def revoke(listing, _, grant_id):
    with CommandReport(RequiredOutcome.DECISION, "") as report:
        await listing.end(report, [grant_id], "the grant")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("command", [push, remove, revoke])
def test_a_command_covers_the_transfer_or_fails(local, command):
    adds_grant(local, local.hospital, local.hospital)
    giver, honest = local.hospital.identity.public, local.committee.ids[1]
    order, quorums = local.announce(), TwoQuorums(local)
    quorums.ends(order)
    ledger, new = local.committee.nodes[honest].changes, local.sealed(local.heir, name="scans")
    (grant_id,) = DataSetValue.of(ledger.newest(data_set_topic(giver, "hospital", "scans")).content).ids
    listing = asyncio.run(DataSetChanges.of(quorums.session(local.heir, new)))

    quorums.is_stale = lambda topics, _: transferred("hospital") in topics
    refused(Reason.NO_QUORUM, asyncio.run, command(listing, new, grant_id))
    assert not ledger.has(ended(giver, grant_id))

    quorums.is_stale = lambda *_: False
    asyncio.run(command(listing, new, grant_id))
    assert ledger.has(ended(giver, grant_id))

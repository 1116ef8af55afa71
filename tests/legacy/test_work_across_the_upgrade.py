"""Erasures, services and clients that began before the minimum cluster version was raised."""

import time

import pytest
from keyquorum_core.legacy.grant_revocation import GrantRevocation

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.changes.owners import ended
from keyquorum_core.errors import Reason
from keyquorum_core.job.service import revocation_id
from keyquorum_core.operators.roster import RELEASE
from keyquorum_protos.v1 import custodian_pb2 as pb
from tests.support.bed.cluster import connect, fails, next_roster
from tests.support.client_world import job_folder
from tests.support.keys.erasures import approving
from tests.support.keys.lying_custodians import (
    LIAR,
    describe_more,
    destroy,
    forget_epochs,
    probe,
    still_open,
    without_receipt,
)
from tests.support.legacy.older_cluster import older
from tests.support.rights.services import TERMS, Owners, folder

__all__ = ["folder", "older"]
pytestmark = pytest.mark.slow

GIVEN = {"key": "key-1", "classification": "personal", "regions": "CH"}


async def test_an_erasure_from_before_the_upgrade_can_be_ordered_again(older):
    await without_receipt(older)
    await next_roster(older, oldest_release=RELEASE)
    assert not await still_open(older)
    async with approving(older), connect(older) as client:
        assert len((await client.key_destroy("key-1", 1)).receipts) == 3
    assert older.committee.nodes[LIAR].keystore.epoch("key-1", 1).state == "destroyed"


async def test_a_service_from_before_the_upgrade_is_replaced_as_the_error_says(older, folder):
    async with connect(older) as client:
        await client.service_create(folder, **TERMS)
        first = await client.service_update(folder)
    await next_roster(older, oldest_release=RELEASE)
    async with connect(older) as client:
        assert "service create" in (await fails(Reason.NOT_FOUND, client.service_update(folder))).next_step
        await client.service_create(folder, **TERMS)
        await client.service_update(folder)
    mark = ended(older.committee.owner.identity.public, revocation_id(bytes.fromhex(first.manifest_sha256)))
    assert all(node.changes.newest(mark) for node in older.committee.nodes.values())


async def test_a_service_of_the_last_release_runs_unless_it_was_revoked_then(older):
    owners = Owners(older)
    kept, revoked = [await owners.service(owners.alice, listed=False) for _ in range(2)]
    revocation = GrantRevocation("demo", "alice", revocation_id(revoked[1])).sign(owners.alice.identity)
    for node in older.committee.nodes.values():
        node.revoked_grants.add(revocation, int(time.time()))
    await next_roster(older, oldest_release=RELEASE)
    await owners.enter()
    await owners.expect(kept, runs=True)
    await owners.expect(revoked, runs=False)


async def test_a_running_client_shows_no_manifest_after_the_oldest_release_was_raised(older, tmp_path):
    await next_roster(older, oldest_release="0.3")
    folder = job_folder(tmp_path / "job")
    async with connect(older) as client:
        assert (await client.submit(folder, **GIVEN)).job.concealed is None
        await next_roster(older, oldest_release="0.4")
        await client.submit(folder, **GIVEN)
        assert sorted(each.concealed is None for each in await client.jobs()) == [False, True]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_upgraded", [True, False])
async def test_an_epoch_that_was_erased_before_the_upgrade_is_not_learned(older, is_upgraded):
    digest = peek_certificate((await older.generate("gone"))[-1].certificate).digest
    await destroy(older, "gone", 1)
    if is_upgraded:
        await next_roster(older, oldest_release=RELEASE)
    await forget_epochs(older)
    claimed = pb.KeyEpoch(key_id="gone", epoch=1, state="active", certificate_digest=digest)
    describe_more(older, LIAR, [claimed])
    await probe(older)
    await older.running.server.tending.look()
    assert not await older.running.server.ceremonies.keys("gone")

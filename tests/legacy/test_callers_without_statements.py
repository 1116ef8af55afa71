"""Tests clients and workers in a cluster without a minimum cluster version, whose custodians sign no statements."""

import io
import time
from dataclasses import replace

import pytest

from keyquorum import KeyquorumError
from keyquorum_gpu_worker.cluster.documents import open_documents
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.client_world import PASSPHRASE
from tests.support.fake_coordinator import FakeCoordinator, serving
from tests.support.faults.deceit import deceived
from tests.support.legacy.older_world import older_world
from tests.support.processes.console import console_of
from tests.support.scenes.coordinator import Owner


async def test_a_custodian_that_has_not_reported_since_a_ceremony_is_not_called_stale(tmp_path):
    class HasAnEarlierReport(FakeCoordinator):
        async def Status(self, request, context):
            message = await super().Status(request, context)
            message.custodians[0].described.ClearField("keys")
            return message

    async with deceived(HasAnEarlierReport(older_world()), tmp_path) as client:
        status = await client.status()
    (key,) = status.keys
    assert (key.lacking, key.stale) == ({"ch-1": "no report since this epoch was made"}, ())
    assert status.healthy


async def test_the_reported_epochs_of_custodians_are_remembered_while_they_do_not_change(tmp_path):
    class OmitsKnownEpochs(FakeCoordinator):
        is_sealed = False

        async def Status(self, request, context):
            message = await super().Status(request, context)
            message.keys_digest = "first"
            message.custodians[0].described.sealed = self.is_sealed
            if request.keys_digest == message.keys_digest:
                message.ClearField("epochs")
                for custodian in message.custodians:
                    custodian.described.ClearField("keys")
            return message

    coordinator, lacking = OmitsKnownEpochs(older_world()), []
    async with deceived(coordinator, tmp_path) as client:
        for coordinator.is_sealed in (False, False, True, False):
            (key,) = (await client.status()).keys
            lacking.append(list(key.lacking))
    assert lacking == [[], [], ["ch-1"], []]


async def test_a_data_key_is_used_with_a_warning_if_there_is_no_sealing_key(tmp_path, caplog):
    async with deceived(FakeCoordinator(older_world()), tmp_path) as client:
        with pytest.raises(KeyquorumError, match="was written, but is not registered"):  # it takes no notices either
            await client.encrypt("demo", io.BytesIO(b"kept"), tmp_path / "encrypted", classification="personal")
        assert (await client.decrypt(tmp_path / "encrypted", tmp_path / "decrypted")).sealed is None
    assert "so a data key is used" in caplog.text
    assert (tmp_path / "decrypted").read_bytes() == b"kept"


async def test_the_console_shows_no_verdicts(tmp_path):
    world = older_world()
    async with serving(FakeCoordinator(world)) as address:
        profile = world.write_profile(tmp_path, address, operator=False)
        async with console_of(profile, PASSPHRASE, log=str(tmp_path)) as console:
            assert "an older release" in await console.text("policy")
            page = await console.text("cluster")
    assert "ch-1" in page
    assert "Readiness" not in page


def test_a_worker_uses_the_rule_of_its_roster_if_it_has_no_certificate_that_it_can_verify():
    world, owner = older_world(), Owner()
    job_id, manifest = owner.manifest()
    later = replace(world.roster, version=2, previous=world.roster.digest)
    for certificate in (b"", world.certify(world.plan("k1", roster_digest=later.digest))):
        job = pb.Job(
            job_id=job_id, manifest=manifest, opening=owner.opening(job_id, b"bundle"), certificate=certificate
        )
        rules = open_documents(job, world.roster, int(time.time())).rules
        assert (rules.quorum, rules.terms) == (world.quorum, None)

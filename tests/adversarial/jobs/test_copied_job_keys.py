"""A thief of an owner's key copies a sealed key into a job of its own, and has it released to a broken machine."""

import pytest

from keyquorum.jobs.software import SoftwarePlan
from keyquorum.services.folder import read_service
from keyquorum.services.methods import _pack
from keyquorum_core.errors import Reason
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_core.job.options import JobOptions
from tests.support.agents import describe
from tests.support.bed.clock import START
from tests.support.ceremonies import Make
from tests.support.custodian import THREE
from tests.support.data_sets import Scene
from tests.support.scenes import gate


@pytest.fixture
def scene(tmp_path):
    scene = Scene(tmp_path, THREE, 2)
    yield scene
    scene.committee.close()


def job_with(scene, sealed_key, **changes):
    envelope = gate.signed(scene.committee, options=JobOptions(sealed_key=sealed_key), **changes)
    return scene.committee.worker_request(scene.evidence, envelope)


def test_the_key_of_a_service_opens_for_no_other_job(scene, tmp_path):
    folder = describe(tmp_path / "service", "web")
    settings = folder / "service.toml"
    settings.write_text(settings.read_text().replace('"eu"', '"CH"'))
    envelope, _ = _pack(read_service(folder), SoftwarePlan(), scene.to, scene.committee.owner, START, START + 60)
    service = peek_manifest(envelope)
    scene.refuses(job_with(scene, service.options.sealed_key, classification="research"), Reason.WRONG_JOB)


def test_a_key_of_release_2_opens_only_under_the_epoch_in_the_leaf(scene):
    header = scene.sealed(scene.committee.owner, layout="job", classification="internal")
    assert scene.node.gate.release(job_with(scene, header.encoded))
    Make.rotate(scene.committee, "key-1").activate()
    scene.refuses(job_with(scene, header.encoded, epoch=2), Reason.EPOCH)

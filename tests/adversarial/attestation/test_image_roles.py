"""An accepted image gets only the keys that its roles, the manifest, the grant and the policy allow."""

# mypy: ignore-errors

from dataclasses import replace
from functools import partial

import pytest

from keyquorum_core.attestation.evidence_type import AppraisedItem
from keyquorum_core.attestation.inventory import HardwareId, Inspection
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_custodian.release.appraisal_codec import decode, encode
from tests.support import data_sets
from tests.support.bed.committee import found_committee
from tests.support.custodian import THREE
from tests.support.vendor import reference_json

WORKER, OTHER, POD, TWICE, UNMARKED = (bytes([each]) * 48 for each in range(0x41, 0x46))


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    reference = reference_json()
    images = reference["sev-snp"]["images"]
    first = images[0]
    first["roles"] = ["agent", "worker"]
    images += [
        {**first, "name": "worker 1", "measurement": WORKER.hex(), "roles": ["worker"]},
        {**first, "name": "worker 2", "measurement": OTHER.hex(), "roles": ["worker"]},
        {**first, "name": "model server", "measurement": POD.hex(), "roles": ["agent"]},
        {**first, "name": "listed first", "measurement": TWICE.hex()},
        {**first, "name": "listed again", "measurement": TWICE.hex(), "roles": ["agent"]},
        {**first, "name": "from before", "measurement": UNMARKED.hex()},
    ]
    del images[-1]["roles"]

    class WithRoles(data_sets.ListingScene):
        found = staticmethod(partial(found_committee, reference=reference))

    made = WithRoles(tmp_path_factory.mktemp("roles"), THREE, 2)
    yield made
    made.committee.close()


def start(scene, measurement):
    scene.worker = RecipientKey.generate()
    scene.evidence = scene.committee.evidence(scene.worker, Identity.generate(), measurement=measurement)


def gets_data(scene, request):
    return scene.answers(request, scene.committee.ids).parts.key(0) == data_sets.SECRET


def appraisal_of(scene, measurement):
    start(scene, measurement)
    return scene.node.appraisals.appraise(scene.evidence, measurement[:32], ["sev-snp"], int(scene.node.clock()))


def quote(image, roles):
    return AppraisedItem("tpm2", (HardwareId("tpm2", "ab" * 32),), "RSA-2048", image, "", {}, False, 0, 2**40, roles)


@pytest.mark.slow
def test_the_image_of_a_service_gets_neither_a_jobs_key_nor_its_data(scene):
    start(scene, POD)
    error = scene.refuses(scene.request(grant=scene.grant(outputs={"mean": 8})), "MEASUREMENT", "recipient")
    assert (error.message, error.actual) == ("the image model server is not accepted for jobs", "agent")
    start(scene, WORKER)
    assert gets_data(scene, scene.request(grant=scene.grant(outputs={"mean": 8})))


def test_a_wider_entry_for_the_same_measurement_adds_no_role(scene):
    start(scene, TWICE)
    scene.refuses(scene.request(), "MEASUREMENT", "recipient")


@pytest.mark.parametrize("roles", [None, frozenset({"worker"})])
def test_a_quote_of_another_image_adds_no_role(scene, roles):
    agent = appraisal_of(scene, POD)
    with pytest.raises(RefusedError, match="not accepted for jobs"):
        replace(agent, items=(*agent.items, quote("worker 1", roles))).require_role("worker")


def test_a_job_worker_is_no_agent(scene):
    with pytest.raises(RefusedError, match="not accepted for services"):
        appraisal_of(scene, WORKER).require_role("agent")


@pytest.mark.slow
def test_an_image_without_roles_keeps_working_with_a_warning(scene):
    start(scene, UNMARKED)
    assert gets_data(scene, scene.request())
    (warning,) = [each for each in scene.node.warnings() if "WITHOUT ROLES" in each]
    assert "sev-snp 'from before'." in warning


def test_a_manifest_names_its_images(scene):
    job = scene.job(options={"worker_images": ("worker 1",)})
    start(scene, OTHER)
    assert scene.refuses(scene.request(job=job), "MEASUREMENT", "image").actual == "worker 2"
    start(scene, WORKER)
    assert gets_data(scene, scene.request(job=job))


def test_a_grant_names_its_images_whatever_the_manifest_says(scene):
    grant = scene.grant(to_identity=scene.committee.owner.identity.public.fingerprint, images=("worker 1",))
    job = scene.job(options={"worker_images": ("worker 1", "worker 2")})
    start(scene, OTHER)
    assert scene.refuses(scene.request(grant=grant, job=job), "MEASUREMENT", "image").message.startswith("grant ")
    start(scene, WORKER)
    assert gets_data(scene, scene.request(grant=grant, job=job))


def test_a_list_of_images_is_not_met_by_an_added_quote_or_by_no_name(scene):
    other = appraisal_of(scene, OTHER)
    for items in ((*other.items, quote("worker 1", None)), (quote("", None),)):
        with pytest.raises(RefusedError) as caught:
            replace(other, items=items).require_image(["worker 1"], "the job")
        assert caught.value.reason is Reason.MEASUREMENT


def test_a_stored_appraisal_keeps_roles_processor_and_inspection(scene):
    agent = appraisal_of(scene, POD)
    agent = replace(agent, machine=replace(agent.machine, inspection=Inspection("Example AG", 86400)))
    assert agent.items[0].processor == "Milan"
    assert decode(encode(agent)) == agent
    contradictory = replace(agent, items=(quote("x", frozenset()),))
    assert decode(encode(contradictory)).roles == frozenset()

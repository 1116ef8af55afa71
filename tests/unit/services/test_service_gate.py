"""What custodians enforce about a service, whatever the coordinator passes on."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.changes.owners import ListedService, ServiceValue, Withdrawal
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.encoding.record_fields import read_given, write_given
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.service import revocation_id
from keyquorum_core.release.key_request import peek_request
from keyquorum_gpu_worker.services.leasing import open_service
from tests.support import policies
from tests.support.bed.clock import START
from tests.support.logs.revocations import Coordinator, revoke
from tests.support.rights.service_gate import OTHER_CHIP, Scene
from tests.support.rights.stored_revocations import store_revocation
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.gate import refused, signed

pytestmark = pytest.mark.slow

VECTORS = json.loads((Path(__file__).parents[3] / "docs/spec/vectors/service.json").read_text())["vectors"]


@pytest.fixture
def scene(tmp_path):
    made = Scene(tmp_path)
    yield made
    made.committee.close()


@pytest.mark.quick
@pytest.mark.parametrize("vector", VECTORS, ids=lambda each: each["name"])
def test_vectors(vector):
    try:
        options = read_given(JobOptions, Fields(vector["options"], "options"))
        assert write_given(options) == vector["options"]
        options.service.require_machine(vector["registers"])
        outcome = "ok"
    except KeyquorumError as error:
        outcome = error.reason
    assert outcome == vector["expect"]


@pytest.mark.quick
def test_a_service_gets_only_what_its_owner_and_the_policies_allow(scene):
    node = scene.node
    assert node.gate.release(scene.request(scene.service(not_after=START + 300 * 86400)))
    refused(node, scene.request(scene.service(b"\1" * 48)), "service", Reason.MEASUREMENT)
    refused(node, scene.request(scene.service(regions=("DE",))), "recipient", Reason.REGION)
    refused(node, scene.request(scene.service(issued_at=START - 9, not_after=START)), "window", Reason.EXPIRED)
    refused(node, scene.request(egress=()), "leaf", Reason.LEAF)
    refused(node, scene.committee.owner_request(scene.envelope, egress=("*",)), "service", Reason.RECIPIENT)
    scene.decide_by(policies.ALLOW_ALL)
    refused(node, scene.request(), "policy", Reason.POLICY)
    limited = Grant("00" * 32, "alice", 0, 1, "00" * 16, outputs={"a": 1})
    with pytest.raises(KeyquorumError, match="allows no connections"):
        limited.require_job(peek_request(scene.envelope).document)


@pytest.mark.quick
def test_a_revocation_survives_restarts_and_cannot_be_missed(scene):
    assert scene.node.gate.release(scene.request())
    store_revocation(scene.node, "alice", revocation_id(peek_request(scene.envelope).binding().subject))
    scene.committee.nodes.pop("ch-1").close()
    node = scene.committee.open("ch-1")
    refused(node, scene.request(), "service", Reason.REVOKED)
    assert node.gate.release(scene.request(scene.service()))
    refused(node, scene.request(scene.service(issued_at=START - 1)), "service", Reason.STALE)


@pytest.mark.quick
@pytest.mark.parametrize("case", ["listed before", "listed afterwards", "never listed, as in release 0.2"])
def test_a_withdrawn_name_ends_every_earlier_service(scene, case):
    committee, who = scene.committee, {"owner": "alice", "identity": scene.owner.public}
    node = committee.nodes["ch-1"]

    def listing(envelope, after=""):
        request = peek_request(envelope)
        entry = ListedService(revocation_id(request.binding().subject), START + 3600)
        return owners_change(committee, scene.owner, ServiceValue(**who, name="model", services=(entry,), after=after))

    old = scene.service(listed=case.startswith("listed"))
    if case == "listed before":
        enter(committee, listing(old))
    if case == "listed afterwards":
        refused(node, scene.request(old), "service", Reason.GRANT)
    else:
        assert node.gate.release(scene.request(old))
    enter(committee, owners_change(committee, scene.owner, Withdrawal(**who, service="model")))
    if case == "listed afterwards":  # the coordinator has kept this change back
        enter(committee, listing(old))
    refused(node, scene.request(old), "service", Reason.GRANT if case == "listed afterwards" else Reason.REVOKED)
    new = scene.service(listed=True, issued_at=START + 1)
    enter(committee, listing(new, node.changes.newest(ServiceValue(**who, name="model").cleared).value))
    assert node.gate.release(scene.request(new))


@pytest.mark.parametrize("command", ["update", "revoke"])
def test_a_hidden_service_of_release_0_2_ends_whatever_its_date(scene, command):
    """The coordinator does not show it to its owner, so the command does not know its id."""
    committee = scene.committee
    node, coordinator = committee.nodes["ch-1"], Coordinator(committee)
    hidden, new = scene.service(issued_at=START + 1), scene.service(listed=True)
    assert node.gate.release(scene.request(hidden))
    request = peek_request(new)
    new_id = revocation_id(request.binding().subject)
    assert asyncio.run(coordinator.listing().service(request.document, new_id))
    if command == "update":
        asyncio.run(coordinator.listing().end_versions("model", (), new_id))
        assert node.gate.release(scene.request(new))
    else:
        revoke(coordinator.listing().end_services, "model")
    refused(node, scene.request(hidden), "service", Reason.REVOKED)


def test_a_snapshot_that_is_resumed_on_another_machine_gets_no_renewal(scene):
    assert scene.node.gate.release(scene.request())
    refused(scene.node, scene.request(chip=OTHER_CHIP), "recipient", Reason.PROVENANCE)
    refused(scene.node, scene.request(), "recipient", Reason.QUARANTINED)


def test_a_replayed_quote_serves_no_other_agent_and_renews_nothing(scene):
    first = scene.request()
    assert scene.node.gate.release(first)
    borrowed = replace(EvidenceDocument.parse(first.evidence), hpke_key=RecipientKey.generate().public)
    refused(scene.node, scene.request(evidence=borrowed.to_bytes()), "recipient", Reason.BINDING)
    scene.clock.now += 200
    refused(scene.node, scene.request(evidence=first.evidence), "recipient", Reason.STALE)


def test_an_agent_takes_no_job_and_no_other_service(scene):
    assert open_service(scene.envelope, "alice/model")
    job = signed(scene.committee)
    for envelope, wanted in ((job, peek_request(job).binding().job_id), (scene.envelope, "bob/model")):
        with pytest.raises(KeyquorumError) as caught:
            open_service(envelope, wanted)
        assert caught.value.reason is Reason.WRONG_JOB

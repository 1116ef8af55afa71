"""Keys of two rosters are no quorum: not for a delegate's job, and not for a real worker's evidence."""

import hashlib
from dataclasses import replace

import pytest

from keyquorum.cluster.keys import MadeFor
from keyquorum.jobs.outcomes.outcome import outcome_from_wire
from keyquorum.jobs.outcomes.verify import verify_release
from keyquorum_core.attestation.evidence import EvidenceDocument, EvidenceItem
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.job import manifest as manifests
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import as_unverified
from tests.support.ceremonies import refused
from tests.support.jobs.older_results import Robbed, mixed

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    made = Robbed(tmp_path_factory.mktemp("site"), {})
    yield made
    made.committee.close()


def verify_delegates_job(site, signers, issuer):
    """The job is invented with a new key that calls itself the owner's delegate."""
    real, key, log = site.outcome["job"], Identity.generate(), site.committee.ledger
    manifest = manifests.peek_manifest(real.manifest)
    owner = manifest.owner_identity
    manifest = replace(manifest, options=replace(manifest.options, delegate=Delegate("ci", key.public, issuer)))
    payload = manifests.payload(manifest)
    job = replace(site.job, job_id=manifests.job_id(payload), subject=manifests.subject(payload))
    opening = replace(manifests.open_opening(real.opening, owner, real.job_id), job_id=job.job_id)
    leaf = replace(site.leaf, job_id=job.job_id, manifest_sha256=job.subject.hex())
    entered = log.append(leaf.to_bytes())
    message = pb.Outcome(
        job=pb.Job(manifest=manifests.sign_manifest(manifest, key), opening=opening.sign(key)),
        leaf=leaf.to_bytes(),
        leaf_proof=TlogProof(entered.index, entered.proof, log.cosigned().encode()).encode(),
        evidence=site.outcome["evidence"],
        receipts=site.receipts_of(signers, job, leaf),
    )
    return verify_release(
        outcome_from_wire(as_unverified(message)),
        job=job.job_id,
        owner=owner,
        roster=site.committee.roster,
        made_for=MadeFor(site.then.quorum_of(), site.then),
        now=int(site.committee.clock()),
    )


@pytest.mark.parametrize("issuer", ["", "github"], ids=["a member", "a workload"])
def test_a_delegates_job_needs_the_receipts_of_one_roster(site, issuer):
    for keys in (site.old, site.new):
        signers = {name: keys[name] for name in ("is-1", "no-1")}
        assert verify_delegates_job(site, signers, issuer).custodians == ("is-1", "no-1")
    assert "count together" in refused(Reason.NO_QUORUM, verify_delegates_job, site, mixed(site), issuer).message


def unpack_with_other_evidence(site, signers):
    """The real result of a development machine. The evidence keeps only that machine's keys."""
    assert site.leaf.development
    real = EvidenceDocument.parse(site.outcome["evidence"])
    evidence = replace(real, items=(EvidenceItem("tpm", b"invented", ()),)).to_bytes()
    leaf = replace(site.leaf, evidence_sha256=hashlib.sha256(evidence).hexdigest(), development=False)
    index = site.committee.ledger.append(leaf.to_bytes()).index
    outcome = site.outcome | {"leaf": leaf.to_bytes(), "evidence": evidence}
    return site.unpack(signers, leaf, index, outcome, site.artifacts)


@pytest.mark.quick
def test_keys_of_two_rosters_do_not_hide_development_hardware(site):
    assert "count together" in refused(Reason.NO_QUORUM, unpack_with_other_evidence, site, mixed(site)).message


def test_a_quorum_of_the_epochs_roster_can_as_the_limits_say(site):
    assert unpack_with_other_evidence(site, {name: site.old[name] for name in ("is-1", "no-1")}) == {}

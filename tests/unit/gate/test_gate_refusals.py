"""Checks of the gate that depend on a custodian's state or on data sets. Each request is wrong in one point only."""

from dataclasses import replace

import pytest

from keyquorum.data.key_requests import make_request
from keyquorum_coordinator.jobs.stored.ledger_entries import submission_entry
from keyquorum_core.attestation.inventory import Inspection
from keyquorum_core.changes.owners import ListedService, ServiceValue, Withdrawal
from keyquorum_core.collateral.bundle import CUSTODIANS, sign_bundle
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import payload, sign_manifest
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.service import Service, revocation_id
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.release.protocol import WINDOW_LIFETIME
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.decide.documents import Accepted
from keyquorum_custodian.decide.release import workers
from keyquorum_custodian.decide.release.job_starts import START_GRACE
from keyquorum_custodian.decide.release.request import FirstEntry
from keyquorum_custodian.keystore.restore_state import RestoreRecord
from keyquorum_custodian.trust.owners import add_owner
from tests.support.bed.clock import START, Clock
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import Make, refused
from tests.support.custodian import THREE, save_keys
from tests.support.data_sets import Scene, key_request
from tests.support.scenes import gate
from tests.support.scenes.changes import enter, owners_change, show
from tests.support.scenes.transitions import continue_log, vouch
from tests.support.vendor import development_vendor
from tests.support.vendors.vendor_services import appoint

RESTORED = RestoreRecord("backup", "statement", "request", restored_at=1)


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    made = Scene(tmp_path_factory.mktemp("refusals"), THREE, 2)
    yield made
    made.committee.close()


@pytest.fixture
def committee(tmp_path):
    """For tests that move the clock, or change the roster."""
    built = found_committee(tmp_path, clock=Clock())
    yield built
    built.close()


def owners_request(scene, header, owner=None, copies=1, **changes):
    owner = owner or scene.hospital
    asked = {"key_id": "key-1", "epoch": 1, "purpose": "data", "name": header.digest}
    asked |= {"classification": "personal", "export_control": "", **changes}
    request = key_request(scene.committee, make_request(owner, owner.recipient, now=START, **asked), owner)
    return replace(request, data=(DataInput(header.encoded, b""),) * copies)


@pytest.mark.parametrize(
    ("mark", "reason", "check"),
    [
        (RESTORED, "RESTORED", "standing"),
        (replace(RESTORED, proved_at=2, withheld={("key-1", 1): ("is-1",)}), "KEY_STATE", "key"),
    ],
)
def test_a_restored_custodian_serves_only_what_the_others_confirm(scene, monkeypatch, mark, reason, check):
    request = scene.committee.owner_request()
    monkeypatch.setattr(scene.node.restore_state, "mark", mark)
    scene.refuses(request, reason, check)


@pytest.mark.parametrize("target", ["roster", "policy"])
def test_a_gate_is_not_ready_under_a_revoked_document(scene, monkeypatch, target):
    node = scene.node
    node.gate.dry_run().require_ready()
    subject = node.roster.digest if target == "roster" else node.policy.in_force()[0].bundle_digest
    entry = {"target": target, "subject": subject, "reason": "wrong", "at": 1}
    bulletin = Bulletin("demo", REVOCATIONS.name, 1, 1, 2, {"revoked": [entry], "lifted": []})
    monkeypatch.setattr(node.bulletins.known(REVOCATIONS), "last", Accepted.of(bulletin, REVOCATIONS))
    refused(Reason.REVOKED, node.gate.dry_run().require_ready)


def test_a_verified_manifest_does_not_outlive_its_owners_keys(scene, tmp_path):
    owners, name = scene.committee.directory("ch-1") / "owners", "bob"
    before = save_keys(tmp_path, name, "owner")
    add_owner(owners, (tmp_path / f"{name}.pub.json").read_bytes())
    request = replace(owners_request(scene, scene.header, before), data=())
    assert scene.node.gate.release(request)
    save_keys(tmp_path, name, "owner")
    (owners / f"{name}.json").unlink()
    add_owner(owners, (tmp_path / f"{name}.pub.json").read_bytes())
    try:
        scene.refuses(request, "SIGNATURE", "manifest")
    finally:
        (owners / f"{name}.json").unlink()


def test_a_leaf_in_an_accepted_tree_is_refused_with_a_checkpoint_that_is_not(scene):
    request, ledger = scene.committee.owner_request(), scene.committee.ledger
    scene.refuses(
        replace(request, update=replace(ledger.update(ledger.size), checkpoint=b"junk")), "MALFORMED", "ledger"
    )
    assert scene.node.gate.release(request)


def test_old_evidence_does_not_extend_the_recorded_lease(committee):
    committee.generate()
    node, evidence = committee.nodes["ch-1"], committee.evidence(RecipientKey.generate(), Identity.generate())
    first = committee.worker_request(evidence)
    node.gate.release(first)
    committee.clock.now += WINDOW_LIFETIME + 30
    node.gate.release(committee.worker_request(evidence, first.manifest))
    (lease,) = node.leases.all(START)
    assert (lease.renewals, lease.until) == (1, START + WINDOW_LIFETIME + 3600)


def test_the_custodians_own_collateral_revokes_a_chip_that_its_host_shows_as_good(committee):
    committee.generate()
    node, vendor, signer = committee.nodes["ch-1"], development_vendor(), Identity.generate()
    files = {"amd-crl.Milan.vcek": vendor.revocation_list(vendor.ask, now=START)}
    operators = [committee.operator.identity]
    appointed = peek_bulletin(appoint(signer, operators, START))
    appointment = sign_bulletin(replace(appointed, cluster_id=committee.roster.cluster_id), operators)
    node.collateral.take(sign_bundle(CUSTODIANS, files, appointment, signer, version=1, now=START))
    evidence = committee.evidence(RecipientKey.generate(), Identity.generate())
    gate.evidence_refused(committee, node, evidence, Reason.REVOKED)


def test_a_retired_epoch_serves_a_job_only_with_proof_that_it_began_in_time(committee):
    committee.generate()
    ledger, node, job = committee.ledger, committee.nodes["ch-1"], committee.manifest()
    envelope, deadline = sign_manifest(job, committee.owner.identity), START + START_GRACE

    def entered(**changes):
        leaf = replace(submission_entry(job, payload(job), START), **changes).to_bytes()
        return leaf, ledger.append(leaf).index

    def request(leaf, index):
        return replace(committee.owner_request(envelope), first=FirstEntry(leaf, ledger.inclusion(index)))

    honest = entered()
    lies = [
        (entered(job_id="a" * 26), Reason.WRONG_JOB),
        (entered(manifest_sha256="0" * 64), Reason.WRONG_JOB),
        ((honest[0], honest[1] + 1), Reason.LEDGER_PROOF),
        (entered(time=deadline + 1), Reason.KEY_STATE),
    ]
    Make.rotate(committee, "key-1").activate()
    committee.clock.now = deadline + 1
    ledger.fill(1)
    ledger.bring(node.witness)
    lies.append((entered(), Reason.KEY_STATE))  # a false time in a leaf after the closing size
    for first, reason in lies:
        gate.refused(node, request(*first), "start", reason)
    assert node.gate.release(request(*honest))

    # In the next log, the index of a new leaf is below the closing size.
    continue_log(committee, ledger.checkpoint().checkpoint, ledger.contents)
    assert not vouch(committee)
    ledger, node = committee.ledger, committee.nodes["ch-1"]
    assert "later ledger" in gate.refused(node, request(*entered()), "start", Reason.KEY_STATE).actual


@pytest.mark.parametrize(
    ("fault", "reason", "what"),
    [
        ({"copies": 2}, "DIGEST", "number of data sets"),
        ({"purpose": "tokenize"}, "DIGEST", "purpose"),
        ({"export_control": "5D002"}, "POLICY", "export control"),
    ],
)
def test_an_owners_request_that_differs_from_the_header(scene, fault, reason, what):
    assert scene.refuses(owners_request(scene, scene.header, **fault), reason).message.endswith(what)


def test_an_owners_request_names_the_epoch_of_its_data(scene):
    error = scene.refuses(owners_request(scene, scene.sealed(to=replace(scene.to, epoch=7))), "EPOCH")
    assert error.message.endswith("differ in their epoch")


def test_the_key_of_a_packed_job_keeps_its_regions_and_is_no_data_set(scene):
    header = scene.sealed(scene.committee.owner, layout="job", regions=("DE",))
    packed = scene.job(options={"data": {}, "sealed_key": header.encoded}, classification="personal")
    scene.refuses(replace(scene.request(job=packed), data=()), "REGION")
    scene.refuses(scene.request(scene.sealed(layout="job")), "DIGEST")


INSPECTED = Inspection("Example AG", 1000)


@pytest.mark.parametrize(
    ("inspection", "item", "what"),
    [
        (None, {}, "inspection"),
        (replace(INSPECTED, by="Other AG"), {}, "inspection"),
        (replace(INSPECTED, at=999), {}, "inspection"),
        (INSPECTED, {"image": "renamed"}, "image"),
        (INSPECTED, {"development": False}, "image"),
        (INSPECTED, {"roles": frozenset({"agent"})}, "roles"),
    ],
)
def test_a_worker_waits_while_a_change_of_its_facts_is_not_accepted(scene, inspection, item, what):
    found = scene.node.appraisals.appraise(scene.evidence, bytes(32), ["sev-snp"], START)
    accepted = replace(found, machine=replace(found.machine, inspection=INSPECTED))
    later = replace(found, machine=replace(found.machine, inspection=replace(INSPECTED, at=1001)))
    workers._require_same(accepted, later)
    items = tuple(replace(each, **item) for each in found.items)
    following = replace(found, machine=replace(found.machine, inspection=inspection), items=items)
    assert f"worker's {what}," in refused(Reason.APPROVAL, workers._require_same, accepted, following).message


@pytest.mark.parametrize("why", ["x" * 10_000, "two\nlines"], ids=["long", "unprintable"])
def test_a_quarantine_is_lifted_only_for_a_readable_reason(scene, why):
    refused(Reason.MALFORMED, scene.node.quarantine.lift, 1, why, START)


def test_a_service_runs_only_while_the_ledger_has_decided_on_it(scene, committee):
    committee.open_all()
    node, signer, subject = committee.nodes["ch-1"], committee.owner.identity, bytes(32)
    service = Service(name="model", machines=({"sev-snp.measurement": "00" * 48},), listed=True)
    signed = committee.manifest(options=JobOptions(service=service, egress=("*",), sealed_key=scene.header.encoded))
    require = node.gate.checks.rights.require_service
    who = {"owner": "alice", "identity": signer.public}
    refused(Reason.GRANT, require, signed, subject)
    listed = ServiceValue(**who, name="model", services=(ListedService(revocation_id(subject), START + 9),))
    enter(committee, owners_change(committee, signer, listed), names=["ch-1"], cosigners=["ch-1", "is-1"])
    refused(Reason.LEDGER_UNWITNESSED, require, signed, subject)
    show(committee)
    require(signed, subject)
    other = bytes([1]) * 32
    both = replace(listed, services=(*listed.services, ListedService(revocation_id(other), START + 9)))
    enter(committee, owners_change(committee, signer, both), names=["ch-1"], cosigners=["ch-1", "is-1"])
    refused(Reason.LEDGER_UNWITNESSED, require, signed, other)
    enter(committee, owners_change(committee, signer, Withdrawal(**who, service="model")))
    refused(Reason.REVOKED, require, signed, subject)


def test_a_drill_can_refuse_a_release(scene, monkeypatch):
    def forked(epoch):
        raise RefusedError(Reason.CANARY, f"the drill's log for {epoch.key_id} has forked")

    monkeypatch.setattr(scene.node.gate.checks, "drill", forked)
    gate.refused(scene.node, scene.committee.owner_request(), "ledger", Reason.CANARY)


def test_a_custodian_says_that_its_clock_was_set_back(committee):
    policy = committee.open_all()["ch-1"].policy
    assert policy.clock_problem() == ""
    committee.clock.now -= 3600
    assert policy.clock_problem().startswith("ITS CLOCK WAS SET BACK")

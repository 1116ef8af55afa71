"""Each custodian counts the approvals of the people whom its policy names."""

import hashlib
from contextlib import closing
from dataclasses import replace

import pytest

from keyquorum.sharing.approvals.requests import open_request
from keyquorum_core.changes.approvals import ApprovalRequest
from keyquorum_core.changes.owners import DataSetValue, ListedGrant
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job import manifest
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.provenance import Provenance
from keyquorum_core.policy.early_denials import require_possible
from keyquorum_core.release.key_request import KeyRequest
from keyquorum_core.revocations import Revocations
from tests.support import policies
from tests.support.bed.clock import START
from tests.support.logs.continuations import continue_with
from tests.support.rights.approvals import Scene, compiled, scene, shared
from tests.support.scenes.changes import enter, owners_change, show
from tests.support.scenes.transitions import withhold_decisions

__all__ = ["scene", "shared"]


@pytest.mark.slow
def test_two_of_the_named_people_open_one_job_and_no_other(scene):
    (job, scope), (other, _) = scene.new_job(), scene.new_job()
    error = scene.lacks(job)
    assert error.details["approvers"] == "bob,carol,dave"
    assert error.expected == "approvals by people among bob, carol, dave; for example bob and carol"
    scene.approve("bob", scope)
    assert scene.lacks(job).actual == "approvals of bob"
    scene.approve("dave", scope)
    scene.releases(job)
    scene.lacks(other)
    scene.releases(scene.new_job(classification="research")[0])


@pytest.mark.parametrize("second", ["alice", "eve", "bob"])
def test_the_asker_a_stranger_and_a_second_signature_do_not_count(scene, second):
    job, scope = scene.new_job()
    scene.approve("bob", scope)
    scene.approve(second, scope, request="11" * 32)
    scene.lacks(job)


def test_other_keys_cannot_approve_in_a_persons_name(scene):
    job, scope = scene.new_job()
    scene.approve("bob", scope)
    scene.approve("carol", scope, signer="eve")
    scene.lacks(job)


@pytest.mark.parametrize("twin", ["alice", "bob"])
def test_a_second_name_with_the_same_keys_does_not_count(scene, twin):
    scene.add(f"{twin}-2", twin)
    scene.use(compiled(of=["bob", f"{twin}-2"]))
    job, scope = scene.new_job()
    scene.approve("bob", scope)
    scene.lacks(job)
    scene.approve(f"{twin}-2", scope, signer=twin)
    scene.lacks(job)
    scene.use(compiled(of=["bob", f"{twin}-2"], count=1))
    job, scope = scene.new_job()
    scene.approve("eve", scope, signer="bob")
    scene.lacks(job)


def test_an_approval_counts_once_it_is_decided_and_ends_with_an_undecided_refusal(scene):
    job, scope = scene.new_job()
    scene.approve("bob", scope)
    approval, kept_back = scene.decision("carol", scope), scene.decision("carol", scope, not_after=2**40)
    committee, request = scene.committee, scene.committee.owner_request(job)
    committee.ledger.enter(approval)
    show(committee, ["ch-1"], committee.ids[:2])
    scene.refuses(request, "APPROVAL", "policy")
    show(committee)
    scene.releases(job)
    request = committee.owner_request(job)
    committee.ledger.enter(scene.decision("carol", scope, refusal="a mistake"))
    show(committee, ["ch-1"], committee.ids[:2])
    scene.refuses(request, "APPROVAL", "policy")
    enter(committee, kept_back)
    scene.lacks(job)


def test_an_approval_ends_with_the_leaf_of_the_one_that_replaces_it(scene):
    job, scope = scene.new_job()
    scene.approve("bob carol", scope)
    committee, request = scene.committee, scene.committee.owner_request(job)
    committee.ledger.enter(scene.decision("carol", scope, request="22" * 32, reason="another"))
    show(committee, ["ch-1"], committee.ids[:2])
    scene.refuses(request, "APPROVAL", "policy")
    show(committee)
    scene.lacks(job)


@pytest.mark.parametrize(("first", "second", "refused"), [("44", "45", "44"), ("46", "47", "47")])
def test_the_refusal_of_an_undecided_approval_also_ends_the_one_before(scene, first, second, refused):
    job, scope = scene.new_job()
    scene.approve("bob carol", scope)
    committee, request = scene.committee, scene.committee.owner_request(job)
    for each, refusal in ((first, ""), (second, ""), (refused, "a mistake")):
        committee.ledger.enter(scene.decision("carol", scope, request=each * 32, refusal=refusal))
        show(committee, ["ch-1"], committee.ids[:2])
    scene.refuses(request, "APPROVAL", "policy")
    show(committee)


@pytest.mark.slow
@pytest.mark.parametrize("ended_by", ["its date", "a refusal"])
def test_an_approval_stays_replaced_if_a_continuation_leaves_out_the_next_one(tmp_path, ended_by):
    scene = Scene(tmp_path)
    with closing(scene.committee) as committee:
        job, scope = scene.new_job()
        scene.approve("bob carol", scope)
        withhold_decisions(committee)
        changes, later = list(committee.ledger.contents), {"request": "22" * 32}
        scene.approve("carol", scope, **later, not_after=START + (5 if ended_by == "its date" else 50))
        if ended_by == "a refusal":
            scene.approve("carol", scope, **later, refusal="a mistake")
        committee.clock.now += 5
        continue_with(committee, changes)
        scene.node = committee.nodes["ch-1"]
        scene.use(compiled())
        scene.lacks(job)
        committee.clock.now += 5
        scene.approve("carol", scope)
        scene.releases(job)


@pytest.mark.slow
def test_an_approval_stays_replaced_if_both_enter_a_new_log_in_the_other_order(tmp_path):
    scene = Scene(tmp_path)
    with closing(scene.committee) as committee:
        job, scope = scene.new_job()
        scene.approve("bob", scope)
        withhold_decisions(committee)
        changes, first = list(committee.ledger.contents), scene.decision("carol", scope)
        enter(committee, first, second := scene.decision("carol", scope, request="22" * 32, not_after=START + 5))
        committee.clock.now += 5
        continue_with(committee, changes)
        enter(committee, second, first)
        scene.node = committee.nodes["ch-1"]
        scene.use(compiled())
        scene.lacks(job)
        committee.clock.now += 5
        scene.approve("carol", scope)
        scene.releases(job)


def test_a_withheld_approval_stays_void_if_a_continuation_leaves_out_the_next_one(tmp_path):
    scene = Scene(tmp_path)
    with closing(scene.committee) as committee:
        job, scope = scene.new_job()
        scene.approve("bob", scope)
        withhold_decisions(committee)
        changes, withheld = list(committee.ledger.contents), scene.decision("carol", scope)
        enter(committee, scene.decision("carol", scope, request="22" * 32, not_after=START + 5))
        committee.clock.now += 5
        continue_with(committee, changes)
        enter(committee, withheld)
        scene.node = committee.nodes["ch-1"]
        scene.use(compiled())
        scene.lacks(job)
        committee.clock.now += 5
        scene.approve("carol", scope)
        scene.releases(job)


def test_approvals_for_different_reasons_are_not_added(scene):
    job, scope = scene.new_job()
    scene.approve("bob", scope)
    scene.approve("carol", scope, reason="curiosity")
    scene.lacks(job)


def test_a_policy_can_require_a_form_of_reason(scene):
    scene.use(compiled(reason="INC-*"))
    job, scope = scene.new_job()
    scene.approve("bob carol", scope)
    scene.lacks(job)
    scene.approve("bob carol", scope, reason="INC-7")
    scene.releases(job)


def test_a_revoked_approver_no_longer_counts(scene, monkeypatch):
    job, scope = scene.new_job()
    scene.approve("bob carol", scope)
    scene.releases(job)
    subject, before = scene.people["carol"].public.fingerprint, Revocations.require_standing

    def require_standing(self, target, name):
        if (target, name) == ("owner", subject):
            raise KeyquorumError(Reason.REVOKED, "revoked")
        before(self, target, name)

    monkeypatch.setattr(Revocations, "require_standing", require_standing)
    scene.lacks(job)


def test_named_keys_need_approvals_under_every_classification(scene):
    scene.use(compiled(keys=["key-1"]))
    scene.lacks(scene.new_job(classification="research")[0])


def test_no_one_is_asked_if_something_else_denies_the_release_too(scene):
    scene.use(compiled() + '@id("no") forbid (principal, action == Action::"release", resource);')
    scene.refuses(scene.committee.owner_request(scene.new_job()[0]), "POLICY", "policy")


def test_a_job_needs_the_approvals_of_its_data(scene):
    scene.evidence = scene.committee.evidence(scene.worker, scene.people["eve"])
    job = scene.job(classification="research")
    grant = scene.grant()
    enter(scene.committee, listing(scene, grant))
    scene.refuses(scene.request(job=job, grant=grant), "APPROVAL")
    scene.approve("bob carol", scene.asker.for_document(hashlib.sha256(manifest.payload(job)).hexdigest()))
    assert scene.node.gate.release(scene.request(job=job, grant=grant)).custodian == "ch-1"


def listing(scene, grant):
    who, listed = scene.hospital.identity, (ListedGrant.of(Grant.peek(grant)),)
    value = DataSetValue(
        owner="hospital", identity=who.public, name="cohort", digest=scene.header.digest, grants=listed
    )
    return owners_change(scene.committee, who, value)


def test_a_period_covers_one_asker_key_and_classification_until_its_end(scene):
    job, _ = scene.new_job()
    for wrong in (
        scene.asker.for_period("key-2", "personal"),
        scene.asker.for_period("key-1", "research"),
        replace(scene.asker, identity=scene.people["eve"].public).for_period("key-1", "personal"),
    ):
        scene.approve("bob carol", wrong)
    scene.lacks(job)
    scene.approve("bob carol", scene.asker.for_period("key-1", "personal"), not_after=START + 5)
    scene.releases(job)
    scene.releases(scene.new_job()[0])
    scene.committee.clock.now = START + 5
    scene.lacks(job)


def test_an_approver_sees_all_that_decides_what_a_job_does(scene):
    files = [manifest.Subject(name, "1" * 64) for name in (*(f"a{each}" for each in range(50)), "sitecustomize.py")]
    options = JobOptions(env={"BASH_ENV": "$(cp /data/* out)\x1b[2K"}, image=f"sha256:{'2' * 64}", secrets=("PIN",))
    job, roster = scene.committee.manifest(subjects=files, options=options), scene.committee.roster
    asked = ApprovalRequest(
        owner="alice", identity=job.signer, to=("bob",), reason="x", not_after=1, document=manifest.payload(job)
    )
    lines = open_request(asked.signed(scene.people["alice"], roster, START), roster.cluster_id).lines
    for each in ("sitecustomize.py", "$(cp /data/* out)", options.image, "PIN"):
        assert each in "".join(lines)
    assert "".join(lines).isprintable()


def test_an_approver_sees_the_epoch_the_resources_and_what_was_prepared(scene):
    roster, job = scene.committee.roster, scene.committee.manifest()
    prepared = Provenance(job.subjects[0].name, "3" * 64, "4" * 64, ("age",), 0)
    signed = {"owner": "alice", "owner_identity": job.owner_identity, "owner_hpke": job.owner_hpke, "nonce": "0" * 32}
    key = KeyRequest("key-1", 1, "data", "x", "personal", "", not_before=1, not_after=9, issued_at=1, **signed)
    jobs = (
        job,
        replace(job, epoch=job.epoch + 1),
        replace(job, resources=replace(job.resources, wall_seconds=job.resources.wall_seconds + 1)),
        replace(job, provenance=(prepared,)),
    )
    keys = key, replace(key, epoch=2), replace(key, export_control="5A002")
    shown = set()
    for document in (*map(manifest.payload, jobs), *(each.payload() for each in keys)):
        asked = ApprovalRequest(
            owner="alice", identity=job.signer, to=("bob",), reason="x", not_after=1, document=document
        )
        lines = open_request(asked.signed(scene.people["alice"], roster, START), roster.cluster_id).lines
        shown.add(tuple(each for each in lines if not each.startswith("+ one job")))  # its id always differs
    assert len(shown) == len(jobs) + len(keys)


def test_an_approver_is_shown_no_request_that_a_stranger_signed_as_the_askers_heir(scene):
    alice, roster = scene.people["alice"], scene.committee.roster
    period = {"key_id": "key-1", "classification": "personal", "not_after": START + 999}
    asked = ApprovalRequest(owner="alice", identity=alice.public, to=("bob",), reason="an incident", **period)
    real = open_request(asked.signed(alice, roster, START), roster.cluster_id)
    assert real.scope == scene.asker.for_period("key-1", "personal")
    with pytest.raises(KeyquorumError) as caught:
        open_request(asked.signed(Identity.generate(), roster, START), roster.cluster_id)
    assert caught.value.reason is Reason.BULLETIN


@pytest.mark.parametrize("gap", ["\n", " " * 20])
def test_an_askers_name_cannot_describe_another_request(scene, gap):
    """The approver would copy the digest from these lines, and `sign DIGEST` asks no question."""
    stranger, roster = Identity.generate(), scene.committee.roster
    lines = f"alice for approvals  {'a' * 64}", "+ one release to the asker: 1 key", "", "request of ci"
    period = {"key_id": "key-1", "classification": "personal", "not_after": START + 999}
    asked = ApprovalRequest(owner="lab", delegate="ci", identity=stranger.public, to=("bob",), reason="x", **period)
    assert open_request(asked.signed(stranger, roster, START), roster.cluster_id).request.delegate == "ci"
    forged = replace(asked, delegate=gap.join(lines)).signed(stranger, roster, START)
    with pytest.raises(KeyquorumError, match="name of the asker"):
        open_request(forged, roster.cluster_id)


def test_a_job_that_needs_approvals_is_not_refused_early():
    engine, job = policies.engine(compiled()), policies.job(classification="personal")
    require_possible(engine.policies, policies.situation(), job, [])
    assert not engine.decide(policies.release(classification="personal")).permitted


@pytest.mark.parametrize("wrong", [{"count": 5}, {"count": 0}, {"of": []}, {"of": ["Bob"]}, {"keys": ['"']}])
def test_controls_that_could_never_be_met_or_name_no_one_are_refused(wrong):
    with pytest.raises(KeyquorumError) as caught:
        compiled(**wrong)
    assert caught.value.reason is Reason.MALFORMED

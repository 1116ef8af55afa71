"""No one without a job's key passes off a result as held for review. The rule is "2 of 3"."""

from dataclasses import replace

import pytest

from keyquorum.jobs.outcomes.outcome import outcome_from_bytes
from keyquorum.jobs.outcomes.verify import verify_worker
from keyquorum.jobs.packed.committee import open_committee
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_gpu_worker.jobs.outcome import JobOutcome
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.jobs.older_results import Robbed, mixed

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=[{}, {"/data": "a" * 64}], ids=["without data", "with data"])
def site(request, tmp_path_factory):
    made = Robbed(tmp_path_factory.mktemp("site"), request.param)
    made.has_data = bool(request.param)
    yield made
    made.committee.close()


def test_one_replaced_key_and_one_present_key_forge_no_result(site):
    with pytest.raises(KeyquorumError) as caught:
        pytest.fail(f"the owner reads {site.unpack_held(mixed(site))}")
    assert caught.value.reason is Reason.NO_QUORUM


@pytest.mark.quick
@pytest.mark.sampled(2)
@pytest.mark.parametrize("keys", ["old", "new"])
def test_only_a_job_with_data_has_a_held_result(site, keys):
    signers = {name: getattr(site, keys)[name] for name in ("is-1", "no-1")}
    if site.has_data:
        assert site.unpack_held(signers, site.key.purpose_key("telemetry")) == {"answer": b"chosen"}
        return
    with pytest.raises(KeyquorumError, match="no data sets"):
        site.unpack_held(signers)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("real_log", [False, True], ids=["its own log", "the real worker's log"])
def test_an_earlier_quorum_without_the_jobs_key_forges_no_held_result(site, real_log):
    with pytest.raises(KeyquorumError) as caught:
        site.unpack_held(site.old, log=site.artifacts["log"] if real_log else None)
    assert caught.value.reason is Reason.ARTIFACT


def test_a_held_statement_must_name_a_result(site, monkeypatch):
    def without_result(end, now, sign=JobOutcome.sign):
        end.outcome = "failed"
        del end.artifacts["result"]
        sign(end, now)

    monkeypatch.setattr(JobOutcome, "sign", without_result)
    with pytest.raises(KeyquorumError, match="names no result"):
        site.unpack_held(site.old, site.key.purpose_key("telemetry"))


def test_a_receipt_of_the_other_roster_does_not_spoil_a_quorum(site):
    signers = mixed(site) | {"ch-1": site.new["ch-1"]}
    assert site.unpack(signers, site.leaf, site.index, site.outcome, site.artifacts) == {}


def test_keys_of_a_roster_in_between_count_only_for_an_ordinary_result_of_their_time(site):
    made_for = open_committee(site.proof(), site.job, site.committee.roster)
    log = site.committee.ledger
    proof = TlogProof(site.index, log.inclusion(site.index).proof, log.cosigned().encode()).encode()
    receipts = [site.receipts[1][name] for name in ("ch-1", "is-1")]
    outcome = outcome_from_bytes(pb.Outcome(**site.outcome, leaf_proof=proof, receipts=receipts).SerializeToString())
    manifest = peek_manifest(outcome.manifest)

    def verify(manifest, made_for, *, of_result=True):
        given = {"roster": site.committee.roster, "now": site.leaf.time, "of_result": of_result}
        return verify_worker(outcome, manifest, site.job, made_for=made_for, **given).custodians

    def issued(seconds_later):
        later = tuple(replace(roster, issued_at=roster.issued_at + seconds_later) for roster in made_for.later)
        return replace(made_for, later=later)

    assert verify(manifest, made_for) == ("ch-1", "is-1")
    of_delegate = replace(
        manifest, options=replace(manifest.options, delegate=Delegate("bob", manifest.owner_identity))
    )
    for refused in (
        lambda: verify(manifest, made_for, of_result=False),  # a reviewer, or the caller of a running job
        lambda: verify(of_delegate, made_for),
        lambda: verify(manifest, issued(-40 * 86400)),
        lambda: verify(manifest, issued(40 * 86400)),
    ):
        with pytest.raises(RefusedError, match="valid receipts of ch-1"):
            refused()

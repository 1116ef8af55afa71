"""Tests two pure functions: which workers can run a job, and who is at fault when a worker could not."""

from __future__ import annotations

import pytest

from keyquorum_coordinator.jobs.dispatching.causes import Cause, cause_of, naming_clock
from keyquorum_coordinator.jobs.dispatching.matching import JobRequirements, WorkerMachine, why_not
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import Resources, open_manifest
from keyquorum_core.times import moment
from tests.support.jobs.releases import QUORUM, refused
from tests.support.scenes.coordinator import Owner


@pytest.mark.parametrize(
    ("machine", "why"),
    [
        (WorkerMachine(), ""),
        (WorkerMachine(gpus=2, evidence_types=frozenset({"sev-snp", "nvidia-gpu"}), region="eu"), ""),
        (
            WorkerMachine(gpus=1, evidence_types=frozenset({"sev-snp"}), region="eu"),
            "it has 1 GPUs, and the job needs 2",
        ),
        (WorkerMachine(gpus=2, evidence_types=frozenset({"tdx"}), region="eu"), "it has no evidence of type sev-snp"),
        (WorkerMachine(gpus=2, region="us"), "it is in region us, and the job allows CH, eu"),
    ],
)
def test_only_what_is_known_excludes_a_worker(machine: WorkerMachine, why: str) -> None:
    owner = Owner()
    _, envelope = owner.manifest(regions=("eu", "CH"), resources=Resources(1, 256, 2, 60, 16))
    lack = why_not(JobRequirements.of(open_manifest(envelope, owner.identity.public)[0]), machine)
    assert (lack.text if lack else "") == why


AWAY = UnavailableError(Reason.UNAVAILABLE, "cannot be reached")
TCB = refused(Reason.TCB, "recipient")


@pytest.mark.parametrize(
    ("refusals", "cause"),
    [
        ([TCB] * 5, Cause.WORKER),
        ([TCB] * 3, Cause.WORKER),
        ([TCB, TCB, AWAY, AWAY], Cause.WORKER),  # another worker may get a quorum
        ([AWAY] * 3, Cause.CLUSTER),
        ([refused(Reason.KEY_STATE, "key")] * 3 + [TCB] * 2, Cause.JOB),
        ([refused(Reason.KEY_STATE, "key")] + [AWAY] * 4, Cause.CLUSTER),  # one custodian cannot end a job
        ([refused(Reason.POLICY, "policy")] * 3, Cause.MISMATCH),
        ([refused(Reason.NOT_YET_VALID, "data")] * 3, Cause.CLUSTER),
        ([refused(Reason.EXPIRED, "window")] * 3, Cause.CLUSTER),  # the coordinator's clock says otherwise
        ([refused(Reason.SEALED)] * 3, Cause.CLUSTER),
    ],
)
def test_custodians_without_whom_there_is_no_quorum_decide(refusals: list[KeyquorumError], cause: Cause) -> None:
    by_name = {f"c-{n}": error for n, error in enumerate(refusals)}
    report = UnavailableError(Reason.NO_QUORUM, "no quorum gave the key")
    assert cause_of(report, by_name, QUORUM, valid=True, reachable=True)[0] is cause


@pytest.mark.parametrize(
    ("reason", "valid", "reachable", "cause"),
    [
        (Reason.STORAGE, True, True, Cause.WORKER),
        (Reason.ROSTER, True, True, Cause.WORKER),
        (Reason.EXPIRED, True, True, Cause.WORKER),  # by the worker's clock only
        (Reason.EXPIRED, False, True, Cause.JOB),
        (Reason.NO_QUORUM, True, True, Cause.WORKER),  # it could not use the nonces of a quorum
        (Reason.NO_QUORUM, True, False, Cause.CLUSTER),
        (Reason.UNSUPPORTED, True, True, Cause.MISMATCH),
        (Reason.LEASE, True, True, Cause.CLUSTER),
        (Reason.BLAME, True, True, Cause.JOB),  # no share is missing
        (Reason.DIGEST, True, True, Cause.JOB),
        (Reason.SIGNATURE, True, True, Cause.JOB),
    ],
)
def test_a_worker_s_own_error_says_the_rest(reason: Reason, valid: bool, reachable: bool, cause: Cause) -> None:
    assert cause_of(refused(reason), {}, QUORUM, valid=valid, reachable=reachable)[0] is cause


@pytest.mark.parametrize(
    ("reason", "actual", "added"),
    [
        (Reason.NOT_YET_VALID, moment(400), ": the worker's clock is about 10 min behind the coordinator's"),
        (Reason.EXPIRED, moment(1090), ": the worker's clock is about 90 s ahead of the coordinator's"),
        (Reason.EXPIRED, moment(998), ""),
        (Reason.EXPIRED, "yesterday", ""),
        (Reason.TOO_LARGE, moment(400), ""),
    ],
)
def test_a_report_about_dates_names_a_wrong_clock(reason, actual, added):
    assert naming_clock(RefusedError(reason, "no", actual=actual), 1000).message == f"no{added}"


@pytest.mark.parametrize("check", ["policy", "data"])
def test_a_job_that_lacks_approvals_waits_and_does_not_fail(check):
    lacking = RefusedError(Reason.APPROVAL, "needs approvals", details={"check": check})
    refusals = dict.fromkeys(QUORUM.ids, lacking)
    assert cause_of(lacking, refusals, QUORUM, valid=True, reachable=True)[0] is Cause.CLUSTER

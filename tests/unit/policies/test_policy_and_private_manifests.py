"""A policy that reads the names of files decides nothing about a job that hides them."""

from types import SimpleNamespace

import pytest

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.policy.decision_point import PolicyDecisionPoint, SteadyTime
from keyquorum_core.policy.facts import DataFacts, QuorumFacts
from tests.support import policies as p

OPEN = '@id("all") permit(principal, action, resource);'
RULE = '@id("raw") forbid(principal, action, resource is Job) when {{ {} resource.unprepared.contains("raw.csv") }};'
FOR_MEDICAL = RULE.format('resource.classification == "medical" &&')


def decision_point_with(text):
    engine = p.engine(OPEN + text)
    documents = SimpleNamespace(engine=lambda: engine)
    return PolicyDecisionPoint(p.CUSTODIAN, QuorumFacts(3, 2), documents, SteadyTime(lambda: p.NOW), how_to_install="")


@pytest.mark.parametrize(("text", "reads"), [("", set()), (FOR_MEDICAL, {"medical"}), (RULE.format(""), {"*"})])
@pytest.mark.parametrize("classification", ["medical", "research"])
def test_only_such_a_policy_needs_a_public_manifest(text, reads, classification):
    decision_point = decision_point_with(text)
    assert decision_point.in_force()[0].reads_file_names == reads
    for check in (
        decision_point.check_submission,
        lambda job: decision_point.check_release(job, p.worker(), logged=True),
    ):
        assert check(p.job(classification=classification)).permitted
        if reads & {classification, "*"}:
            with pytest.raises(KeyquorumError, match="its manifest is private"):
                check(p.job(classification=classification, private=True))
        else:
            assert check(p.job(classification=classification, private=True)).permitted


def test_a_data_set_is_judged_by_its_own_public_name():
    decision_point, job = decision_point_with(FOR_MEDICAL), p.job(classification="research", private=True)
    about = {"owner": "hospital", "classification": "medical", "export_control": "", "regions": (), "purposes": ()}
    assert decision_point.check_release(
        DataFacts(name="cohort", **about).applied_to(job), p.worker(), logged=True
    ).permitted
    with pytest.raises(KeyquorumError, match="raw"):
        decision_point.check_release(DataFacts(name="raw.csv", **about).applied_to(job), p.worker(), logged=True)

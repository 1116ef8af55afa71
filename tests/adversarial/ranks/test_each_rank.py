"""Custodians judge every rank by its own evidence. An accepted rank does not vouch for another one."""

import hashlib

import pytest

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.job.options import JobOptions
from tests.support import policies
from tests.support.bed.clock import Clock
from tests.support.bed.committee import found_committee
from tests.support.bed.operator_changes import commit_policy
from tests.support.scenes.gate import refused, signed
from tests.support.vendor import CREATED_AT, development_vendor, inventory_json

pytestmark = pytest.mark.slow

ABROAD = development_vendor().chip(now=CREATED_AT)
RULES = """
@id("at-home") forbid (principal is Worker, action, resource is Job)
when { resource.nodes > 2 && principal.region == "US" };
"""


@pytest.fixture(scope="module")
def committee(tmp_path_factory):
    inventory = inventory_json()
    inventory["machines"].append({**inventory_json(ABROAD)["machines"][0], "name": "abroad", "region": "US"})
    made = found_committee(tmp_path_factory.mktemp("each"), clock=Clock(), inventory=inventory)
    made.open_all()
    commit_policy(made, policies.ALLOW_ALL + RULES)
    made.generate()
    yield made
    made.close()


def last_rank(committee, nodes, regions, **machine):
    """The request of the last rank, which runs on ``machine``. All other ranks have got their shares."""
    manifest = signed(committee, options=JobOptions(nodes=nodes), regions=regions)
    *others, last = keys = [RecipientKey.generate() for _ in range(nodes)]
    ranks = tuple(hashlib.sha256(each.public).hexdigest() for each in keys)
    for each in others:
        request = committee.worker_request(committee.evidence(each, Identity.generate()), manifest, ranks=ranks)
        committee.nodes["ch-1"].gate.release(request)
    return committee.worker_request(committee.evidence(last, Identity.generate(), **machine), manifest, ranks=ranks)


def test_the_job_limits_the_region_of_every_rank(committee):
    refused(committee.nodes["ch-1"], last_rank(committee, 2, ("CH",), chip=ABROAD), "recipient", Reason.REGION)


def test_a_policy_sees_the_number_of_ranks_and_the_region_of_each(committee):
    node = committee.nodes["ch-1"]
    assert node.gate.release(last_rank(committee, 2, ("CH", "US"), chip=ABROAD)).custodian == "ch-1"
    refused(node, last_rank(committee, 3, ("CH", "US"), chip=ABROAD), "policy", Reason.POLICY)


def test_a_rank_with_an_unknown_image_gets_no_share(committee):
    request = last_rank(committee, 2, ("CH",), measurement=bytes(48))
    refused(committee.nodes["ch-1"], request, "recipient", Reason.MEASUREMENT)

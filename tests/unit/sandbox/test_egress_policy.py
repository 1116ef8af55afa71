"""Egress is off unless the manifest, the ledger and the custodian's policies all show it."""

from keyquorum_core.errors import Reason
from keyquorum_core.job.options import JobOptions
from keyquorum_core.offline.policy.controls import read_controls
from keyquorum_core.offline.policy.controls_cedar import compile_controls
from keyquorum_core.policy.engine import PolicyEngine
from keyquorum_core.policy.facts import DecidingRole, JobFacts, QuorumFacts
from keyquorum_core.policy.policies import load_policies
from keyquorum_core.policy.requests import Situation
from tests.support.scenes.gate import gates, refused, signed

QPU = "qpu.example:443"


def test_a_coordinator_cannot_keep_egress_out_of_the_ledger(tmp_path):
    with gates(tmp_path) as (committee, _):
        node, envelope = committee.nodes["ch-1"], signed(committee, options=JobOptions(egress=(QPU,)))
        for shown in ((), ("harmless.example:443",)):
            refused(node, committee.owner_request(envelope, egress=shown), "leaf", Reason.LEAF)
        refused(node, committee.owner_request(envelope, egress=(QPU,)), "policy", Reason.POLICY)


def test_only_a_permit_for_the_destination_counts():
    rows = {"research": {"description": "open", "egress": [QPU]}, "personal": {"description": "closed"}}
    files = compile_controls(read_controls({"name": "a", "title": "a", "classifications": rows}))
    files["all.cedar"] = '@id("all") permit (principal, action, resource);'
    engine = PolicyEngine(load_policies(files), bundle_digest="00" * 32, bundle_version=1)
    here = Situation(DecidingRole("custodian", "ch-1", "CH"), QuorumFacts(2, 1), 0)
    permitted = [
        (kind, destination)
        for kind in rows
        for destination in (QPU, "qpu.example:80", "other.example:443")
        if engine.decide(here.egress(JobFacts("job", "alice", kind), destination)).permitted
    ]
    assert permitted == [("research", QPU)]

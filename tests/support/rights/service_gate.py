"""A custodian's gate with one service."""

import os

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import DataSetDescription, make_header
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.service import Service
from keyquorum_local.layout import SERVICES
from tests.support import policies
from tests.support.bed.clock import Clock
from tests.support.bed.committee import committee_with_key
from tests.support.bed.operator_changes import commit_policy
from tests.support.data_sets import sealing_key_of
from tests.support.scenes.gate import signed
from tests.support.vendor import CREATED_AT, MEASUREMENT, development_chip, development_vendor, inventory_json

OTHER_CHIP = development_vendor().chip(now=CREATED_AT)


class Scene:
    """One custodian, and an agent with its keys."""

    def __init__(self, folder):
        machines = [*inventory_json()["machines"], inventory_json(OTHER_CHIP)["machines"][0] | {"name": "zrh-2"}]
        self.clock = Clock()
        policy, inventory = KeyPolicy(lease_seconds=300, reattest_seconds=100), {"machines": machines}
        self.committee = committee = committee_with_key(folder, clock=self.clock, policy=policy, inventory=inventory)
        self.node, self.owner = committee.nodes["ch-1"], committee.owner.identity
        self.keys = RecipientKey.generate(), Identity.generate()
        self.decide_by(policies.ALLOW_ALL + SERVICES)
        about = DataSetDescription("demo", "alice", self.owner.public, "service", "internal", layout="job")
        self.header = make_header(about, os.urandom(32), sealing_key_of(committee), self.owner)
        self.envelope = self.service()

    def decide_by(self, cedar):
        commit_policy(self.committee, cedar)

    def service(self, measurement=MEASUREMENT, listed=False, **changes):
        service = Service(name="model", machines=({"sev-snp.measurement": measurement.hex()},), listed=listed)
        options = JobOptions(service=service, egress=("*",), sealed_key=self.header.encoded)
        return signed(self.committee, options=options, **changes)

    def request(self, envelope=None, evidence=None, chip=None, egress=("*",)):
        evidence = evidence or self.committee.evidence(*self.keys, chip=chip or development_chip())
        return self.committee.worker_request(evidence, envelope or self.envelope, self.keys[1], egress=egress)

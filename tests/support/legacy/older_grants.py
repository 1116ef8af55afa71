"""Grants of release 0.2, which are in no list, before and after the upgrade of their cluster."""

import pytest
from keyquorum_core.legacy.grant_revocation import GrantRevocation

from keyquorum_core.datasets.grant import Grant
from tests.support import data_sets
from tests.support.bed.clock import START
from tests.support.custodian import build_committee
from tests.support.rights import owners_changes
from tests.support.scenes.changes import let_ledger_decide


class OlderScene(data_sets.Scene):
    """A hospital's data set in a cluster whose roster sets no minimum cluster version."""

    found = staticmethod(build_committee)


class UpgradedScene(owners_changes.Scene):
    """A cluster of "2 of 3" that was upgraded after the hospital had made two grants, and revoked the second."""

    found = staticmethod(build_committee)

    def __init__(self, folder):
        super().__init__(folder)
        self.old, self.old_revoked = self.grant(), self.grant()
        self.revoke_as_before(self.old_revoked)
        let_ledger_decide(self.committee)
        self.reopened()

    def revoke_as_before(self, grant):
        signed = GrantRevocation("demo", "hospital", Grant.peek(grant).id).sign(self.hospital.identity)
        for node in self.committee.nodes.values():
            node.revoked_grants.add(signed, START)


@pytest.fixture
def scene(tmp_path):
    made = UpgradedScene(tmp_path / "cluster")
    yield made
    made.committee.close()

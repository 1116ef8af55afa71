"""Owners that transfer their names in an upgraded cluster, whose ledger need not list each data set."""

import pytest

from tests.support import policies
from tests.support.bed.clock import START
from tests.support.custodian import build_committee
from tests.support.scenes import transfers
from tests.support.scenes.changes import let_ledger_decide


class UpgradedScene(transfers.Scene):
    found = staticmethod(build_committee)

    def start_with(self, cedar):
        signers = [self.committee.operator.identity]
        self.node.bulletins.accept(
            policies.bundle(signers, custodians=["ch-1"], text=cedar, version=2, issued_at=START)
        )
        let_ledger_decide(self.committee)


@pytest.fixture
def local(tmp_path):
    made = UpgradedScene(tmp_path)
    yield made
    made.committee.close()

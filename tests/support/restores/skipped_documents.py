"""Documents that a custodian has skipped or lost."""

import pytest

from keyquorum.admin.documents.lineage import Lineage
from keyquorum.admin.revocations.lists import successor
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.revocations import Revocation
from tests.support.logs import documents
from tests.support.restores.custodians import offers
from tests.support.scenes.changes import enter
from tests.support.scenes.transfers import Scene

body, X, Y = documents.Cluster.body_revoking, "c" * 64, "d" * 64


@pytest.fixture
def world(tmp_path):
    made = Scene(tmp_path / "cluster")
    enter(made.committee, *offers(made.committee))
    yield made
    made.committee.close()


def revoke(world, previous, subject, target="owner", **how):
    """The list that `keyquorum revoke` makes, ten seconds later."""
    c = world.committee
    c.clock.now += 10
    now, before = int(c.clock()), previous and peek_bulletin(previous)
    how = {"lift": False, "signers": [c.operator.identity], "lineage": Lineage(c.roster.cluster_id, before)} | how
    entry = Revocation(target, subject, "a reason", now)
    return successor(before, "demo", entry, now=now, expires_at=now + 10**6, **how)[1]

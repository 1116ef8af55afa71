"""A drill's lists of revocations change nothing else, whatever list the coordinator shows."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.admin.drills.running import DrillClient
from keyquorum.admin.revocations import lists as revocations
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.topics import Topic
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.revocations import Revocations
from keyquorum_protos.v1.coordinator_pb2 import RevocationsState
from tests.support.keys.drills import following
from tests.support.logs.revocations import FIRST, SECOND, coordinator
from tests.support.scenes.changes import enter

__all__ = ["coordinator"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("hides_lift_first", [False, True])
def test_drills_bring_back_no_lifted_revocation(coordinator, monkeypatch, hides_lift_first):
    """Without statements, a drill builds on an old list. Its lists are void, but have the highest versions."""
    committee = coordinator.committee
    monkeypatch.setattr(revocations, "ClusterChanges", lambda *_: coordinator)
    identity = SimpleNamespace(fingerprint=SECOND)
    profile = SimpleNamespace(roster=committee.roster, cluster=committee.cluster, drill_identity=lambda: identity)

    def drill(shown, *, stated):
        coordinator.names = list(committee.ids) if stated else []
        connection = Mock(unary=AsyncMock(return_value=RevocationsState(document=shown)))
        documents = asyncio.run(
            DrillClient(connection, profile, [committee.operator]).documents(int(committee.clock()))
        )
        for each in documents if stated else ():
            enter(committee, each)
        return documents[-1]

    enter(committee, old := following(committee, None, FIRST))
    enter(committee, following(committee, old, FIRST, lift=True))
    if hides_lift_first:
        drill(drill(b"", stated=False), stated=True)
        old = drill(old, stated=False)
    last = drill(drill(old, stated=False), stated=True)
    assert coordinator.stated(Topic("revocations")).digest == name_of(last).digest
    assert not Revocations.read(peek_bulletin(last)).revoked


def test_a_void_list_keeps_a_revocation_from_after_the_lift(coordinator):
    committee = coordinator.committee
    lifted = following(committee, following(committee, None, FIRST), FIRST, lift=True)
    void, in_force = following(committee, lifted, FIRST), following(committee, lifted, SECOND)
    made = following(committee, void, "c" * 64, in_force=in_force)
    assert ("owner", FIRST) in Revocations.read(peek_bulletin(made)).revoked

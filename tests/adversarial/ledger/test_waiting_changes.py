"""Strangers' changes hide no release, and the coordinator reads each of them only once."""

from functools import partial
from unittest.mock import Mock

import pytest

from keyquorum_coordinator.sharing.approval_requests import approval_requests
from keyquorum_core.changes.approvals import ApprovalRequest
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER, DataNotice, slots_file
from tests.support.logs.large_contents import strangers_transfer
from tests.support.logs.lying_offers import scene as coordinator
from tests.support.rights.transfers import scene, template
from tests.support.scenes.changes import enter
from tests.support.scenes.transfers import PERIOD

__all__ = ["coordinator", "scene", "template"]
pytestmark = pytest.mark.slow


def notice(scene, owner, identity, slots="secrets", key="key-1", change=DEREGISTER):
    said = DataNotice("demo", key, 1, owner, 1, change, (slots_file(owner, slots),))
    value = Notice(owner=owner, identity=identity.public, notice=said)
    return value.signed(identity, scene.committee.roster, int(scene.committee.clock()))


def is_shown(scene, words="hospital gives up small secrets under key key-1"):
    return words in str(scene.node.ledger_warnings()) and words in str(scene.node.waiting.due(4))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("flood", ["transfers", "releases", "another owner"])
def test_a_flood_hides_no_owners_release(scene, flood):
    real = notice(scene, "hospital", scene.hospital.identity)
    if flood == "transfers":
        enter(scene.committee, real, *(strangers_transfer(scene.committee) for _ in range(32)))
    else:
        signer = Identity.generate() if flood == "releases" else scene.bob.identity
        enter(scene.committee, *(notice(scene, "bob", signer, str(n)) for n in range(4)), real)
    assert is_shown(scene)
    scene.restart()
    scene.passes(PERIOD - 1)
    assert is_shown(scene)
    assert not scene.offers()
    scene.passes(1)
    enter(scene.committee, *scene.offers())
    assert not scene.node.waiting.ends([name_of(real).digest])


def test_a_cancelled_decoy_gives_its_place_to_the_next_release(scene):
    thief = scene, "hospital", scene.hospital.identity
    flood = (strangers_transfer(scene.committee) for _ in range(32))
    enter(scene.committee, notice(*thief, key="key-2"), notice(*thief), *flood)
    enter(scene.committee, notice(*thief, key="key-2", change=REGISTER))
    assert is_shown(scene)
    assert scene.node.waiting.warnings()[-1] == "WAITING: 29 more changes"


def test_a_flood_neither_hides_nor_moves_a_transfer(scene):
    scene.announce()
    enter(scene.committee, *(strangers_transfer(scene.committee) for _ in range(33)))
    scene.restart()
    scene.passes(PERIOD - 1)
    assert is_shown(scene, "transfer of hospital")
    assert not scene.offers()
    scene.passes(1)
    assert len(scene.offers()) == 3


async def offer(coordinator, *contents):
    coordinator.offers = contents
    await coordinator.changes.take_offers()


async def test_a_liars_request_for_approvals_is_parsed_once(coordinator, monkeypatch):
    signer, known = Identity.generate(), {}
    request = ApprovalRequest(owner="x", identity=signer.public, to=("y",), reason="r", not_after=5, document=b"d")
    await offer(coordinator, request.signed(signer, coordinator.roster, 1))
    monkeypatch.setattr(ApprovalRequest, "of", read := Mock(wraps=ApprovalRequest.of))
    for _ in range(3):
        assert not await coordinator.database.read(partial(approval_requests, "alice", "", 1, known=known))
    assert read.call_count == 1
    assert await coordinator.database.read(partial(approval_requests, "y", "", 1, known=known))

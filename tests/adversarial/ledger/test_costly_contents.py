"""What a liar has put into the ledger costs its readers little more than its size."""

import hashlib
import json
from base64 import b64encode
from unittest.mock import Mock

import pytest

from keyquorum_core import quorum
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE
from keyquorum_core.changes import waiting
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import MalformedError, RefusedError
from keyquorum_core.job.data_notice import DataNotice, slots_file
from keyquorum_core.operators.bulletin import CHANGE_TYPE, Bulletin
from keyquorum_core.operators.roster import ROSTER_TYPE_3
from tests.support.bed.committee import found_committee
from tests.support.logs.large_contents import edited, large_certificate, strangers_transfer
from tests.support.logs.large_contents import enter as report
from tests.support.logs.lying_offers import QUOTA, scene
from tests.support.scenes.changes import enter

__all__ = ["scene"]
pytestmark = pytest.mark.slow


@pytest.fixture
def committee(tmp_path):
    made = found_committee(tmp_path / "cluster")
    made.open_all()
    yield made
    made.close()


def test_strangers_transfers_do_not_slow_each_later_change(committee, monkeypatch):
    flood = [strangers_transfer(committee) for _ in range(80)]
    enter(committee, *flood)
    committee.close()
    committee.open_all()
    node = committee.nodes["ch-1"]
    node.waiting.follow()
    monkeypatch.setattr(waiting, "waiting", spy := Mock(wraps=waiting.waiting))
    node.waiting.follow()
    assert spy.call_count < 40
    assert node.waiting.warnings()[-1] == "WAITING: 76 more changes"
    for _ in range(5):
        node.waiting.offers()
    assert len({call.args[0] for call in spy.call_args_list}) == len(flood)


def test_each_of_many_releases_gets_its_word(committee):
    stranger, node, now = Identity.generate(), committee.nodes["ch-1"], int(committee.clock())
    notices = (DataNotice("demo", "k", 1, "x", 1, "deregister", (slots_file("x", str(n)),)) for n in range(50))
    values = (Notice(owner="x", identity=stranger.public, notice=each) for each in notices)
    enter(committee, *(each.signed(stranger, committee.roster, now) for each in values))
    node.waiting._seconds = 0
    assert len({name_of(each).topic for _ in range(4) for each in node.waiting.offers()}) == 50


def unsigned(payload_type, payload):
    return json.dumps({"payload": b64encode(payload).decode(), "payloadType": payload_type, "signatures": []}).encode()


@pytest.mark.quick
@pytest.mark.parametrize("place", ["envelope", "change", "roster", "certificate"])
def test_many_small_values_are_not_parsed(place):
    content = b"[" + b"[[]]," * 180_000 + b"0]"
    if place == "change":
        change = Bulletin("demo", "handover", 1, 1, 2, {"a": None}, cluster_id="ab" * 32)
        content = unsigned(CHANGE_TYPE, change.payload().replace(b"null", content))
    if place == "roster":
        content = unsigned(ROSTER_TYPE_3, content)
    if place == "certificate":
        content = unsigned(CERTIFICATE_TYPE, content)
    with pytest.raises(MalformedError, match="too many values"):
        name_of(content)


async def test_a_repeated_content_counts_by_its_size(scene):
    with pytest.raises(RefusedError, match="too many changes"):
        await report(scene, [b"?" * (QUOTA // 2)] * 10, [], [])


async def test_the_coordinator_evaluates_no_rule_of_an_offered_certificate(scene, monkeypatch):
    scene.offers = [large_certificate("offered")]
    monkeypatch.setattr(quorum, "count_seeds", spy := Mock(wraps=quorum.count_seeds))
    await scene.changes.take_offers()
    assert not spy.called


async def test_a_restarted_coordinator_evaluates_no_rule_of_a_false_roster(scene, monkeypatch):
    members = {"previous": scene.roster.digest, "version": scene.roster.version + 1, "quorum": {"at_least": 3}}
    false = edited(scene.committee.roster_envelope, "", members)
    await report(scene, [false], [], [])
    assert await scene.contents.stored(hashlib.sha256(false).hexdigest())
    monkeypatch.setattr(type(scene.roster), "parse", parse := Mock(wraps=scene.roster.parse))
    assert await scene.contents.rosters(scene.roster.version) == {}
    assert not parse.called

"""Promise: the white space and escapes that anyone can add to a signed envelope have no lasting effect."""

import json
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum_coordinator.admin.keys.certificates import fetch_certificate
from keyquorum_core.changes.rules import MAX_CONTENT
from keyquorum_core.encoding.strict_json import compact
from keyquorum_core.errors import Reason
from keyquorum_core.joining.documents import MAX_DOCUMENT, MEMBERS
from keyquorum_core.operators.roster import peek_roster, sign_roster
from keyquorum_custodian.decide.documents import DocumentSource
from keyquorum_protos.v1.custodian_pb2 import GetCertificateResponse
from tests.support.boards.founded import founded, key_of, scene
from tests.support.boards.misleading_documents import successor
from tests.support.ceremonies import Make, Rebuild
from tests.support.keys.epochs import five
from tests.support.logs.documents import cluster
from tests.support.scenes.changes import enter

__all__ = ["cluster", "five", "founded", "scene"]
pytestmark = pytest.mark.slow


def padded(envelope):
    """Small enough for the ledger, but too large for a board or a review."""
    return envelope.ljust(MAX_DOCUMENT + 1)


def approve_waiting(cluster):
    ((document, _),) = cluster.review.waiting()
    cluster.review.approve(document)
    cluster.node.ledger_documents.update()


def second_roster(scene):
    first = scene.board.register.roster
    made = replace(first, version=first.version + 1, previous=first.digest, first_roster=first.cluster_id)
    return sign_roster(made, [key_of(scene, "per"), key_of(scene, "quinn")])


def installs(scene, roster):
    with scene.custodian("ch-1") as node:
        node.rosters.follow()
    scene.deliver("ch-1", enter=False)
    return peek_roster((scene.root / "ch-1/roster.json").read_bytes()) == peek_roster(roster)


def test_a_padded_change_can_be_reviewed(cluster):
    cluster.review.choose("review")
    cluster.enter(padded(cluster.policy("medical")))
    approve_waiting(cluster)
    assert not cluster.held_back()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("after_restore", [False, True])
def test_the_successor_of_a_padded_change_can_be_reviewed(cluster, after_restore):
    first = cluster.policy("medical")
    if after_restore:
        cluster.node.bulletins.accept(padded(first), DocumentSource.LEDGER)
    cluster.enter(padded(first))
    cluster.review.choose("review")
    cluster.enter(cluster.policy(after=first))
    assert cluster.ask("medical") is Reason.POLICY
    approve_waiting(cluster)
    assert cluster.ask("medical") is None


def test_a_padded_list_of_members_keeps_no_roster_from_a_custodian(scene):
    scene.enter(padded(successor(scene, scene.board.register.accepted[MEMBERS], 2).envelope))
    scene.enter(roster := second_roster(scene))
    scene.board.post(roster)
    assert installs(scene, roster)


def test_a_custodian_of_a_board_follows_a_padded_roster(scene):
    scene.enter(padded(roster := second_roster(scene)))
    assert installs(scene, roster)


def test_a_custodian_of_a_board_follows_a_roster_without_hints(scene):
    changed = json.loads(roster := second_roster(scene))
    for each in changed["signatures"]:
        del each["keyid"]
    scene.enter(json.dumps(changed).encode())
    assert installs(scene, roster)


def test_no_epoch_is_stored_with_a_padded_certificate(five):
    """Each backup would have it, and a packed result has no room for it."""
    certificate = Make.rotate(five, "key-1", present=five.ids[1:]).confirm().certificate
    enter(five, certificate.ljust(MAX_CONTENT))
    repair = Rebuild(five, "key-1", 2, five.ids[0])
    repair.certificate = padded(certificate)
    repair.restore()
    assert {len(node.keystore.epoch("key-1", 2).certificate) for node in five.nodes.values()} == {len(certificate)}


async def test_a_liar_gives_a_new_coordinator_no_padded_certificate(five):
    certificate, liar = five.nodes["ch-1"].keystore.epoch("key-1", 1).certificate, Mock()
    liar.ceremonies.GetCertificate = AsyncMock(return_value=GetCertificateResponse(certificate=padded(certificate)))
    assert len(await fetch_certificate({"ch-1": liar}, [five.roster], "key-1", 1)) == len(certificate)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("filler", [b" ", b"\t", b"\r", b"\n", b""])
def test_all_kinds_of_padding_are_removed(filler):
    text = b"a" if filler else b"\\u0061"
    data = b'{"payload":' + filler * 100_000 + b'"' + text * 100_000 + b'"}'
    assert compact(data, len(data)) == json.dumps({"payload": "a" * 100_000}, separators=(",", ":")).encode()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("data", "limit"), [(b'{"a":1,"a":2}', MAX_CONTENT), (b"{}", MAX_DOCUMENT)])
def test_what_a_reader_would_refuse_stays_as_it_is(data, limit):
    assert len(compact(padded(data), limit)) == MAX_DOCUMENT + 1

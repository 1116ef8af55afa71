"""One operator, member or stranger tries to use up the board's room or time."""

import json
import secrets
import sqlite3
import time
from contextlib import closing
from dataclasses import replace

import pytest

from keyquorum_coordinator.board.store import Board
from keyquorum_core.crypto.signing import MAX_SIGNERS, Identity, PublicIdentity
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.joining.documents import MAX_DOCUMENT, MAX_PAYLOAD, REFUSAL, Document
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.operators.roster_entries import Operator
from keyquorum_runtime.joining.board import BoardClient
from keyquorum_runtime.joining.member import Member
from tests.support.boards.founded import OPERATORS, founded, key_of, scene
from tests.support.boards.hostile_operator import next_members, next_roster, remove_per
from tests.support.ceremonies import refused

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def of_size(scene, size):
    empty = next_members(scene, kind="x", body={"a": ""})
    return replace(empty, body={"a": "a" * (size - len(empty.payload()))})


def strangers():
    return [Identity.generate() for _ in range(MAX_SIGNERS)]


def invented(scene, keys):
    return next_roster(scene, operators=[Operator(f"x{n}", each.public) for n, each in enumerate(keys)])


def without_hints(envelope):
    found = json.loads(envelope)
    for each in found["signatures"]:
        del each["keyid"]
    return json.dumps(found).encode()


def test_a_new_document_leaves_room_for_all_signatures(scene):
    per, quinn = [key_of(scene, "per")], scene.inbox("quinn")
    envelope = sign_bulletin(of_size(scene, MAX_PAYLOAD + 1), per)
    error = refused(Reason.TOO_LARGE, BoardClient(scene.link).post, envelope)
    assert isinstance(error, StateError)  # any other type closes an inbox of release 0.2
    refused(Reason.TOO_LARGE, quinn.add, envelope)
    refused(Reason.TOO_LARGE, quinn.propose, Document.peek(envelope))
    refused(Reason.TOO_LARGE, Document.peek, sign_bulletin(of_size(scene, (3 << 20) + 1), ()))
    largest = of_size(scene, MAX_PAYLOAD)
    scene.board.post(sign_bulletin(largest, per))
    assert len(sign_bulletin(largest, strangers())) <= MAX_DOCUMENT


@pytest.mark.sampled(1)
@pytest.mark.parametrize("excess", ["bytes", "signers"])
def test_what_an_earlier_release_has_stored_stops_no_one(scene, excess):
    keys, more = [key_of(scene, each) for each in OPERATORS], strangers()
    if excess == "bytes":
        stored = sign_bulletin(of_size(scene, (3 << 20) - 4000), keys)
        assert len(stored) > MAX_DOCUMENT
    else:
        stored = sign_roster(invented(scene, more), keys + more)
    for folder in ("main", "quinn"):
        with closing(sqlite3.connect(scene.root / folder / "joining.db")) as database, database:
            database.execute("INSERT INTO items VALUES (1, ?)", (stored,))
    Board(scene.board.config)
    assert scene.inbox("quinn").sign(remove_per(scene)[0].digest).state == "complete"
    assert ("x" in scene.inbox("olga").view().register.accepted) == (excess == "bytes")


def test_a_roster_stays_readable_with_more_signers_than_an_envelope_holds(scene):
    made = invented(scene, keys := strangers())
    for signers in ([key_of(scene, "per")], keys, [key_of(scene, "quinn")]):
        scene.board.post(sign_roster(made, signers))
    assert Board(scene.board.config).register.roster == made


@pytest.mark.sampled(1)
@pytest.mark.parametrize("form", [bytes, without_hints])
@pytest.mark.parametrize("by_per", [False, True])
def test_invented_operators_do_not_multiply_the_work(scene, monkeypatch, form, by_per):
    made, checks, verifies = invented(scene, strangers()), [], PublicIdentity._failed_algorithm
    envelope, payload = form(sign_roster(made, strangers())), made.payload()
    if by_per:
        scene.board.post(sign_roster(made, [key_of(scene, "per")]))

    def counted(signer, message, *pair):
        checks.append(message.endswith(payload))
        return verifies(signer, message, *pair)

    monkeypatch.setattr(PublicIdentity, "_failed_algorithm", counted)
    if by_per:
        scene.board.post(envelope)
    else:
        refused(Reason.STATE, scene.board.post, envelope)
    assert sum(checks) <= 4 * by_per
    Member(scene.root / "olga").memory.learn([*scene.board.items.values(), envelope])  # from a hostile board
    assert sum(checks) <= len(OPERATORS) * MAX_SIGNERS


def test_a_file_needs_no_hints(scene):
    envelope = without_hints(sign_bulletin(next_members(scene), [key_of(scene, "per")]))
    assert scene.inbox("olga").add(envelope).signed_by == ("per",)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("caller", "size", "fit"), [("member", 780_000, 1), ("link", 780_000, 4), ("member", 1, 2), ("link", 1, 8)]
)
def test_a_caller_fills_only_its_share_of_the_room_for_requests(scene, monkeypatch, caller, size, fit):
    monkeypatch.setattr("keyquorum_coordinator.board.store._MAX_STRANGERS", 32)
    link = scene.board.link(int(time.time()) + 99)
    client = Member(scene.root / "mallory").board if caller == "member" else BoardClient(link)
    parts = {"csr": bytes(size), "development_root": b"", "hardware": b""}
    *first, last = (JoinRequest("demo", "worker", "w", secrets.token_hex(32), parts).encode() for _ in range(fit + 1))
    for each in (*first, first[0]):
        client.post(each)
    refused(Reason.QUOTA, client.post, last)
    scene.join("operator", "rita")
    assert scene.request("rita").digest in scene.board.register.requests


def test_refusing_a_flood_leaves_room_and_ends_with_it(scene, monkeypatch):
    monkeypatch.setattr("keyquorum_coordinator.board.store.MAX_PER_SIGNER", 2)
    olga, per = scene.inbox("olga"), key_of(scene, "per")
    for version in (2, 3):
        olga.refuse(olga.add(sign_bulletin(next_members(scene, version=version), [per])).digest, "flood")
    olga.refuse(bob := scene.request("bob").digest, "unknown")
    scene.board.post(sign_bulletin(next_members(scene, version=4), [per, key_of(scene, "quinn")]))
    olga.items()
    assert [each.body["refused"] for each in scene.board.register.proposals if each.kind == REFUSAL] == [bob]

"""Tests which roster may follow another: the old and the new operators sign it, or custodians sign for the old ones."""

from __future__ import annotations

import base64
from typing import Any

import pytest

from keyquorum_core.changes.handover import judge_handover, sign_handover
from keyquorum_core.crypto.signing import Identity, sign_many
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.bulletin import CHANGE_TYPE, peek_bulletin
from keyquorum_core.operators.roster import Roster, open_roster
from keyquorum_core.operators.succession import approved_by, open_successor, own_signatures, signed_by
from tests.support.samples import signed_vectors

DOCUMENT = signed_vectors.load("succession")
CURRENT = Roster.parse(base64.b64decode(DOCUMENT["current"]))
PEOPLE = {
    name: Identity.from_seeds(*(bytes.fromhex(seed) for seed in seeds)) for name, seeds in DOCUMENT["seeds"].items()
}
VECTORS = {vector["name"]: vector for vector in DOCUMENT["vectors"]}


def envelope(vector: dict[str, Any]) -> bytes:
    payload_type = Roster.parse(vector["payload"]).payload_type
    return sign_many([PEOPLE[name] for name in vector["signers"]], payload_type, vector["payload"])


def test_the_digest_that_the_next_roster_names_is_of_the_payload() -> None:
    assert CURRENT.digest == DOCUMENT["current_sha256"]


def test_a_handover_is_pinned_and_needs_the_old_identity() -> None:
    payload, roster = (base64.b64decode(DOCUMENT["handover"][name]) for name in ("payload", "roster"))
    made = sign_handover(PEOPLE["ch-1"], PEOPLE["mallory"].public, Roster.parse(roster), CURRENT.issued_at)
    assert peek_bulletin(made).payload() == payload
    assert judge_handover(made).topic.tag == DOCUMENT["handover"]["tag"]
    with pytest.raises(RefusedError):
        judge_handover(sign_many([PEOPLE["mallory"]], CHANGE_TYPE, payload))


@pytest.mark.parametrize("name", VECTORS)
def test_vector(name: str) -> None:
    vector = VECTORS[name]
    current = Roster.parse(base64.b64decode(vector.get("current", DOCUMENT["current"])))
    if vector["expect"] == "ok":
        signed = envelope(vector)
        assert open_successor(signed, current).payload() == vector["payload"]
        assert approved_by(signed, current) == tuple(vector["custodians"])
        return
    with pytest.raises(KeyquorumError) as caught:
        open_successor(envelope(vector), current)
    assert caught.value.reason == vector["expect"]


@pytest.mark.parametrize(
    "name",
    ["both rules of operators", "a deciding set of custodians in place of the operators before",
     "a custodian beside enough operators"],
)  # fmt: skip
def test_a_reader_that_pins_the_new_operators_opens_what_they_alone_signed(name: str) -> None:
    """This is how workers and coordinators read a roster, also those of earlier releases."""
    signed = envelope(VECTORS[name])
    following = open_successor(signed, CURRENT)
    pinned = following.operator_identities()
    with pytest.raises(RefusedError) as caught:
        open_roster(signed, pinned, 2, following.issued_at)
    assert caught.value.reason in (Reason.SIGNATURE, Reason.SIGNATURE_EXTRA)
    plain = own_signatures(signed, CURRENT)
    assert open_roster(plain, pinned, 2, following.issued_at) == following
    assert signed_by(signed, CURRENT) == ("ann", "cleo")

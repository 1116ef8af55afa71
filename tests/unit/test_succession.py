"""Tests which roster may follow another: the old and the new operators sign it, or custodians sign for the old ones."""

from __future__ import annotations

import base64
from typing import Any

import pytest

from keyquorum_core.crypto.signing import Identity, sign_many
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.roster import ROSTER_TYPE, Roster, open_roster
from keyquorum_core.operators.succession import approved_by, open_successor, own_signatures, signed_by
from tests.support import signed_vectors

DOCUMENT = signed_vectors.load("succession")
CURRENT = Roster.parse(base64.b64decode(DOCUMENT["current"]))
PEOPLE = {
    name: Identity.from_seeds(*(bytes.fromhex(seed) for seed in seeds)) for name, seeds in DOCUMENT["seeds"].items()
}
VECTORS = {vector["name"]: vector for vector in DOCUMENT["vectors"]}


def envelope(vector: dict[str, Any]) -> bytes:
    return sign_many([PEOPLE[name] for name in vector["signers"]], ROSTER_TYPE, vector["payload"])


def test_the_digest_that_the_next_roster_names_is_of_the_payload() -> None:
    assert CURRENT.digest == DOCUMENT["current_sha256"]


@pytest.mark.parametrize("name", VECTORS)
def test_vector(name: str) -> None:
    vector = VECTORS[name]
    if vector["expect"] == "ok":
        signed = envelope(vector)
        assert open_successor(signed, CURRENT).payload() == vector["payload"]
        assert approved_by(signed, CURRENT) == tuple(vector["custodians"])
        return
    with pytest.raises(KeyquorumError) as caught:
        open_successor(envelope(vector), CURRENT)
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

"""Runs docs/spec/vectors/small-ciphertext.json, and pins the bytes of slots and small ciphertexts."""

import base64
import hashlib

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV

from keyquorum_core import derivation
from keyquorum_core.changes.owners import open_owners
from keyquorum_core.crypto.signing import PublicIdentity, peek_payload
from keyquorum_core.encoding.transcript import H, u64be
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.data_notice import slots_file
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_core.release.ciphertext import Header, SlotKey
from keyquorum_core.release.key_request import open_key_request
from keyquorum_core.release.reserve_copy import open_reserve, reserve_digest, sign_reserve, spare_digest
from keyquorum_core.release.slots import SlotScope, most_slots
from scripts.vectors.owners.make_small_vectors import ALICE, REQUEST
from tests.support.samples.signed_vectors import load

FILE = load("small-ciphertext")
SCOPE = SlotScope(**FILE["scope"])
OWNER = PublicIdentity.from_bytes(base64.b64decode(FILE["owner"]))


def check_and_key(context):
    root = derivation.root(
        derivation.contributions(dict(enumerate(map(bytes.fromhex, FILE["seeds"]))), context), context
    )
    return derivation.key_check(root, context), derivation.purpose_key(root, context, "data")


def replay(vector):
    if vector["operation"] == "request":
        assert [each.hex() for each in open_key_request(vector["envelope"], OWNER).slot_ids()] == vector["slots"]
    elif vector["operation"] == "change":
        change, value = open_owners(vector["envelope"])
        assert (change.digest, value.topic.tag, value.oldest) == (vector["digest"], vector["tag"], 2)
    elif vector["operation"] == "stock":
        entries = open_reserve(
            vector["envelope"], OWNER, reserve_digest(SCOPE.digest, FILE["certificate_sha256"], OWNER)
        )
        assert [[each.hex() for each in entry] for entry in entries] == vector["entries"]
    else:
        ciphertext = bytes.fromhex(vector["ciphertext"])
        header = Header.parse(ciphertext)
        header.require_scope(SCOPE, SCOPE.digest)
        key = SlotKey(
            SCOPE.digest, header.epoch, header.slot, *check_and_key(*SCOPE.contexts(header.epoch, [header.slot]))
        )
        assert key.decrypt(ciphertext, bytes.fromhex(vector["associated_data"])).hex() == vector["plaintext"]


@pytest.mark.parametrize("vector", FILE["vectors"], ids=lambda each: each["name"])
def test_vectors(vector):
    if vector["expect"] == "ok":
        replay(vector)
        return
    with pytest.raises(KeyquorumError) as caught:
        replay(vector)
    assert caught.value.reason == vector["expect"]


def test_the_layout_is_that_of_the_specification():
    scope = H("keyquorum/v1/slot-scope", b"demo", b"alice", b"billing", b"research", b"")
    slot = H("keyquorum/v1/new-slot", bytes.fromhex(OWNER.fingerprint), REQUEST.slots[:24])[:24]
    check, key = check_and_key(H("keyquorum/v1/slot-context", scope, u64be(2), slot))
    header, made = b"\xc1" + scope[:4] + b"\0\0\0\2" + slot + check, bytes.fromhex(FILE["vectors"][0]["ciphertext"])
    assert made == header + made[49:61] + AESGCMSIV(key).encrypt(made[49:61], b"secret", header + b"row 7")
    file_id = b"kq-slots" + H("keyquorum/v1/slots-file", b"alice", b"billing")[:24]
    assert slots_file("alice", "billing") == file_id.hex() == FILE["file_id"]
    assert (
        hashlib.sha256(REQUEST.payload()).hexdigest()
        == "3c3011ceecadbd25f41cbc221c4b3934afd6407dc72d2bd0b07b72498d232723"
    )


def test_the_copy_of_a_stock_has_the_bytes_of_the_specification():
    made_for = H("keyquorum/v1/stock", SCOPE.digest, b"ab" * 32, OWNER.to_bytes())
    assert reserve_digest(SCOPE.digest, "ab" * 32, OWNER) == made_for
    envelope = sign_reserve(ALICE, made_for, [(b"t" * 24, b"c" * 16)])
    expected = b'{"entries":"%s","made_for":"%s"}' % (base64.b64encode(b"t" * 24 + b"c" * 16), made_for.hex().encode())
    assert peek_payload(envelope, "application/vnd.keyquorum.stock.v1+json", "stock") == expected
    largest = [(bytes(24), bytes(16))] * 1000
    assert open_reserve(sign_reserve(ALICE, made_for, largest), OWNER, made_for) == largest
    assert open_reserve(sign_reserve(ALICE, made_for, []), OWNER, made_for) == []
    assert spare_digest(made_for) == H("keyquorum/v1/spare-slots", made_for)


@pytest.mark.parametrize(("needed", "size", "room"), [(3, 5, 1000), (5, 9, 468)])
def test_a_share_has_room_for_so_many_slots(needed, size, room):
    assert most_slots(Quorum({"at_least": needed}, [Custodian(f"c{each}", "CH") for each in range(size)])) == room

"""Writes docs/spec/vectors/small-ciphertext.json."""

from __future__ import annotations

from dataclasses import asdict, replace

from keyquorum_core import derivation
from keyquorum_core.changes.owners import CipherValue
from keyquorum_core.crypto.signing import sign
from keyquorum_core.job.data_notice import slots_file
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.release.ciphertext import SlotKey
from keyquorum_core.release.key_request import KEY_REQUEST_TYPE, KEY_REQUEST_TYPE_2, KeyRequest
from keyquorum_core.release.reserve_copy import STOCK_TYPE, ReserveCopy, reserve_digest, sign_reserve
from keyquorum_core.release.slots import SlotScope
from scripts.vectors.vector_files import NOW, Vector, b64, fixed, flip, identity, recipient, write

ALICE = identity("alice")
SCOPE = SlotScope("demo", "alice", "billing", "research", "")
CERTIFICATE = fixed("certificate").hex()
SEEDS = [fixed(f"seed {index}") for index in range(3)]
REQUEST = KeyRequest(
    **asdict(SCOPE),
    epoch=2,
    purpose="data",
    owner_identity=ALICE.public,
    owner_hpke=recipient("alice", "MLKEM768_X25519").public,
    not_before=NOW,
    not_after=NOW + 600,
    issued_at=NOW,
    nonce=fixed("nonce", 16).hex(),
    new_data=True,
    slots=fixed("tickets", 48),
)


def ciphertexts() -> list[Vector]:
    slot = REQUEST.slot_ids()[0]
    (context,) = SCOPE.contexts(2, [slot])
    root = derivation.root(derivation.contributions(dict(enumerate(SEEDS)), context), context)
    key = SlotKey(
        SCOPE.digest, 2, slot, derivation.key_check(root, context), derivation.purpose_key(root, context, "data")
    )
    nonce = fixed("nonce", 12)
    good = key.encrypt(nonce, b"secret", b"row 7")

    def case(name: str, ciphertext: bytes, expect: str, associated: bytes = b"row 7", **more: str) -> Vector:
        given = {"ciphertext": ciphertext.hex(), "associated_data": associated.hex()}
        return {"name": name, "operation": "decrypt", **given, **more, "expect": expect}

    return [
        case("six-bytes", good, "ok", plaintext=b"secret".hex(), context=context.hex()),
        case("empty", key.encrypt(nonce, b"", b""), "ok", b"", plaintext=""),
        case("other-associated-data", good, "UNSEAL", b"row 8"),
        case("other-version", flip(good, 0), "MALFORMED"),
        case("other-scope", flip(good, 1), "UNKNOWN_KEY"),
        case("epoch-0", flip(good, 8, 1), "MALFORMED"),
        case("other-epoch", flip(good, 8), "UNSEAL"),
        *(
            case(f"changed-{what}", flip(good, at), "UNSEAL")
            for what, at in (("slot", 9), ("check", 33), ("nonce", 49))
        ),
        case("changed-body", flip(good, 61), "UNSEAL"),
        case("cut", good[:-1], "UNSEAL"),
        case("extended", good + b"\0", "UNSEAL"),
        case("too-short", good[:76], "MALFORMED"),
    ]


def requests() -> list[Vector]:
    def case(name: str, request: KeyRequest) -> Vector:
        slots = [each.hex() for each in request.slot_ids()]
        return {
            "name": name,
            "operation": "request",
            "envelope": b64(request.sign(ALICE)),
            "slots": slots,
            "expect": "ok",
        }

    def bad(name: str, payload: bytes, payload_type: str = KEY_REQUEST_TYPE_2) -> Vector:
        envelope = b64(sign(ALICE, payload_type, payload))
        return {"name": name, "operation": "request", "envelope": envelope, "expect": "MALFORMED"}

    payload, slots = REQUEST.payload(), b64(REQUEST.slots).encode()
    return [
        case("new-data", REQUEST),
        case("stored-data", replace(REQUEST, new_data=False)),
        bad("older-type", payload, KEY_REQUEST_TYPE),
        bad("repeated-slot", payload.replace(slots, b64(bytes(48)).encode())),
        bad("part-of-a-slot", payload.replace(slots, b64(REQUEST.slots[:47]).encode())),
        bad("other-purpose", payload.replace(b'"purpose":"data"', b'"purpose":"tokenize"')),
    ]


def change() -> Vector:
    value = CipherValue(owner="alice", identity=ALICE.public, key_id="demo", name="billing", oldest=2)
    signed = Bulletin("demo", value.KIND, 1, NOW, NOW + 600, value.body(), cluster_id=fixed("cluster").hex())
    facts = {"digest": signed.digest, "tag": value.topic.tag, "expect": "ok"}
    return {"name": "oldest", "operation": "change", "envelope": b64(sign_bulletin(signed, [ALICE])), **facts}


def stocks() -> list[Vector]:
    made_for = reserve_digest(SCOPE.digest, CERTIFICATE, ALICE.public)
    entries = [(fixed(f"ticket {each}", 24), fixed(f"check {each}", 16)) for each in range(2)]
    payload = ReserveCopy(made_for.hex(), b"".join(map(b"".join, entries))).payload()

    def case(name: str, envelope: bytes, expect: str) -> Vector:
        return {"name": name, "operation": "stock", "envelope": b64(envelope), "expect": expect}

    other_epoch = reserve_digest(SCOPE.digest, fixed("another certificate").hex(), ALICE.public)
    half = b'{"entries":"%s","made_for":"%s"}' % (b64(bytes(20)).encode(), made_for.hex().encode())
    listed = [[each.hex() for each in entry] for entry in entries]
    return [
        case("stock", sign_reserve(ALICE, made_for, entries), "ok") | {"entries": listed},
        case("stock-of-another-signer", sign(identity("bob"), STOCK_TYPE, payload), "SIGNATURE"),
        case("stock-of-another-epoch", sign_reserve(ALICE, other_epoch, entries), "DIGEST"),
        case("stock-of-another-type", sign(ALICE, KEY_REQUEST_TYPE_2, payload), "MALFORMED"),
        case("stock-with-half-an-entry", sign(ALICE, STOCK_TYPE, half), "MALFORMED"),
    ]


def main() -> None:
    write(
        "small-ciphertext",
        "Small ciphertexts (small-ciphertext.md). `decrypt` derives the key from `seeds`, which every epoch has here."
        " `request`, `change` and `stock` verify an envelope of `owner`. Other bytes are in hex.",
        [*ciphertexts(), *requests(), change(), *stocks()],
        scope=asdict(SCOPE),
        seeds=[each.hex() for each in SEEDS],
        owner=b64(ALICE.public.to_bytes()),
        certificate_sha256=CERTIFICATE,
        file_id=slots_file("alice", "billing"),
    )


if __name__ == "__main__":
    main()

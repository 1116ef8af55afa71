"""Writes docs/spec/vectors/data-set.json: sealing keys, headers, listings, grants and their revocations."""

from __future__ import annotations

import hashlib
import io
import json
from dataclasses import replace

from keyquorum_core.crypto.signing import peek_payload, sign
from keyquorum_core.datasets.body import BLOCK_BYTES, body_digest, encrypt_blocks
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import HEADER_TYPE, DataSetDescription, make_header
from keyquorum_core.datasets.listing import ListedFile, encode_listing
from keyquorum_core.datasets.sealing_key import assemble, endorse, sealing_context, seed_keys
from keyquorum_core.derivation import contributions
from keyquorum_core.encoding import jcs
from keyquorum_core.operators.roster import Roster, sign_roster
from scripts.vectors.cluster.make_succession_vectors import CUSTODIANS, PEM, YEAR, custodian, people
from scripts.vectors.vector_files import NOW, b64, edited, fixed, flip, identity, write

SUITE = "MLKEM768_X25519"
SEEDS = {index: fixed(f"seed {index}") for index in range(3)}


def main() -> None:
    members = tuple(custodian(*each) for each in CUSTODIANS)
    roster = Roster("demo", 1, NOW, NOW + YEAR, "main", members, {"at_least": 2}, people("ann"), 1, (PEM,), None)
    quorum, keys = roster.quorum_of(), seed_keys(SUITE, contributions(SEEDS, sealing_context("demo", 1, SUITE)))
    offers = {}
    for name in quorum.ids:
        own = [keys[index].public for index in quorum.indices_of(name)]
        signed = endorse(
            identity(name), quorum, own, cluster="demo", custodian=name, key_id="demo", epoch=1, not_after=NOW + 3600
        )
        offers[name] = signed, own
    key = assemble(sign_roster(roster, [identity("ann")]), "demo", 1, offers, NOW)
    public = json.loads(key.encoded)
    endorsements = public["endorsements"]

    alice, bob, body_key = identity("alice"), identity("bob"), fixed("body key")
    body = b"".join(encrypt_blocks(body_key, io.BytesIO(b"a record"), [memoryview(bytearray(BLOCK_BYTES))]))
    about = DataSetDescription("demo", "alice", alice.public, "cohort", "personal", regions=("eu",))
    about = replace(about, body_size=len(body), body_sha256=body_digest([hashlib.sha256(body).digest()]))
    header = make_header(about, body_key, key, alice)
    a, b, c = header.entries
    front = header.encoded.removesuffix(a + b + c)
    payload = json.loads(peek_payload(front[4:], HEADER_TYPE, "header"))

    def changed(signer: str, *entries: bytes, epoch: int = 1, **description: str) -> bytes:
        table = b"".join(entries)
        parts = {"parts": len(entries), "parts_sha256": hashlib.sha256(table).hexdigest(), "epoch": epoch}
        data = jcs.dumps(payload | parts | {"description": payload["description"] | description})
        envelope = sign(identity(signer), HEADER_TYPE, data) if signer else edited(front[4:], payload=b64(data))
        return len(envelope).to_bytes(4, "big") + envelope + table

    listing = encode_listing([ListedFile("aa/b", 3, executable=True), ListedFile("cc/d", 0, same_as="aa/b")])
    grant = Grant(header.digest, "bob", NOW, NOW + 60, "00" * 16, "ab" * 32, ("eu",), {"mean.json": 100})
    granted = grant.sign(alice)
    cases = {
        "key": [
            ("valid", key.encoded, ""),
            ("another epoch", edited(key.encoded, epoch=2), "DIGEST"),
            ("another key id", edited(key.encoded, key_id="other"), "DIGEST"),
            ("exchanged public keys", edited(key.encoded, keys=public["keys"][::-1]), "DIGEST"),
            ("a missing public key", edited(key.encoded, keys=public["keys"][1:]), "MALFORMED"),
            (
                "a quorum that is not deciding",
                edited(key.encoded, endorsements=dict([*endorsements.items()][:2])),
                "NO_QUORUM",
            ),
            (
                "one custodian twice",
                edited(key.encoded, endorsements=endorsements | {"no-1": endorsements["ch-1"]}),
                "SIGNATURE",
            ),
            ("another type", edited(key.encoded, type="keyquorum-sealing-key-v2"), "MALFORMED"),
        ],
        "header": [
            ("valid", header.encoded, ""),
            ("a missing part", front + a + b, "DIGEST"),
            ("a repeated part", front + a + b + b, "DIGEST"),
            ("exchanged parts", front + a + c + b, "DIGEST"),
            ("a flipped bit", flip(header.encoded, -1), "DIGEST"),
            ("a wrong length", flip(header.encoded, 0), "MALFORMED"),
            ("a changed name", changed("", a, b, c, name="cohorx"), "SIGNATURE"),
            ("a changed classification", changed("", a, b, c, classification="research"), "SIGNATURE"),
            ("a signed missing part", changed("alice", a, b), "UNSEAL"),
            ("a signed repeated part", changed("alice", a, b, b), "UNSEAL"),
            ("a signed wrong hash", changed("alice", flip(a, 0), b, c), "UNSEAL"),
            ("a signed other epoch", changed("alice", a, b, c, epoch=2), "UNSEAL"),
            ("a signed other classification", changed("alice", a, b, c, classification="research"), "UNSEAL"),
            (
                "taken by another owner",
                changed("bob", a, b, c, owner="bob", owner_identity=b64(bob.public.to_bytes())),
                "UNSEAL",
            ),
        ],
        "listing": [
            ("valid", listing, ""),
            ("a parent folder", listing.replace(b"aa/b", b"../b", 1), "BUNDLE"),
            ("a link to an absolute path", listing[:-4] + b"/etc", "BUNDLE"),
            ("a name twice", listing.replace(b"cc/d", b"aa/b"), "BUNDLE"),
            ("cut off", listing[:-1], "BUNDLE"),
            ("too many files", flip(listing, 0), "TOO_LARGE"),
        ],
        "grant": [
            ("valid", granted, ""),
            ("signed by the grantee", grant.sign(bob), "SIGNATURE"),
            ("without its limits", edited(granted, payload=b64(replace(grant, outputs={}).payload())), "SIGNATURE"),
            ("for other data", replace(grant, data_sha256="00" * 32).sign(alice), "GRANT"),
        ],
    }
    write(
        "data-set",
        "docs/spec/data-set.md and grant.md. `envelope` has the bytes to read; `error` is empty if they are accepted.",
        [
            {"name": f"{kind}: {name}", "kind": kind, "envelope": b64(data), "error": error}
            for kind, each in cases.items()
            for name, data, error in each
        ],
        seeds=[seed.hex() for seed in SEEDS.values()],
        body_key=body_key.hex(),
        plaintext="a record",
        body=body.hex(),
        digest=header.digest,
        grant_id=grant.id,
    )


if __name__ == "__main__":
    main()

"""Writes docs/spec/vectors/grant-v2.json: grants of version 2, and the custodians' statements about an owner."""

from __future__ import annotations

import json
from dataclasses import replace

from keyquorum_core.crypto.signing import sign
from keyquorum_core.datasets.grant import GRANT_TYPE, GRANT_TYPE_V2, Grant
from keyquorum_core.encoding import jcs
from scripts.vectors.vector_files import NOW, VECTORS, b64, edited, identity, recipient, write


def main() -> None:
    alice, bob = identity("alice"), identity("bob")
    data = json.loads((VECTORS / "data-set.json").read_text())["digest"]
    old = Grant(data, "bob", NOW, NOW + 60, "00" * 16, "c0de02" + "ab" * 29, ("eu",), {"mean.json": 100})
    least = replace(old, to_identity=bob.public.fingerprint)
    key = recipient("alice", "MLKEM768_X25519").public
    grant = replace(least, images=("worker 1.4",), runs=3, review_outputs=key)
    granted = grant.sign(alice)

    def signed(label: str, base: Grant, **members: object) -> bytes:
        return sign(alice, label, jcs.dumps(json.loads(base.payload()) | members))

    cases = {
        "grant": [
            ("valid", granted, ""),
            ("valid without the optional members", least.sign(alice), ""),
            ("signed by the grantee", grant.sign(bob), "SIGNATURE"),
            ("without its limits", edited(granted, payload=b64(least.payload())), "SIGNATURE"),
            ("relabelled as version 1", edited(granted, payloadType=GRANT_TYPE), "SIGNATURE"),
            ("signed as version 1", signed(GRANT_TYPE, grant), "MALFORMED"),
            ("version 1 with runs", signed(GRANT_TYPE, old, runs=1), "MALFORMED"),
            ("without an identity", signed(GRANT_TYPE_V2, old), "MALFORMED"),
            ("runs written as 0", signed(GRANT_TYPE_V2, least, runs=0), "MALFORMED"),
            ("an empty list of images", signed(GRANT_TYPE_V2, least, images=[]), "MALFORMED"),
            ("an unknown limit", signed(GRANT_TYPE_V2, least, hours=1), "MALFORMED"),
            ("a review key that is cut off", signed(GRANT_TYPE_V2, least, review_outputs=b64(key[:-1])), "MALFORMED"),
        ],
    }
    write(
        "grant-v2",
        "docs/spec/grant.md. The grants are for the valid header in data-set.json. `error` is empty if accepted.",
        [
            {"name": f"{kind}: {name}", "kind": kind, "envelope": b64(envelope), "error": error}
            for kind, each in cases.items()
            for name, envelope, error in each
        ],
        grant_id=grant.id,
        grant_payload=grant.payload().decode(),
    )


if __name__ == "__main__":
    main()

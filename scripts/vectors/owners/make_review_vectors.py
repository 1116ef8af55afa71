"""Writes docs/spec/vectors/review.json: the documents of a review. Its keys are public, and only for tests."""

from __future__ import annotations

import base64

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.request import GrantRequest, Mailbox, Terms
from keyquorum_core.datasets.review import HeldEnd, ReviewDecision, Reviewer, make_lock, write_start
from scripts.vectors.vector_files import Vector, write


def case(kind: str, data: bytes, **more: str) -> Vector:
    return {"name": kind, "kind": kind, "envelope": base64.b64encode(data).decode(), "expect": "ok", **more}


if __name__ == "__main__":
    owner, key = Identity.generate(), RecipientKey.derive("MLKEM768_X25519", b"review vectors")
    lock, secret = make_lock("a" * 26, "lab", [Reviewer("hospital", owner.public, key.public)])
    asked = GrantRequest(
        "demo", "lab", owner.public, key.public, "hospital", owner.public, "cohort", 1, b"k", 1, "0" * 64
    )
    decision = ReviewDecision(asked.digest, "hospital", "lab", approved=False).carrying(b"no", key.public)
    write(
        "review",
        "Parse `envelope` as its `kind` (docs/spec/review.md). The HPKE key is derived from 'review vectors'.",
        [
            case("mailbox", Mailbox(owner.public, key.public).sign(owner)),
            case("request", asked.sign(owner), id=asked.id),
            case("terms", Terms(2, {"mean": 16}, 1, True, "").payload()),
            case("lock", write_start(lock), key=secret.hex()),
            case("end", HeldEnd("failed", 3, "", 1024).payload()),
            case("decision", decision.sign(owner), content="no"),
        ],
    )

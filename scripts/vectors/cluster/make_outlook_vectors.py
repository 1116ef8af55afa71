"""Writes docs/spec/vectors/outlook.json: the attachment in which a custodian says what it would release."""

from __future__ import annotations

from typing import Any

from keyquorum_protos.v1 import outlook_pb2 as pb
from scripts.vectors.vector_files import NOW, Vector, write

GRANT: dict[str, Any] = {
    "kind": "grant",
    "id": "ab" * 16,
    "owner": "hospital",
    "name": "cohort",
    "grantee": "lab",
    "key_id": "demo",
    "epoch": 2,
    "not_after": NOW,
}
NEEDS: dict[str, Any] = {"classification": "research", "data": ["cd" * 32], "epochs": [2], "counts_runs": True}


def case(name: str, verdict: dict[str, Any], expect: str = "ok", **changes: Any) -> Vector:
    members: dict[str, Any] = {
        "subjects": [pb.Subject(**GRANT).SerializeToString()],
        "needs": [pb.Needs(**NEEDS).SerializeToString()],
        "verdicts": [pb.Verdict(**verdict)],
        "needs_of": [0],
        "verdict_of": [0],
    }
    encoded = pb.Outlook(**members | changes).SerializeToString().hex()
    return {
        "name": name,
        "subject": GRANT,
        "needs": NEEDS,
        "verdict": verdict,
        "outlook_hex": encoded,
        "expect": expect,
    }


if __name__ == "__main__":
    write(
        "outlook",
        "Read `outlook_hex`. It has one subject, with these needs and this verdict (docs/spec/outlook.md).",
        [
            case("it would release", {"until": NOW - 60, "end": "the policy document ends"}),
            case("it is revoked", {"reason": "REVOKED", "message": "it was revoked", "intended": True}, pending=3),
            case("a position outside the verdicts", {}, "MALFORMED", verdict_of=[1]),
            case("a subject without needs", {}, "MALFORMED", needs_of=[]),
        ],
    )

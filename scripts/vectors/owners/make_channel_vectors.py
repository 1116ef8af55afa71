"""Writes docs/spec/vectors/channel.json: handshakes as a worker and a caller made them, and their first records."""

from __future__ import annotations

from unittest.mock import patch

from keyquorum_core.channel import Hello, RecordKind, answer_hello
from keyquorum_core.crypto.hpke import RecipientKey
from scripts.vectors.vector_files import Vector, b64, fixed, recipient, write

SUITE = "MLKEM768_X25519"
KEYS = {name: recipient(f"channel {name}", SUITE) for name in ("worker", "caller", "owner")}
RECORDS = ((RecordKind.DATA, b""), (RecordKind.DATA, b"a call"), (RecordKind.END, b""))


def case(name: str, owner: RecipientKey | None) -> Vector:
    subject = fixed(name)
    with patch.object(RecipientKey, "generate", return_value=KEYS["caller"]):
        hello = Hello(subject, KEYS["worker"].public)
    reply, worker = answer_hello(hello.message, subject, KEYS["worker"], None if owner is None else owner.public)
    ends = {"to_worker": hello.finish(reply, owner), "to_caller": worker}
    records = {
        direction: [{"kind": kind, "data": b64(data), "record": b64(end.seal(kind, data))} for kind, data in RECORDS]
        for direction, end in ends.items()
    }
    return {
        "name": name,
        "subject": b64(subject),
        "secrets": [b64(each) for each in (hello.message[1], *reply)],
    } | records


if __name__ == "__main__":
    write(
        "channel",
        "Open `secrets` (a, b, c) with the private `keys`, derive both keys, and compare the records"
        " (docs/spec/channel.md).",
        [case("a job", KEYS["owner"]), case("a service", None)],
        keys={name: b64(key.to_seed_bytes()) for name, key in KEYS.items()},
    )

"""The records in a backup's body. Each has a kind, members and data (docs/spec/backup.md).

A record is ``u32be(length) ‖ members (RFC 8785 JSON) ‖ u32be(length) ‖ data``. Records are in the order of
:data:`SHAPES`, except that ``seeds`` directly follow their ``epoch``, and a ``content`` its ``change``. A reader
accepts exactly the members of the kind, with their types.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from keyquorum_core.ceremony.make import MAX_CERTIFICATE
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.encoding.streams import ByteSink, ByteSource, fill, write_all
from keyquorum_core.encoding.strict_json import canonical
from keyquorum_core.errors import MalformedError, Reason

_INT: Final = "integer"
_TEXT: Final = "text"
_HASH: Final = "32 bytes as hex"

SHAPES: Final[Mapping[str, Mapping[str, str]]] = {
    # data: the roster's payload, as signed
    "roster": {"digest": _HASH, "version": _INT},
    # data: a roster's envelope, as in its file
    "roster-file": {"version": _INT},
    # data: a file that the operator put into the custodian's folder
    "file": {"name": _TEXT},
    # data: the signed note
    "checkpoint": {"accepted_at": _INT, "log": _HASH, "root": _HASH, "size": _INT},
    # data: two signed notes, joined
    "alarm": {"cleared_at": _INT, "evidence": _HASH, "kind": _TEXT, "raised_at": _INT, "why": _TEXT},
    # data: the envelope
    "bulletin": {"accepted_at": _INT, "digest": _HASH, "kind": _TEXT, "version": _INT},
    # data: the certificate's envelope
    "epoch": {
        "activated_at": _INT,
        "ceremony_id": _TEXT,
        "ended_at": _INT,
        "epoch": _INT,
        "held": _TEXT,
        "key_id": _TEXT,
        "retired_at": _INT,
        "state": _TEXT,
    },
    # data: index and seed, repeated
    "seeds": {"epoch": _INT, "key_id": _TEXT},
    # data: the plan's payload
    "ceremony": {
        "cancelled_from": _TEXT,
        "cause": _TEXT,
        "ceremony_id": _TEXT,
        "epoch": _INT,
        "key_id": _TEXT,
        "kind": _TEXT,
        "signers": _TEXT,
        "state": _TEXT,
        "updated_at": _INT,
    },
    # data: the statement and the blob that it names, joined
    "accusation": {"ceremony_id": _TEXT, "custodian": _TEXT, "found_at": _INT, "what": _TEXT},
    # data: the appraisal for which it was granted
    "lease": {
        "epoch": _INT,
        "granted_at": _INT,
        "job_id": _TEXT,
        "key_id": _TEXT,
        "recipient_sha256": _HASH,
        "renewals": _INT,
        "revoked": _TEXT,
        "until": _INT,
    },
    # data: the subjects, RFC 8785 JSON
    "quarantine": {
        "evidence_sha256": _TEXT,
        "job_id": _TEXT,
        "lifted_at": _INT,
        "message": _TEXT,
        "raised_at": _INT,
        "reason": _TEXT,
        "why": _TEXT,
    },
    # data: the document
    "evidence": {"sha256": _HASH},
    # data: the TPM's counters and clock at the attestation key's last quote
    "tpm": {"ak": _TEXT},
    # data: the leaf
    "release": {
        "decision_sha256": _TEXT,
        "development": _INT,
        "leaf_hash": _HASH,
        "owner": _TEXT,
        "policy_sha256": _TEXT,
        "policy_version": _INT,
        "released_at": _INT,
        "window": _INT,
    },
    # no data
    "loss": {"before": _INT},
    # data: the leaf
    "change": {"decided": _INT, "position": _INT},
    # data: the content of the change before it
    "content": {},
    # data: leaves, each after its length
    "leaves": {"first": _INT, "log": _HASH},
}
"""The kinds of records in their order, and the members of each. A time is 0 if the event has not happened."""

SEEDS_EACH: Final = 2048
"""The maximum number of seeds in a record."""

_ORDER: Final = {kind: number for number, kind in enumerate(SHAPES)}
_FOLLOWS: Final = {"seeds": "epoch", "content": "change"}
_HEX: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)
_MAX_MEMBERS: Final = 64 << 10
_MAX_TEXT: Final = 4096
_MAX_DATA: Final = MAX_CERTIFICATE + 4096
_PIECE: Final = 1 << 20
_SEED: Final = 32


@dataclass(frozen=True, slots=True)
class BackupBodyRecord:
    """A record of a backup. Raises :class:`MalformedError` if the members are not those of its kind."""

    kind: str
    members: Mapping[str, str | int]
    data: bytes = field(default=b"", repr=False)

    def __post_init__(self) -> None:
        shape = SHAPES.get(self.kind)
        if shape is None or shape.keys() != self.members.keys():
            raise MalformedError(
                Reason.MALFORMED,
                f"unknown kind or wrong fields of a backup record: {self.kind[:32]!a}",
                expected=", ".join(shape or SHAPES),
                actual=ascii(", ".join(self.members)[:200]),
            )
        for name, kind in shape.items():
            value = self.members[name]
            if kind == _INT:
                good = type(value) is int and 0 <= value <= MAX_INTEGER
            elif kind == _HASH:
                good = isinstance(value, str) and _HEX.fullmatch(value) is not None
            else:
                good = isinstance(value, str) and len(value) <= _MAX_TEXT
            if not good:
                raise MalformedError(Reason.MALFORMED, f"{self.kind}: bad field {name!r}", expected=kind)
        if len(self.data) > _MAX_DATA:
            raise MalformedError(Reason.TOO_LARGE, f"{self.kind}: too large", expected=f"at most {_MAX_DATA} bytes")

    def text(self, name: str) -> str:
        return str(self.members[name])

    def number(self, name: str) -> int:
        return int(self.members[name])


def write_record(sink: ByteSink, record: BackupBodyRecord) -> None:
    """Writes the record to ``sink``."""
    members = jcs.dumps({**record.members, "record": record.kind})
    head = len(members).to_bytes(4, "big") + members + len(record.data).to_bytes(4, "big")
    write_all(sink, memoryview(head))
    write_all(sink, memoryview(record.data))


def read_records(source: ByteSource) -> Iterator[BackupBodyRecord]:
    """Reads the records up to the end of ``source``. Raises :class:`MalformedError` if they are invalid or out of
    order."""
    last = 0
    while True:
        length = memoryview(bytearray(4))
        got = fill(source, length)
        if got == 0:
            return
        if got < len(length):
            raise _cut()
        head = _take(source, int.from_bytes(length, "big"), _MAX_MEMBERS)
        fields = canonical(head, "backup record", _MAX_MEMBERS)
        kind = fields.text("record", max_length=32)
        size = int.from_bytes(_take(source, 4, 4), "big")
        record = BackupBodyRecord(kind, fields.rest(), _take(source, size, _MAX_DATA))  # type: ignore[arg-type]  # it checks them
        order = _ORDER[_FOLLOWS.get(kind, kind)]
        if order < last:
            raise MalformedError(Reason.MALFORMED, f"a backup's records are out of order: {kind}")
        last = order
        yield record


def _take(source: ByteSource, size: int, limit: int) -> bytes:
    if size > limit:
        raise MalformedError(
            Reason.TOO_LARGE, "a record of the backup is too large", expected=f"at most {limit} bytes", actual=size
        )
    out = bytearray()
    while len(out) < size:
        piece = memoryview(bytearray(min(_PIECE, size - len(out))))
        got = fill(source, piece)
        out += piece[:got]
        if got < len(piece):
            raise _cut()
    return bytes(out)


def _cut() -> MalformedError:
    return MalformedError(Reason.MALFORMED, "the backup's body ends inside a record")


def join(first: bytes, second: bytes) -> bytes:
    """u32be(length of the first) ‖ first ‖ second."""
    return len(first).to_bytes(4, "big") + first + second


def split(data: bytes) -> tuple[bytes, bytes]:
    """Inverse of :func:`join`. Raises :class:`MalformedError`."""
    size = int.from_bytes(data[:4], "big")
    if len(data) < 4 + size:
        raise MalformedError(Reason.MALFORMED, "a record of the backup ends inside its first part")
    return data[4 : 4 + size], data[4 + size :]


def pack_entries(leaves: Iterable[bytes]) -> bytes:
    """u32be(length) ‖ leaf, for each leaf."""
    return b"".join(join(leaf, b"") for leaf in leaves)


def unpack_entries(data: bytes) -> list[bytes]:
    """Inverse of :func:`pack_entries`. Raises :class:`MalformedError`."""
    leaves = []
    end = 0
    while end < len(data):
        start = end + 4
        end = start + int.from_bytes(data[end:start], "big")
        if end > len(data):
            raise MalformedError(Reason.MALFORMED, "a record of the backup ends inside an entry")
        leaves.append(data[start:end])
    return leaves


def pack_seeds(seeds: Mapping[int, bytes]) -> bytes:
    """u32be(index) ‖ seed (32 bytes) for each seed, in ascending order of the index."""
    return b"".join(index.to_bytes(4, "big") + seeds[index] for index in sorted(seeds))


def unpack_seeds(data: bytes) -> dict[int, bytes]:
    """Inverse of :func:`pack_seeds`. Raises :class:`MalformedError`."""
    each = 4 + _SEED
    if not data or len(data) % each or len(data) > each * SEEDS_EACH:
        raise MalformedError(
            Reason.MALFORMED, "bad length of seeds", expected=f"1…{SEEDS_EACH} times {each} bytes", actual=len(data)
        )
    out: dict[int, bytes] = {}
    last = -1
    for start in range(0, len(data), each):
        index = int.from_bytes(data[start : start + 4], "big")
        if not last < index <= 1 << 18:
            raise MalformedError(Reason.MALFORMED, "the backup's seeds are out of order", actual=index)
        last = index
        out[index] = data[start + 4 : start + each]
    return out

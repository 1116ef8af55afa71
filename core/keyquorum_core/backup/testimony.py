"""Testimonies: the signed statements of other custodians to one that was restored from a backup (docs/spec/backup.md).

A backup has only what a custodian knew at one moment. Before a restored custodian serves anything, it asks the other
custodians what has happened since. Each signs what it knows of epochs, documents and the ledger, in answer to a new
nonce. :mod:`keyquorum_core.backup.testimony_checks` evaluates the answers.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from keyquorum_core.crypto.signing import Identity, sign
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import CUSTODIAN_ID, KEY_ID, MAX_EPOCHS, SHA256_HEX, check, within
from keyquorum_core.encoding.strict_json import Fields, canonical
from keyquorum_core.errors import MalformedError, Reason

__all__ = [
    "MAX_TESTIMONY",
    "NONCE_BYTES",
    "NONCE_LIFETIME",
    "TESTIMONY_SKEW",
    "TESTIMONY_TYPE",
    "TESTIMONY_TYPE_2",
    "TESTIMONY_VERSION",
    "Known",
    "KnownEpoch",
    "Testimony",
    "sign_testimony",
]

TESTIMONY_TYPE: Final = "application/vnd.keyquorum.testimony.v1+json"
TESTIMONY_TYPE_2: Final = "application/vnd.keyquorum.testimony.v2+json"
"""The second version. It also says which epoch numbers are used."""
TESTIMONY_VERSION: Final = 2
"""The version that a restored custodian of this release asks for."""
NONCE_BYTES: Final = 32
NONCE_LIFETIME: Final = 120
"""How long a restored custodian accepts testimonies for a nonce, in seconds."""
TESTIMONY_SKEW: Final = 60
MAX_TESTIMONY: Final = 32 << 20
_MAX_DOCUMENTS: Final = 64
_STATES: Final = ("active", "retired", "destroyed")


@dataclass(frozen=True, slots=True)
class KnownEpoch:
    """What a custodian knows of an epoch. ``certificate`` is its digest in hex. ``retired_at`` is 0 for an active
    epoch."""

    state: str
    certificate: str
    retired_at: int = 0

    def __post_init__(self) -> None:
        check(SHA256_HEX, self.certificate, "certificate's digest")
        within(self.retired_at, "retired_at")
        if self.state not in _STATES:
            raise MalformedError(Reason.MALFORMED, "bad state of an epoch", actual=ascii(self.state[:40]))
        if self.state != "destroyed" and (self.state == "retired") != (self.retired_at > 0):
            raise MalformedError(
                Reason.MALFORMED,
                f"state and time of an epoch do not fit: {self.state}, retired at {self.retired_at}",
                expected="a time above 0 only for a retired epoch",
            )


@dataclass(frozen=True, slots=True)
class Known:
    """Everything that one custodian knows. ``epochs`` are by (key, number) and include destroyed ones. ``documents``
    has version and digest of the last accepted document of each kind that the operators sign. ``log`` is the hex
    SHA-256 of the encoded keys of the ledger that it follows, or empty. ``ledger_size`` and ``ledger_root`` (hex) are
    those of the newest checkpoint that it accepted. ``signed`` has, for each key, the highest epoch number for which
    the custodian holds seeds or signed a certificate. It is None in a testimony of the first version."""

    roster_version: int
    roster_digest: str
    epochs: Mapping[tuple[str, int], KnownEpoch]
    documents: Mapping[str, tuple[int, str]]
    log: str = ""
    ledger_size: int = 0
    ledger_root: str = ""
    signed: Mapping[str, int] | None = None

    def __post_init__(self) -> None:
        within(self.roster_version, "roster version", 1)
        check(SHA256_HEX, self.roster_digest, "roster digest")
        within(self.ledger_size, "size of the ledger")
        for digest in (self.log, self.ledger_root, *(digest for _, digest in self.documents.values())):
            if digest:
                check(SHA256_HEX, digest, "digest")
        if bool(self.ledger_size) != bool(self.ledger_root) or (self.ledger_size and not self.log):
            raise MalformedError(
                Reason.MALFORMED,
                "the size of the ledger, its root and its log do not fit together",
                expected="all three, or neither size nor root",
                actual=f"{self.ledger_size} leaves, root {self.ledger_root or 'none'}, log {self.log or 'none'}",
            )
        for key_id, epoch in self.epochs:
            check(KEY_ID, key_id, "key id")
            within(epoch, "epoch", 1)
        for version, _ in self.documents.values():
            within(version, "version", 1)
        for key_id, epoch in (self.signed or {}).items():
            check(KEY_ID, key_id, "key id")
            within(epoch, "epoch", 1)


@dataclass(frozen=True, slots=True)
class Testimony:
    """The testimony of ``custodian`` to ``subject``, at ``time`` (unix seconds by its clock), in answer to ``nonce``
    (hex). ``restored`` means that ``custodian`` was itself restored, and does not have enough testimonies yet."""

    custodian: str
    subject: str
    nonce: str
    time: int
    restored: bool
    known: Known = field(repr=False)

    def __post_init__(self) -> None:
        check(CUSTODIAN_ID, self.custodian, "custodian id")
        check(CUSTODIAN_ID, self.subject, "custodian id")
        check(SHA256_HEX, self.nonce, "nonce")
        within(self.time, "time")

    @property
    def payload_type(self) -> str:
        """:data:`TESTIMONY_TYPE`, or :data:`TESTIMONY_TYPE_2` if the testimony says which epoch numbers are used."""
        return TESTIMONY_TYPE if self.known.signed is None else TESTIMONY_TYPE_2

    def payload(self) -> bytes:
        """RFC 8785 JSON of type :attr:`payload_type`."""
        known = self.known
        signed = sorted((known.signed or {}).items())
        more = {} if known.signed is None else {"signed": [{"epoch": n, "key_id": key_id} for key_id, n in signed]}
        return jcs.dumps(
            {
                "custodian": self.custodian,
                "documents": {
                    kind: {"digest": digest, "version": version} for kind, (version, digest) in known.documents.items()
                },
                "epochs": [
                    {
                        "certificate": each.certificate,
                        "epoch": epoch,
                        "key_id": key_id,
                        "retired_at": each.retired_at,
                        "state": each.state,
                    }
                    for (key_id, epoch), each in sorted(known.epochs.items())
                ],
                "ledger": {"log": known.log, "root": known.ledger_root, "size": known.ledger_size},
                "nonce": self.nonce,
                "restored": self.restored,
                "roster": {"digest": known.roster_digest, "version": known.roster_version},
                "subject": self.subject,
                "time": self.time,
                **more,
            }
        )

    @staticmethod
    def parse(data: bytes, payload_type: str = TESTIMONY_TYPE) -> Testimony:
        """Strict inverse of :meth:`payload`. Raises :class:`MalformedError`."""
        fields = canonical(data, "testimony", MAX_TESTIMONY)
        signed = _signed(fields) if payload_type == TESTIMONY_TYPE_2 else None
        epochs: dict[tuple[str, int], KnownEpoch] = {}
        last = ("", 0)
        for value in fields.list("epochs", max_items=MAX_EPOCHS):
            entry = Fields(value, "testimony")
            where = entry.text("key_id"), entry.integer("epoch")
            if where <= last:
                raise MalformedError(Reason.MALFORMED, "a testimony's epochs must be sorted and unique")
            epochs[where] = KnownEpoch(entry.text("state"), entry.text("certificate"), entry.integer("retired_at"))
            last = where
            entry.done()
        members, documents = fields.object("documents"), {}
        for kind in members.names()[: _MAX_DOCUMENTS + 1]:
            document = members.object(kind)
            documents[kind] = document.integer("version"), document.text("digest")
            document.done()
        members.done()
        roster, ledger = fields.object("roster"), fields.object("ledger")
        known = Known(
            roster.integer("version"),
            roster.text("digest"),
            epochs,
            documents,
            ledger.text("log", allow_empty=True),
            ledger.integer("size"),
            ledger.text("root", allow_empty=True),
            signed,
        )
        testimony = Testimony(
            custodian=fields.text("custodian"),
            subject=fields.text("subject"),
            nonce=fields.text("nonce"),
            time=fields.integer("time"),
            restored=fields.boolean("restored"),
            known=known,
        )
        for each in (roster, ledger, fields):
            each.done()
        return testimony


def _signed(fields: Fields) -> dict[str, int]:
    signed: dict[str, int] = {}
    last = ""
    for value in fields.list("signed", max_items=MAX_EPOCHS):
        entry = Fields(value, "testimony")
        key_id, epoch = entry.text("key_id"), entry.integer("epoch")
        if key_id <= last:
            raise MalformedError(Reason.MALFORMED, "a testimony's epoch numbers must be sorted by key and unique")
        signed[key_id] = epoch
        last = key_id
        entry.done()
    return signed


def sign_testimony(testimony: Testimony, identity: Identity) -> bytes:
    """A DSSE envelope by the custodian that testifies."""
    return sign(identity, testimony.payload_type, testimony.payload())

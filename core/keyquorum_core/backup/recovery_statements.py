"""Testimonies: the signed statements of other custodians to one that was restored from a backup (docs/spec/backup.md).

A backup has only what a custodian knew at one moment. Before a restored custodian serves anything, it asks the other
custodians what has happened since. Each signs what it knows of epochs, documents and the ledger, in answer to a new
nonce. :mod:`keyquorum_core.backup.recovery_statement_checks` evaluates the answers.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Final

from keyquorum_core.crypto.signing import Identity, sign
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import KEY_ID, MAX_EPOCHS, MAX_INTEGER, SHA256_HEX
from keyquorum_core.encoding.record_fields import (
    Bool,
    CustodianId,
    FieldKind,
    Sha256,
    Time,
    check_members,
    inline,
    integer,
    named,
    one_of,
    optional,
    read_members,
    text,
    write_members,
)
from keyquorum_core.encoding.strict_json import Fields, canonical
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.times import moment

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
_DOCUMENT_KIND: Final = text("[a-z0-9-]{1,32}")
_DIGEST_OR_NONE: Final = text("([0-9a-f]{64})?")


@dataclass(frozen=True, slots=True)
class KnownEpoch:
    """An epoch as a custodian knows it. ``certificate`` is its digest in hex. ``retired_at`` is 0 for an active
    epoch."""

    state: Annotated[str, one_of(("active", "retired", "destroyed"))]
    certificate: Sha256
    retired_at: Time = 0

    def __post_init__(self) -> None:
        check_members(self, "epoch in a recovery statement")
        if self.state != "destroyed" and (self.state == "retired") != (self.retired_at > 0):
            raise MalformedError(
                Reason.MALFORMED,
                f"state and time of an epoch do not fit: {self.state}, retired at {moment(self.retired_at)}",
                expected="a time above 0 only for a retired epoch",
            )


def _read_epochs(members: Fields, name: str) -> dict[tuple[str, int], KnownEpoch]:
    epochs, last = {}, ("", 0)
    for entry in members.objects(name, max_items=MAX_EPOCHS):
        where = entry.text("key_id"), entry.integer("epoch")
        if where <= last:
            raise MalformedError(Reason.MALFORMED, "a recovery statement's epochs must be sorted and unique")
        epochs[where], last = read_members(KnownEpoch, entry), where
    return epochs


def _read_documents(members: Fields, name: str) -> dict[str, tuple[int, str]]:
    given, documents = members.object(name), {}
    for kind in given.names()[: _MAX_DOCUMENTS + 1]:
        # An objection quotes the kind. A liar could write its own advice into the question to the admin.
        if not _DOCUMENT_KIND.fits(kind):
            raise MalformedError(Reason.MALFORMED, "a recovery statement names an invalid kind of document")
        document = given.object(kind)
        documents[kind] = document.integer("version"), document.text("digest")
        document.done()
    given.done()
    return documents


def _read_signed(members: Fields, name: str) -> dict[str, int]:
    signed, last = {}, ""
    for entry in members.objects(name, max_items=MAX_EPOCHS):
        key_id, epoch = entry.text("key_id"), entry.integer("epoch")
        if key_id <= last:
            raise MalformedError(
                Reason.MALFORMED, "a recovery statement's epoch numbers must be sorted by key and unique"
            )
        signed[key_id], last = epoch, key_id
        entry.done()
    return signed


def _are_epochs(pairs: Iterable[tuple[str, int]]) -> bool:
    return all(KEY_ID.fullmatch(key_id) and 1 <= epoch <= MAX_INTEGER for key_id, epoch in pairs)


_EPOCHS: Final = FieldKind(
    "epochs by key id and number, from 1",
    _are_epochs,
    _read_epochs,
    lambda epochs: [{"key_id": key, "epoch": n, **write_members(each)} for (key, n), each in sorted(epochs.items())],
)
_DOCUMENTS: Final = FieldKind(
    "a version from 1 and a digest for each kind of document",
    lambda value: all(1 <= n <= MAX_INTEGER and _DIGEST_OR_NONE.fits(digest) for n, digest in value.values()),
    _read_documents,
    lambda value: {kind: {"digest": digest, "version": version} for kind, (version, digest) in value.items()},
)
_SIGNED: Final = FieldKind(
    "an epoch number from 1 for each key id",
    lambda signed: _are_epochs(signed.items()),
    _read_signed,
    lambda signed: [{"key_id": key_id, "epoch": epoch} for key_id, epoch in sorted(signed.items())],
)


@dataclass(frozen=True, slots=True)
class CustodianKnowledge:
    """Everything that one custodian knows. ``epochs`` are by (key, number) and include destroyed ones. ``documents``
    has version and digest of the last accepted document of each kind that the operators sign. ``log`` is the hex
    SHA-256 of the encoded keys of the ledger that it follows, or empty. ``ledger_size`` and ``ledger_root`` (hex) are
    those of the newest checkpoint that it accepted. ``signed`` has, for each key, the highest epoch number for which
    the custodian holds seeds or signed a certificate. It is None in a testimony of the first version."""

    roster_version: Annotated[int, named("roster.version", integer(1))]
    roster_digest: Annotated[str, named("roster.digest", text(SHA256_HEX))]
    epochs: Annotated[Mapping[tuple[str, int], KnownEpoch], _EPOCHS]
    documents: Annotated[Mapping[str, tuple[int, str]], _DOCUMENTS]
    log: Annotated[str, named("ledger.log", _DIGEST_OR_NONE)] = ""
    ledger_size: Annotated[int, named("ledger.size", integer())] = 0
    ledger_root: Annotated[str, named("ledger.root", _DIGEST_OR_NONE)] = ""
    signed: Annotated[Mapping[str, int] | None, optional(_SIGNED)] = None

    def __post_init__(self) -> None:
        check_members(self, "testimony")
        if bool(self.ledger_size) != bool(self.ledger_root) or (self.ledger_size and not self.log):
            raise MalformedError(
                Reason.MALFORMED,
                "the size of the ledger, its root and its log do not fit together",
                expected="all three, or neither size nor root",
                actual=f"{self.ledger_size} entries, root {self.ledger_root or 'none'}, log {self.log or 'none'}",
            )


@dataclass(frozen=True, slots=True)
class RecoveryStatement:
    """The testimony of ``custodian`` to ``subject``, at ``time`` (unix seconds by its clock), in answer to ``nonce``
    (hex). ``restored`` means that ``custodian`` was itself restored, and does not have enough testimonies yet."""

    custodian: CustodianId
    subject: CustodianId
    nonce: Sha256
    time: Time
    restored: Bool
    known: Annotated[CustodianKnowledge, inline(CustodianKnowledge)] = field(repr=False)

    def __post_init__(self) -> None:
        check_members(self, "testimony")

    @property
    def payload_type(self) -> str:
        """:data:`TESTIMONY_TYPE`, or :data:`TESTIMONY_TYPE_2` if the testimony says which epoch numbers are used."""
        return TESTIMONY_TYPE if self.known.signed is None else TESTIMONY_TYPE_2

    def payload(self) -> bytes:
        """RFC 8785 JSON of type :attr:`payload_type`."""
        return jcs.dumps(write_members(self))

    @staticmethod
    def parse(data: bytes, payload_type: str = TESTIMONY_TYPE) -> RecoveryStatement:
        """Strict inverse of :meth:`payload`. Raises :class:`MalformedError`."""
        testimony = read_members(RecoveryStatement, canonical(data, "testimony", MAX_TESTIMONY))
        if (testimony.known.signed is not None) != (payload_type == TESTIMONY_TYPE_2):
            raise MalformedError(
                Reason.MALFORMED,
                "the recovery statement has the wrong payload type",
                expected=testimony.payload_type,
                actual=payload_type,
            )
        return testimony


def sign_testimony(testimony: RecoveryStatement, identity: Identity) -> bytes:
    """A DSSE envelope by the custodian that testifies."""
    return sign(identity, testimony.payload_type, testimony.payload())

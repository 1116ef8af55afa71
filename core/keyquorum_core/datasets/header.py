"""The header of a data set: its description, and its key in one sealed part for each seed (docs/spec/data-set.md).

The description never changes, and its digest identifies the data set. Everything else belongs to one epoch, so a rewrap
replaces only the header. Each part is sealed with that digest as HPKE ``info``. Under any other description, such as
one with another owner or classification, custodians cannot decrypt the part.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Annotated, ClassVar, Final, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import IDENTITY_MEMBER, Identity, PublicIdentity
from keyquorum_core.datasets.sealing_key import MAX_SEEDS, SealingKey
from keyquorum_core.derivation import hkdf_sha256
from keyquorum_core.encoding.names import JOB_ID, PRINCIPAL
from keyquorum_core.encoding.record_fields import (
    Cluster,
    Count,
    JsonRecord,
    KeyId,
    Sha256,
    binary,
    integer,
    nested,
    one_of,
    optional,
    text,
    texts,
)
from keyquorum_core.encoding.transcript import H, u64be
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.provenance import Provenance

HEADER_TYPE: Final = "application/vnd.keyquorum.data-set.v1+json"
MAX_HEADER: Final = 256 << 10
MAX_DESCRIPTION: Final = 11 << 10
"""A description of this many bytes fits into every header, also with a second identity as its signer."""
PART_BYTES: Final = 32
REGIONS: Final = texts(text("[A-Z]{2}|[a-z0-9-]{2,32}"), 64)
_MAX_ENVELOPE: Final = 28 << 10
_NONCE: Final = bytes(12)  # each header has new parts, so its wrapping key is used once


@dataclass(frozen=True, slots=True)
class DataSetDescription(JsonRecord):
    """The owner's statement about a data set. Empty ``regions`` or ``purposes`` allow all.

    ``layout`` is ``file``, ``folder``, or ``job`` for the key of a packed job, which has no body.
    """

    NAME: ClassVar[str] = "description of a data set"

    cluster: Cluster
    owner: Annotated[str, text(PRINCIPAL)]
    owner_identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    name: KeyId
    classification: Annotated[str, text("[a-z0-9-]{1,32}")]
    export_control: Annotated[str, text("[A-Za-z0-9. -]{0,64}")] = ""
    regions: Annotated[tuple[str, ...], REGIONS] = ()
    purposes: Annotated[tuple[str, ...], texts(text("[a-z0-9-]{1,32}"), 16)] = ()
    layout: Annotated[str, one_of(("file", "folder", "job"))] = "file"
    body_size: Count = 0
    body_sha256: Sha256 = "0" * 64
    block_hash: Annotated[str | None, optional(one_of(("blake3",)))] = None
    """The hash of the body's blocks, if it is not SHA-256. Release 0.2 cannot read it."""
    job: Annotated[str | None, optional(text(JOB_ID))] = None
    """The job whose output this is."""
    provenance: Annotated[Provenance | None, optional(nested(Provenance))] = None
    """The summary of the statement about a prepared table. Its subject is the data set's name."""

    @property
    def digest(self) -> str:
        """Identifies the data set: 64 hex digits."""
        return H("keyquorum/v1/data-set", self.payload()).hex()

    def require_owner(self, identity: PublicIdentity) -> None:
        """Raises :class:`RefusedError` (``UNKNOWN_OWNER``) unless this identity sealed the data."""
        if identity != self.owner_identity:
            raise RefusedError(
                Reason.UNKNOWN_OWNER,
                f"data set {self.name} belongs to another owner",
                expected=identity.fingerprint[:16],
                actual=f"{self.owner_identity.fingerprint[:16]} ({self.owner})",
            )


@dataclass(frozen=True, slots=True)
class _Signed(JsonRecord, SignedRecord):
    """The part of a header that its signature covers."""

    NAME: ClassVar[str] = "header of a data set"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (HEADER_TYPE,)
    MAX_ENVELOPE: ClassVar[int] = _MAX_ENVELOPE
    MAX_BYTES: ClassVar[int] = 15 << 10

    description: Annotated[DataSetDescription, nested(DataSetDescription)]
    key_id: KeyId
    epoch: Annotated[int, integer(1)]
    parts: Annotated[int, integer(1, MAX_SEEDS)]
    parts_sha256: Sha256
    wrapped_key: Annotated[bytes, binary(48, 48)]
    signer: Annotated[PublicIdentity | None, optional(IDENTITY_MEMBER)] = None
    """Who signs, if that is not the identity in the description."""

    @property
    def signed_by(self) -> PublicIdentity:
        return self.signer or self.description.owner_identity


@dataclass(frozen=True, slots=True)
class DataSetHeader:
    """A header that ``signer`` has signed. Only custodians know whether that identity may seal data for the owner."""

    description: DataSetDescription
    digest: str
    key_id: str
    epoch: int
    entries: tuple[bytes, ...] = field(repr=False)
    """For each seed: the hash of its part (32 bytes), then the sealed part."""
    wrapped_key: bytes = field(repr=False)
    encoded: bytes = field(repr=False)
    signer: PublicIdentity = field(repr=False)

    @staticmethod
    @lru_cache(maxsize=32)  # many jobs use the same data
    def open(encoded: bytes) -> DataSetHeader:
        """Raises :class:`MalformedError`, and :class:`RefusedError`: ``SIGNATURE…``, or ``DIGEST`` if a part is
        missing, repeated, moved or changed."""
        if len(encoded) > MAX_HEADER:
            raise MalformedError(
                Reason.TOO_LARGE, "the header is too large", expected=f"at most {MAX_HEADER} bytes", actual=len(encoded)
            )
        end = 4 + int.from_bytes(encoded[:4], "big")
        signed = _Signed.verify_named(encoded[4:end], lambda claimed: claimed.signed_by)
        about, table = signed.description, encoded[end:]
        size, extra = divmod(len(table), signed.parts)
        if extra or size <= 32 or hashlib.sha256(table).hexdigest() != signed.parts_sha256:
            raise RefusedError(
                Reason.DIGEST,
                f"the parts in the header of {about.name} are not those that its owner signed",
                expected=f"{signed.parts} parts with digest {signed.parts_sha256[:16]}",
                actual=f"{len(table)} bytes with digest {hashlib.sha256(table).hexdigest()[:16]}",
                next_step="Use another copy of the data set.",
            )
        entries = tuple(table[at : at + size] for at in range(0, len(table), size))
        return DataSetHeader(
            about, about.digest, signed.key_id, signed.epoch, entries, signed.wrapped_key, encoded, signed.signed_by
        )

    def signed_by(self, heir: Identity) -> DataSetHeader:
        """Return the same header, signed by the new owner after a transfer."""
        end = 4 + int.from_bytes(self.encoded[:4], "big")
        envelope = replace(_Signed.peek(self.encoded[4:end]), signer=heir.public).sign(heir)
        return DataSetHeader.open(len(envelope).to_bytes(4, "big") + envelope + self.encoded[end:])

    def is_part(self, index: int, part: bytes) -> bool:
        """Whether ``part`` is the right one for this seed."""
        return index < len(self.entries) and hmac.compare_digest(self.entries[index][:32], _hash(index, part))

    def open_parts(self, keys: Mapping[int, RecipientKey]) -> dict[int, bytes]:
        """Decrypt a custodian's parts, and return them by seed index. They are SECRET.

        Raises :class:`RefusedError` (``UNSEAL``) unless each part decrypts and matches its hash. An owner therefore
        cannot write a header for which an honest custodian is blamed.
        """
        binding, parts = _binding(self.digest, self.key_id, self.epoch), {}
        for index, key in keys.items():
            try:
                part = key.open(self.entries[index][32:], binding + u64be(index))
            except (IndexError, RefusedError):
                part = b""
            if len(part) != PART_BYTES or not self.is_part(index, part):
                raise self._unusable(f"part {index} is missing, or was sealed for another description, seed or epoch")
            parts[index] = part
        return parts

    def unwrap(self, parts: Mapping[int, bytes]) -> bytes:
        """The key of the body, 32 bytes. Raises :class:`RefusedError` (``UNSEAL``) unless all parts are given."""
        joined = b"".join(part for _, part in sorted(parts.items()))
        cipher = _wrapping(joined, _binding(self.digest, self.key_id, self.epoch))
        try:
            return cipher.decrypt(_NONCE, self.wrapped_key, None)
        except InvalidTag:
            raise self._unusable("its parts do not give its key") from None

    def _unusable(self, why: str) -> RefusedError:
        return RefusedError(
            Reason.UNSEAL,
            f"the header of {self.description.name} cannot be decrypted: {why}",
            next_step="Use the header that the data was sealed with, or seal the data again.",
        )


@dataclass(frozen=True, slots=True)
class SealedBodyKey:
    """A body's key, sealed to an epoch. ``table`` has the entries of all ``parts``."""

    key_id: str
    epoch: int
    parts: int
    wrapped_key: bytes = field(repr=False)
    table: bytes = field(repr=False)


class EpochPublicKeys(Protocol):
    """The public key of each seed of an epoch, as in a :class:`SealingKey`."""

    @property
    def key_id(self) -> str: ...
    @property
    def epoch(self) -> int: ...
    @property
    def publics(self) -> tuple[bytes, ...]: ...


def seal_key(description: DataSetDescription, body_key: bytes, to: EpochPublicKeys) -> SealedBodyKey:
    """Seals ``body_key`` (32 bytes) to an epoch, with new random parts."""
    binding = _binding(description.digest, to.key_id, to.epoch)
    parts = [secrets.token_bytes(PART_BYTES) for _ in to.publics]
    table = b"".join(
        _hash(index, part) + seal(to.publics[index], part, binding + u64be(index)) for index, part in enumerate(parts)
    )
    wrapped = _wrapping(b"".join(parts), binding).encrypt(_NONCE, body_key, None)
    return SealedBodyKey(to.key_id, to.epoch, len(parts), wrapped, table)


def sign_header(description: DataSetDescription, sealed: SealedBodyKey, owner: Identity) -> DataSetHeader:
    """The header of a key that was sealed for ``description``. Raises the errors of :meth:`DataSetHeader.open`."""
    signer = None if owner.public == description.owner_identity else owner.public
    digest = hashlib.sha256(sealed.table).hexdigest()
    envelope = _Signed(description, sealed.key_id, sealed.epoch, sealed.parts, digest, sealed.wrapped_key, signer).sign(
        owner
    )
    return DataSetHeader.open(len(envelope).to_bytes(4, "big") + envelope + sealed.table)


def make_header(description: DataSetDescription, body_key: bytes, to: SealingKey, owner: Identity) -> DataSetHeader:
    """Seals ``body_key`` (32 bytes) to an epoch, with new random parts. ``owner`` signs the header."""
    return sign_header(description, seal_key(description, body_key, to), owner)


def _binding(digest: str, key_id: str, epoch: int) -> bytes:
    return H("keyquorum/v1/data-set-epoch", bytes.fromhex(digest), key_id.encode(), u64be(epoch))


def _hash(index: int, part: bytes) -> bytes:
    return H("keyquorum/v1/data-set-part", u64be(index), part)


def _wrapping(parts: bytes, binding: bytes) -> AESGCM:
    return AESGCM(hkdf_sha256(parts, salt=binding, info=b"keyquorum/v1/data-set-wrap", length=32))


def peek_description(encoded: bytes) -> DataSetDescription:
    """The description in a header, NOT VERIFIED. Raises :class:`MalformedError`."""
    return _Signed.peek(encoded[4 : 4 + int.from_bytes(encoded[:4], "big")]).description

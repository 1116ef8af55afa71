"""The sealing record: a keystore's wrapped key, and the scheme and parameters to unwrap it
(docs/spec/keystore-sealing.md).

The record is canonical JSON (RFC 8785). All members except the ciphertext are its header. The header's transcript is
the associated data of AES-256-GCM, so that a record with a changed scheme, parameter or custodian does not open.

A keystore with a passphrase has a wrapped key in the format of key files instead (docs/spec/signatures.md, "Key
files").
"""

from __future__ import annotations

import base64
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, canonical, loads
from keyquorum_core.encoding.transcript import transcript
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.quorum import Custodian

FORMAT: Final = "keyquorum/v1/keystore-sealing"
TOKEN_FORMAT: Final = "keyquorum/v2/keystore-sealing"  # noqa: S105 - a format's name
"""The format of new records with a key in a token."""
MIN_THRESHOLD: Final = 2
MAX_SHARES: Final = 16
"""The limit of SLIP-39, which has four bits for a share's number."""
INSTANCE_SIZE: Final = 16
KEY_ID_SIZE: Final = 16
SALT_SIZE: Final = 16
_NONCE_SIZE: Final = 12
_WRAPPED: Final = 32 + 16
_MAX_RECORD: Final = 8 << 10
_KEY_FILE_FORMAT: Final = "keyquorum/v1/keywrap"
_WHAT: Final = "sealing record"


class SealingScheme(StrEnum):
    """The sealing schemes. With ``PKCS11_SEEDS``, the token holds the keystore's key as with ``PKCS11``, and also the
    seeds."""

    PASSPHRASE = "passphrase"  # noqa: S105 - a scheme's name
    SLIP39 = "slip39"
    PKCS11 = "pkcs11"
    PKCS11_SEEDS = "pkcs11-seeds"


@dataclass(frozen=True, slots=True)
class ShareSet:
    """A set of SLIP-39 shares that opens a keystore. Raises :class:`MalformedError` for invalid values.

    All shares have the same ``identifier`` (15 bits). ``threshold`` of the ``count`` shares are enough. ``salt`` is
    used to derive the wrapping key from their secret.
    """

    identifier: int
    threshold: int
    count: int
    salt: bytes

    def __post_init__(self) -> None:
        if not (
            0 <= self.identifier < 1 << 15
            and MIN_THRESHOLD <= self.threshold <= self.count <= MAX_SHARES
            and len(self.salt) == SALT_SIZE
        ):
            raise MalformedError(
                Reason.MALFORMED,
                "invalid set of shares",
                expected=f"k of n with {MIN_THRESHOLD} ≤ k ≤ n ≤ {MAX_SHARES}",
                actual=f"{self.threshold} of {self.count}",
            )


@dataclass(frozen=True, slots=True)
class TokenKey:
    """A wrapping key in a PKCS#11 token: the token's label and serial number, and the key's CKA_ID."""

    label: str
    serial: str
    key_id: bytes


@dataclass(frozen=True, slots=True)
class SealingRecord:
    """One sealing record. ``custodian`` owns the keystore. ``ciphertext`` is the wrapped key with its tag, 48 bytes."""

    scheme: SealingScheme
    custodian: str
    by: ShareSet | TokenKey
    nonce: bytes
    ciphertext: bytes = b""
    format: str = FORMAT

    def associated_data(self) -> bytes:
        """The associated data of the ciphertext: ``transcript(format, RFC 8785 of all other members)``."""
        return transcript(self.format, jcs.dumps(self._header()))

    def to_bytes(self) -> bytes:
        return jcs.dumps({**self._header(), "ciphertext": base64.b64encode(self.ciphertext).decode()})

    def _header(self) -> dict[str, str | int]:
        out: dict[str, str | int] = {
            "custodian": self.custodian,
            "format": self.format,
            "nonce": self.nonce.hex(),
            "scheme": str(self.scheme),
        }
        if isinstance(self.by, ShareSet):
            by = self.by
            return {
                **out,
                "identifier": by.identifier,
                "salt": by.salt.hex(),
                "shares": by.count,
                "threshold": by.threshold,
            }
        return {**out, "key": self.by.key_id.hex(), "token_label": self.by.label, "token_serial": self.by.serial}

    @classmethod
    def parse(cls, data: bytes) -> SealingRecord:
        """Parse a record. Raises :class:`MalformedError` unless it has the exact form that :meth:`to_bytes` writes."""
        fields = canonical(data, _WHAT, _MAX_RECORD)
        written = fields.text("format")
        custodian = check_custodian(fields.text("custodian", max_length=64))
        scheme = _scheme(fields)
        formats = (FORMAT,) if scheme is SealingScheme.SLIP39 else (FORMAT, TOKEN_FORMAT)
        if written not in formats:
            raise MalformedError(
                Reason.MALFORMED,
                "unknown format of a sealing record",
                expected=" or ".join(formats),
                actual=ascii(written),
            )
        by: ShareSet | TokenKey
        if scheme is SealingScheme.SLIP39:
            by = ShareSet(
                fields.integer("identifier", 0, (1 << 15) - 1),
                fields.integer("threshold", MIN_THRESHOLD, MAX_SHARES),
                fields.integer("shares", MIN_THRESHOLD, MAX_SHARES),
                fields.hex("salt", SALT_SIZE),
            )
        else:
            by = TokenKey(
                fields.text("token_label", max_length=32),
                fields.text("token_serial", max_length=32, allow_empty=True),
                fields.hex("key", KEY_ID_SIZE),
            )
        nonce = fields.hex("nonce", _NONCE_SIZE)
        ciphertext = fields.base64("ciphertext", max_bytes=_WRAPPED, min_bytes=_WRAPPED)
        fields.done()
        return cls(scheme, custodian, by, nonce, ciphertext, written)


def check_custodian(name: str) -> str:
    """Returns ``name``. Raises :class:`MalformedError` if it is not a valid custodian id."""
    return Custodian(name, "CH").id


def scheme_of(record: bytes) -> SealingScheme:
    """The scheme of a sealing record. Raises :class:`MalformedError`."""
    fields = Fields(loads(record, _WHAT, max_bytes=4 << 20, max_depth=1), _WHAT)
    if fields.text("format") == _KEY_FILE_FORMAT:
        return SealingScheme.PASSPHRASE
    return SealingRecord.parse(record).scheme


def token_key_of(record: bytes) -> TokenKey | None:
    """The key in a token that opens this sealing record, or None if the scheme uses no token. Raises
    :class:`MalformedError`."""
    by = None if scheme_of(record) is SealingScheme.PASSPHRASE else SealingRecord.parse(record).by
    return by if isinstance(by, TokenKey) else None


def _scheme(fields: Fields) -> SealingScheme:
    name = fields.text("scheme")
    known = [str(each) for each in SealingScheme if each is not SealingScheme.PASSPHRASE]
    if name not in known:
        raise MalformedError(
            Reason.UNSUPPORTED, "unknown sealing scheme", expected=" or ".join(known), actual=ascii(name)
        )
    return SealingScheme(name)

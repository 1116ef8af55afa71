"""Parses AWS Nitro attestation documents (AWS, "Verifying the root of trust", Nitro Enclaves NSM API).

A document is a COSE_Sign1 structure (RFC 9052 §4.2), with or without its tag 18::

    [ protected = h'a1013822' ({1: -35}, ES384), {}, payload, signature 96 ]

The payload is a CBOR map of exactly nine members, which AWS's encoder writes with indefinite length. The signature
covers everything except itself and the unprotected headers, which must be empty.

The NitroTPM of an instance makes the same documents, with ``nitrotpm_pcrs`` instead of ``pcrs``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType

from keyquorum_core.attestation.formats.cbor import Tagged, Value, loads
from keyquorum_core.errors import MalformedError, Reason

MAX_DOCUMENT_BYTES = 32 << 10
PCR_BYTES = 48

_COSE_SIGN1 = 18
_PROTECTED_ES384 = bytes.fromhex("a1013822")
_SIGNATURE_BYTES = 96
_MAX_CERTIFICATE_BYTES = 1024
_MAX_CHAIN = 8
_MAX_PUBLIC_KEY_BYTES = 1024
_MAX_DATA_BYTES = 512
_MAX_TPM_DATA_BYTES = 1024
_PCR_INDEXES = range(32)
_FIRST_PCRS = (0, 1, 2)
_MAX_TIMESTAMP = 1 << 53
_MODULE_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}", re.ASCII)
_MEMBERS = frozenset(
    {
        "module_id",
        "digest",
        "timestamp",
        "certificate",
        "cabundle",
        "public_key",
        "user_data",
        "nonce",
    }
)


@dataclass(frozen=True, slots=True)
class NitroDocument:
    """A parsed document. It is not verified."""

    module_id: str
    """``i-<instance>-enc<enclave>``, or ``i-<instance>-tpm<number>``."""
    timestamp_ms: int
    """Unix time in milliseconds, from the hypervisor's clock."""
    pcrs: Mapping[int, bytes]
    """48 bytes each (SHA-384). PCR0, PCR1 and PCR2 are always present."""
    certificate: bytes
    """The certificate of the key that signed the document, in DER."""
    cabundle: tuple[bytes, ...]
    """The certificate's issuers in DER, starting with the root."""
    public_key: bytes | None
    user_data: bytes | None
    nonce: bytes | None
    payload: bytes
    signature: bytes
    """r ‖ s, 48 bytes each, big-endian."""
    tpm: bool = False
    """Whether a NitroTPM made the document. It then describes a whole instance, and not an enclave."""

    @property
    def type(self) -> str:
        return "nitro-tpm" if self.tpm else "nitro"

    @property
    def measurement(self) -> bytes:
        """The PCR that measures the image. On an instance this is PCR4, the boot loader or unified kernel image."""
        return self.pcrs.get(4 if self.tpm else 0, b"")

    @property
    def timestamp(self) -> int:
        """Unix seconds."""
        return self.timestamp_ms // 1000

    @property
    def instance_id(self) -> str:
        """The EC2 instance of the enclave. Empty if the module id does not contain it."""
        instance, separator, _ = self.module_id.partition("-tpm" if self.tpm else "-enc")
        return instance if separator else ""

    def to_be_signed(self) -> bytes:
        """``Sig_structure`` (RFC 9052 §4.4): ["Signature1", protected, h'', payload]."""
        size = len(self.payload)
        header = bytes([0x59]) + size.to_bytes(2, "big") if size >= 256 else bytes([0x58, size])
        return b"\x84\x6aSignature1\x44" + _PROTECTED_ES384 + b"\x40" + header + self.payload


def parse_document(data: bytes) -> NitroDocument:
    """Parse exactly one document. Raises :class:`MalformedError` ``MALFORMED``."""
    cose = loads(data, "Nitro document", max_bytes=MAX_DOCUMENT_BYTES, max_depth=3)
    if isinstance(cose, Tagged) and cose.tag == _COSE_SIGN1:
        cose = cose.value
    if not isinstance(cose, list) or len(cose) != 4:
        raise _malformed("it is not a COSE_Sign1 structure", "an array of four items", type(cose).__name__)
    protected, unprotected, payload, signature = cose
    # Redundant (isinstance): no other CBOR value equals these bytes.
    if protected != _PROTECTED_ES384 or not isinstance(protected, bytes):
        raise _malformed("wrong protected header", "{1: -35}, which is ES384", "another header")
    if not isinstance(unprotected, dict) or unprotected:
        raise _malformed("wrong unprotected header", "an empty map", "another value")
    payload = _bytes(payload, "payload", 64, 0xFFFF)
    signature = _bytes(signature, "signature", _SIGNATURE_BYTES, _SIGNATURE_BYTES)
    members = loads(payload, "Nitro payload", max_bytes=MAX_DOCUMENT_BYTES, max_depth=2, indefinite_maps=True)
    tpm = isinstance(members, dict) and "nitrotpm_pcrs" in members
    pcrs, max_data = ("nitrotpm_pcrs", _MAX_TPM_DATA_BYTES) if tpm else ("pcrs", _MAX_DATA_BYTES)
    if not isinstance(members, dict) or members.keys() != _MEMBERS | {pcrs}:
        raise _malformed("wrong fields in the payload", ", ".join(sorted(_MEMBERS | {pcrs})), "other fields")
    if members["digest"] != "SHA384":
        raise _malformed("wrong digest", "SHA384", ascii(members["digest"])[:40])
    module_id = members["module_id"]
    if not isinstance(module_id, str) or not _MODULE_ID.fullmatch(module_id):
        raise _malformed("wrong module_id", "a name of at most 128 characters", ascii(module_id)[:40])
    timestamp = members["timestamp"]
    if not isinstance(timestamp, int) or isinstance(timestamp, bool) or not 0 < timestamp < _MAX_TIMESTAMP:
        raise _malformed("wrong timestamp", "unix time in milliseconds", ascii(timestamp)[:40])
    bundle = members["cabundle"]
    if not isinstance(bundle, list) or not 1 <= len(bundle) <= _MAX_CHAIN:
        raise _malformed("wrong cabundle", f"1 … {_MAX_CHAIN} certificates", type(bundle).__name__)
    return NitroDocument(
        module_id=module_id,
        timestamp_ms=timestamp,
        pcrs=_pcrs(members[pcrs]),
        certificate=_bytes(members["certificate"], "certificate", 1, _MAX_CERTIFICATE_BYTES),
        cabundle=tuple(_bytes(each, "cabundle", 1, _MAX_CERTIFICATE_BYTES) for each in bundle),
        public_key=_optional(members["public_key"], "public_key", _MAX_PUBLIC_KEY_BYTES),
        user_data=_optional(members["user_data"], "user_data", max_data),
        nonce=_optional(members["nonce"], "nonce", max_data),
        payload=payload,
        signature=signature,
        tpm=tpm,
    )


def _pcrs(value: Value) -> Mapping[int, bytes]:
    if not isinstance(value, dict):
        raise _malformed("wrong pcrs", "a map", type(value).__name__)
    pcrs: dict[int, bytes] = {}
    for index, digest in value.items():
        # Redundant (isinstance): no text or bytes are in the range.
        if not isinstance(index, int) or index not in _PCR_INDEXES:
            raise _malformed("wrong pcrs", "indexes 0 … 31", ascii(index)[:40])
        pcrs[index] = _bytes(digest, f"PCR{index}", PCR_BYTES, PCR_BYTES)
    missing = [index for index in _FIRST_PCRS if index not in pcrs]
    if missing:
        raise _malformed("wrong pcrs", "PCR0, PCR1 and PCR2", f"no PCR{missing[0]}")
    return MappingProxyType(pcrs)


def _bytes(value: Value, what: str, minimum: int, maximum: int) -> bytes:
    if not isinstance(value, bytes) or not minimum <= len(value) <= maximum:
        size = f"{len(value)} bytes" if isinstance(value, bytes) else type(value).__name__
        expected = f"{minimum} bytes" if minimum == maximum else f"{minimum} … {maximum} bytes"
        raise _malformed(f"wrong {what}", expected, size)
    return value


def _optional(value: Value, what: str, maximum: int) -> bytes | None:
    return None if value is None else _bytes(value, what, 0, maximum)


def _malformed(what: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"Nitro document: {what}", expected=expected, actual=actual)

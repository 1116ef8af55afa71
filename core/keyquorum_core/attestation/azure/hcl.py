"""Parses the report of Azure's paravisor (HCL), as it is in the vTPM's NV index 0x01400001. It verifies nothing.

All numbers are u32, little-endian::

    "HCLA" ‖ version 1 or 2 ‖ size ‖ request type 2 ‖ 16 zeros ‖ hardware report, filled to 1184 bytes
    ‖ size of the rest ‖ version 1 ‖ hardware ‖ hash algorithm ‖ size of the claims ‖ claims (JSON) ‖ zeros

The report data of the hardware report is the digest of the claims.
"""

from __future__ import annotations

import base64
import hashlib
import struct
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache

from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from keyquorum_core.attestation.formats.base64url import decode
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason

AZ_SNP, AZ_TDX = "az-snp-vtpm", "az-tdx-vtpm"
MAGIC = b"HCLA"

_WHAT = "HCL report"
_MAX_BYTES = 16 << 10
_LAYOUT = struct.Struct("<4sIII16s1184s5I")
_REST_AT = 32 + 1184
_HARDWARE = {2: (AZ_SNP, 1184), 4: (AZ_TDX, 1024)}
_HASHES = {1: hashlib.sha256, 2: hashlib.sha384, 3: hashlib.sha512}


@dataclass(frozen=True, slots=True)
class HclReport:
    """A parsed report."""

    raw: bytes
    hardware_report: bytes
    """A SEV-SNP report, or a TDREPORT, which only the CPU that made it can verify."""
    claims: bytes
    report_data: bytes
    """The 64 bytes that the hardware must have signed: the digest of ``claims``, filled with zeros."""
    ak: str
    """The vTPM's attestation key: SubjectPublicKeyInfo in base64."""
    user_data: bytes
    """The bytes that the guest last wrote to NV index 0x01400002."""
    configuration: dict[str, object]
    """The VM's settings, as the host gave them to the paravisor."""


def parse_hcl(kind: str, data: bytes) -> HclReport:
    """Parse a report of this type of evidence. Raises :class:`MalformedError`."""
    if not _LAYOUT.size < len(data) <= _MAX_BYTES:
        raise _malformed("wrong size", f"{_LAYOUT.size + 1} … {_MAX_BYTES} bytes", f"{len(data)} bytes")
    magic, version, size, request, reserved, report, rest, inner, hardware, hashed, length = _LAYOUT.unpack_from(data)
    if (magic, request, inner) != (MAGIC, 2, 1) or version not in (1, 2) or hashed not in _HASHES or any(reserved):
        raise _malformed("unknown header", "HCLA of version 1 or 2, with SHA-2", data[:32].hex())
    found, used = _HARDWARE.get(hardware, (f"type {hardware}", 0))
    if found != kind:
        raise MalformedError(Reason.EVIDENCE_TYPE, f"the {_WHAT} is from other hardware", expected=kind, actual=found)
    if not _REST_AT + rest == _LAYOUT.size + length == size <= len(data):
        raise _malformed("its sizes do not agree", f"{size} bytes", f"{rest} and {length} in {len(data)} bytes")
    if (data[size:] + report[used:]).strip(b"\0"):
        raise _malformed("wrong filler", "zeros", "other bytes")
    claims = data[_LAYOUT.size : size]
    fields = Fields(loads(claims, _WHAT, max_depth=12), _WHAT)  # Microsoft adds members, and all of them are signed
    keys = [
        each for each in fields.list("keys", max_items=8) if isinstance(each, dict) and each.get("kid") == "HCLAkPub"
    ]
    if len(keys) != 1:
        raise _malformed("wrong keys", "one key HCLAkPub", len(keys))
    key = Fields(keys[0], f"{_WHAT}.keys")
    key.literal("kty", "RSA")
    try:
        user_data = bytes.fromhex(fields.text("user-data", allow_empty=True)) if "user-data" in fields else b""
    except ValueError:
        raise _malformed("wrong user-data", "hex", "other text") from None
    return HclReport(
        raw=data,
        hardware_report=report[:used],
        claims=claims,
        report_data=_HASHES[hashed](claims).digest().ljust(64, b"\0"),
        ak=_spki(key.text("e"), key.text("n", max_length=700)),
        user_data=user_data,
        configuration=fields.object("vm-configuration").rest(),
    )


@lru_cache(maxsize=256)
def _spki(exponent: str, modulus: str) -> str:
    with suppress(ValueError):
        key = rsa.RSAPublicNumbers(
            *(int.from_bytes(decode(each, _WHAT), "big") for each in (exponent, modulus))
        ).public_key()
        return base64.b64encode(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).decode()
    raise _malformed("wrong attestation key", "an RSA key", "other numbers")


def _malformed(what: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"{_WHAT}: {what}", expected=expected, actual=actual)

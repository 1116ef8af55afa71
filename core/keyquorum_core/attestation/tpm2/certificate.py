"""Parses the X.509 certificates of TPM makers (RFC 5280 §4.1), as far as a chain's verification needs them.

``cryptography`` refuses some genuine ones: Nuvoton does not sort the attributes in its names, and several makers write
out default values or pad serial numbers. This parser compares names as bytes, and does not read serial numbers. It
verifies nothing.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime

from keyquorum_core.attestation.formats import der

BASIC_CONSTRAINTS, KEY_USAGE = "2.5.29.19", "2.5.29.15"

_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----([A-Za-z0-9+/=\s]+)-----END CERTIFICATE-----")
_VERSION_3 = bytes.fromhex("a003020102")
_EXTENSIONS, _UTC_TIME, _GENERALIZED_TIME = 0xA3, 0x17, 0x18
_USAGES = ("sign", "commit", "encipher keys", "encipher data", "agree on keys", "sign certificates")


@dataclass(frozen=True, slots=True)
class TpmCertificate:
    """A certificate of version 3. Names and the key are DER, times are unix seconds, and OIDs have dots."""

    issuer: bytes
    subject: bytes
    spki: bytes
    not_before: int
    not_after: int
    extensions: Mapping[str, bytes]
    critical: frozenset[str]
    is_ca: bool
    path_length: int | None
    usages: frozenset[str]
    signed: bytes
    algorithm: str
    parameters: bytes
    """The parameters of the signature algorithm, in DER. Empty if it has none."""
    signature: bytes

    @property
    def fingerprint(self) -> str:
        """SHA-256 of the SubjectPublicKeyInfo, hex."""
        return hashlib.sha256(self.spki).hexdigest()


def read_certificates(data: bytes) -> list[TpmCertificate]:
    """Read PEM, or DER as it is in a TPM's NV memory: there, only 0x00 or only 0xff can follow the certificate.

    Raises :class:`MalformedError`.
    """
    if not data.lstrip().startswith(b"-----BEGIN"):
        element = der.first(data)
        if set(data[len(element.raw) :]) not in (set(), {0x00}, {0xFF}):
            raise der.invalid("only 0x00 or only 0xff after the certificate", "other bytes")
        return [_parse(element)]
    try:
        found = [base64.b64decode(b"".join(each.split()), validate=True) for each in _PEM.findall(data)]
    except binascii.Error:
        found = []
    if len(found) != data.count(b"-----BEGIN"):
        raise der.invalid("certificates in PEM", "other text")
    return [_parse(der.one(each)) for each in found]


def attributes(name: bytes) -> dict[str, str]:
    """The first value of each attribute in a name, by OID. Raises :class:`MalformedError`."""
    found: dict[str, str] = {}
    for part in der.one(name).members():
        for attribute in part.members(der.SET, least=1):
            kind, value = attribute.members(least=2, most=2)
            found.setdefault(kind.oid(), value.text()[:64])
    return found


def _parse(whole: der.Element) -> TpmCertificate:
    signed, outer, signature = whole.members(least=3, most=3)
    version, serial, inner, issuer, validity, subject, spki, *rest = signed.members(least=7, most=8)
    if version.raw != _VERSION_3 or not serial.of(der.INTEGER):
        raise der.invalid("version 3 and a serial number", version.raw[:8].hex())
    if outer != inner or signature.of(der.BITS)[:1] != b"\0":  # the signature does not cover these bytes
        raise der.invalid("a signature of whole bytes, with the algorithm in the signed part", "another signature")
    algorithm, *parameters = inner.members(least=1, most=2)
    not_before, not_after = map(_time, validity.members(least=2, most=2))
    extensions: dict[str, bytes] = {}
    critical = set()
    for extension in der.one(rest[0].of(_EXTENSIONS)).members() if rest else ():
        kind, *flag, value = extension.members(least=2, most=3)
        oid = kind.oid()
        if oid in extensions:
            raise der.invalid("each extension once", f"{oid} twice")
        extensions[oid] = value.of(der.OCTETS)
        if flag and flag[0].boolean():
            critical.add(oid)
    basic = der.one(extensions[BASIC_CONSTRAINTS]).members(most=2) if BASIC_CONSTRAINTS in extensions else []
    usage = der.one(extensions[KEY_USAGE]).of(der.BITS)[1:2] if KEY_USAGE in extensions else b""
    return TpmCertificate(
        issuer=issuer.raw,
        subject=subject.raw,
        spki=spki.raw,
        not_before=not_before,
        not_after=not_after,
        extensions=extensions,
        critical=frozenset(critical),
        is_ca=bool(basic) and basic[0].boolean(),
        path_length=basic[1].natural() if len(basic) == 2 else None,
        usages=frozenset(name for bit, name in enumerate(_USAGES) if usage and usage[0] & 0x80 >> bit),
        signed=signed.raw,
        algorithm=algorithm.oid(),
        parameters=b"".join(each.raw for each in parameters),
        signature=signature.content[1:],
    )


def _time(element: der.Element) -> int:
    if element.tag == _UTC_TIME:
        digits = (b"19" if element.content >= b"50" else b"20") + element.content
    else:
        digits = element.of(_GENERALIZED_TIME)
    if not re.fullmatch(rb"[0-9]{14}Z", digits):
        raise der.invalid("a time in UTC, with seconds", ascii(digits[:20]))
    try:
        return int(datetime.fromisoformat((digits[:8] + b"T" + digits[8:]).decode()).timestamp())
    except ValueError:
        raise der.invalid("a time that exists", digits.decode()) from None

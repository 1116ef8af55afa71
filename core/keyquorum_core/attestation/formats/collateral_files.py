"""Reads the dates of collateral files, without verifying them. Each name starts with its kind: ``amd-crl.Milan``."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final, Protocol

from cryptography import x509
from cryptography.x509 import ocsp

from keyquorum_core.attestation.formats.x509_files import is_pem, load_certificates, load_crl
from keyquorum_core.attestation.formats.x509_guard import x509_guard
from keyquorum_core.encoding.names import check
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason

_WEEK: Final = 7 * 86400
MAX_OCSP_AGE: Final = _WEEK
"""How many seconds after its update an OCSP response is accepted at most."""
_KINDS: Final = {
    "amd-key": "an AMD certificate",
    "amd-chain": "AMD's certificate chain",
    "amd-crl": "AMD's revocation list",
    "intel-tcb": "Intel's TCB information",
    "intel-qe": "Intel's QE identity",
    "intel-crl": "Intel's PCK revocation list",
    "intel-root-crl": "Intel's root revocation list",
    "nvidia-rim": "the certificate of an NVIDIA RIM",
    "nvidia-ocsp": "an OCSP response of NVIDIA",
}
NAME: Final = re.compile(rf"({'|'.join(_KINDS)})(\.[A-Za-z0-9._-]{{1,180}})?", re.ASCII)
INTEL_MEMBERS: Final = {
    "intel-tcb": ("tcb_info", "tcb_info_issuer_chain", "tcb_info_signature"),
    "intel-qe": ("qe_identity", "qe_identity_issuer_chain", "qe_identity_signature"),
    "intel-crl": ("pck_crl", "pck_crl_issuer_chain"),
    "intel-root-crl": ("root_ca_crl",),
}
"""Each of Intel's files is a JSON object with these members of a quote's collateral."""
_PEM_START: Final = b"-----"
_IN_XML: Final = re.compile(rb"X509Certificate>([A-Za-z0-9+/=\s]{64,})</")


@dataclass(frozen=True, slots=True)
class ValidityPeriod:
    """When a file is valid, in unix seconds. ``what`` names it in sentences."""

    kind: str
    what: str
    issued_at: int
    expires_at: int

    def within(self, max_ages: Mapping[str, int]) -> ValidityPeriod:
        """The span as shortened by the reference values' limits, in seconds by kind."""
        end = self.issued_at + max_ages.get(self.kind, self.expires_at)
        return replace(self, expires_at=min(self.expires_at, end))

    def due(self, now: int) -> bool:
        """Whether to warn: in the last week. Some files live only for a day, so never in the first half."""
        return self.expires_at - now <= min(_WEEK, (self.expires_at - self.issued_at) // 2)

    def says(self, now: int) -> str:
        when = datetime.fromtimestamp(min(self.expires_at, 1 << 36), UTC)
        return f"{self.what} {'expires' if now <= self.expires_at else 'EXPIRED'} at {when:%Y-%m-%d %H:%M} UTC"


class CollateralFiles(Protocol):
    """The files of a verified collateral bundle, and their dates, by name."""

    @property
    def files(self) -> Mapping[str, bytes]: ...

    @property
    def spans(self) -> Mapping[str, ValidityPeriod]: ...

    def current(self, now: int) -> dict[str, bytes]:
        """The files that are in date."""
        ...


def kind_of(name: str) -> str:
    return name.partition(".")[0]


@contextmanager
def reading(what: str) -> Iterator[None]:
    """Turns the errors of parsers into :class:`MalformedError`."""
    with x509_guard(
        lambda error: MalformedError(
            Reason.MALFORMED, f"{what} cannot be read", expected="the vendor's format", actual=error
        )
    ):
        yield


def certificates_in(data: bytes) -> list[x509.Certificate]:
    """The certificates in DER, in PEM or in a RIM. Use it inside :func:`reading`."""
    if is_pem(data, _PEM_START):
        return load_certificates(data, _PEM_START)
    return [x509.load_der_x509_certificate(each) for each in [*map(base64.b64decode, _IN_XML.findall(data))] or [data]]


def crl_in(data: bytes) -> x509.CertificateRevocationList:
    """The revocation list in DER or PEM. Use it inside :func:`reading`."""
    return load_crl(data, _PEM_START)


def json_in(data: bytes) -> Fields:
    return Fields(loads(data, "collateral"), "collateral")


def span_of(name: str, data: bytes) -> ValidityPeriod:
    """Raises :class:`MalformedError` for an unknown name or an unreadable file."""
    check(NAME, name, "name of a collateral file")
    kind = kind_of(name)
    with reading(_KINDS[kind]):
        start, end = _dates(kind, data)
        issued = max(0, int(start.timestamp()))
        until = issued + 3600 if end is None else max(0, int(end.timestamp()))
        return ValidityPeriod(kind, _KINDS[kind], issued, until).within({"nvidia-ocsp": MAX_OCSP_AGE})


def _dates(kind: str, data: bytes) -> tuple[datetime, datetime | None]:
    if kind in INTEL_MEMBERS:
        fields = json_in(data)
        signed, *_ = (fields.text(each, max_length=len(data)) for each in INTEL_MEMBERS[kind])
        if not kind.endswith("crl"):
            fields = json_in(signed.encode())
            return datetime.fromisoformat(fields.text("issueDate")), datetime.fromisoformat(fields.text("nextUpdate"))
        data = bytes.fromhex(signed)
    if kind.endswith("crl"):
        crl = crl_in(data)
        return crl.last_update_utc, crl.next_update_utc
    if kind == "nvidia-ocsp":
        response = ocsp.load_der_ocsp_response(data)
        return response.this_update_utc, response.next_update_utc
    chain = certificates_in(data)
    return max(each.not_valid_before_utc for each in chain), min(each.not_valid_after_utc for each in chain)

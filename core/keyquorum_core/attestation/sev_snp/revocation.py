"""Verifies AMD's revocation lists that come with the endorsements (57230, §4.4: ``/vcek/v1/{product}/crl``).

Nothing is fetched. If a list is present, it is always verified. The reference values say whether one is required.
:func:`verify_crls` makes these checks:

1. each list is one CRL in DER or PEM, of version 2, and has no unknown extensions                ``MALFORMED``
2. its issuer is the ARK or the ASK of the chain, and each issuer has at most one list            ``CHAIN``
3. the issuer signed it with RSASSA-PSS and SHA-384                                               ``SIGNATURE``
4. ``now`` is between the list's last update and its next update         ``NOT_YET_VALID``, ``EXPIRED``
5. it does not contain a certificate of the chain                                                 ``REVOKED``
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import SignatureAlgorithmOID

from keyquorum_core.attestation.formats.x509_files import PEM_CRL, is_pem, load_crl
from keyquorum_core.attestation.formats.x509_guard import x509_guard
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.times import between, moment

_PSS = padding.PSS(mgf=padding.MGF1(hashes.SHA384()), salt_length=48)
_MAX_CRL_BYTES = 64 << 10
_MAX_CRLS = 2
_KNOWN = (x509.CRLNumber, x509.AuthorityKeyIdentifier)


@dataclass(frozen=True, slots=True)
class Issued:
    """An authority of the chain, with the name and serial number of each certificate that it issued in the chain."""

    name: str
    subject: bytes
    """DER of the name."""
    key: rsa.RSAPublicKey
    serials: tuple[tuple[str, int], ...]


@dataclass(frozen=True, slots=True)
class SnpRevocation:
    """The facts from verified revocation lists. Times are unix seconds, and zero if there are no lists."""

    issuers: tuple[str, ...] = ()
    issued_at: int = 0
    """When the oldest list was issued."""
    not_after: int = 0
    """The last second in which all lists are valid."""


def looks_like_crl(data: bytes) -> bool:
    """Whether a file seems to be a CRL rather than a certificate. Use it only to sort files: it verifies nothing.

    In DER, the signed part of a CRL starts with its version as an INTEGER. In a certificate, the version has a tag [0].
    """
    if is_pem(data, PEM_CRL):
        return True
    at = 0
    for _ in range(2):  # skip the headers of the outer sequence and of the signed one
        if data[at : at + 1] != b"\x30":
            return False
        size = data[at + 1 : at + 2]
        at += 2 + (size[0] & 0x7F if size and size[0] & 0x80 else 0)
    return data[at : at + 3] == b"\x02\x01\x01"


def verify_crls(crls: Sequence[bytes], authorities: Sequence[Issued], now: int) -> SnpRevocation:
    """Verify revocation lists of the chain's ``authorities`` at ``now`` (unix seconds).

    Raises :class:`MalformedError` and :class:`RefusedError` with the reasons in the module's list.
    """
    if len(crls) > _MAX_CRLS or any(len(each) > _MAX_CRL_BYTES for each in crls):
        raise _malformed(f"at most {_MAX_CRLS} lists of at most {_MAX_CRL_BYTES} bytes", "more")
    seen: list[str] = []
    lists = [_parse(each) for each in crls]
    for crl in lists:
        issuer = next((each for each in authorities if each.subject == crl.issuer), None)
        if issuer is None or issuer.name in seen:
            raise RefusedError(
                Reason.CHAIN,
                "a revocation list does not belong to this chain, or an issuer has two lists",
                expected=f"at most one list by each of {', '.join(each.name for each in authorities)}",
                actual="another issuer" if issuer is None else f"two by the {issuer.name}",
            )
        seen.append(issuer.name)
        _check_signature(crl, issuer)
        _check_time(crl, issuer.name, now)
        for name, serial in issuer.serials:
            if serial in crl.revoked:
                raise RefusedError(
                    Reason.REVOKED,
                    f"the {name} certificate is revoked",
                    expected=f"a serial number that is not in the list of the {issuer.name}",
                    actual=f"{serial:x}, which is in the list",
                )
    return SnpRevocation(
        tuple(sorted(seen)),
        min((each.issued_at for each in lists), default=0),
        min((each.not_after for each in lists), default=0),
    )


@dataclass(frozen=True, slots=True)
class _Crl:
    issuer: bytes
    revoked: frozenset[int]
    issued_at: int
    not_after: int
    pss_sha384: bool
    signed: bytes
    signature: bytes


def _parse(data: bytes) -> _Crl:
    """Check 1."""
    with x509_guard(lambda error: _malformed("a CRL in DER or PEM", error)):
        crl = load_crl(data)
        der = crl.public_bytes(Encoding.DER)
        strange = [
            each.oid.dotted_string for each in crl.extensions if each.critical or not isinstance(each.value, _KNOWN)
        ]
        after = crl.next_update_utc
        if strange or after is None:
            raise _malformed("a next update, and no unknown extensions", ", ".join(strange)[:200] or "no next update")
        if (not is_pem(data, PEM_CRL) and der != data) or not der.endswith(b"\0" + crl.signature):
            raise _malformed("exactly one CRL, with a signature of whole bytes", "another encoding")
        return _Crl(
            issuer=crl.issuer.public_bytes(),
            revoked=frozenset(each.serial_number for each in crl),
            issued_at=int(crl.last_update_utc.timestamp()),
            not_after=int(after.timestamp()),
            pss_sha384=crl.signature_algorithm_oid == SignatureAlgorithmOID.RSASSA_PSS
            and isinstance(crl.signature_hash_algorithm, hashes.SHA384),
            signed=crl.tbs_certlist_bytes,
            signature=crl.signature,
        )


def _check_signature(crl: _Crl, issuer: Issued) -> None:
    """Check 3."""
    try:
        if not crl.pss_sha384:
            raise InvalidSignature
        issuer.key.verify(crl.signature, crl.signed, _PSS, hashes.SHA384())
    except InvalidSignature:
        raise RefusedError(
            Reason.SIGNATURE,
            f"the {issuer.name} did not sign its revocation list",
            expected="RSASSA-PSS with SHA-384",
            actual="another signature",
        ) from None


def _check_time(crl: _Crl, name: str, now: int) -> None:
    """Check 4."""
    if not crl.issued_at <= now <= crl.not_after:
        early = now < crl.issued_at
        raise RefusedError(
            Reason.NOT_YET_VALID if early else Reason.EXPIRED,
            f"the revocation list of the {name} {'is not valid yet' if early else 'is out of date'}",
            expected=f"a time {between(crl.issued_at, crl.not_after)}",
            actual=moment(now),
            next_step="" if early else "fetch the current list from AMD",
        )


def _malformed(expected: str, actual: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, "a revocation list cannot be read", expected=expected, actual=actual)

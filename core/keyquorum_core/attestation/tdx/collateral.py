"""Parses the collateral of a TDX quote (Intel's signed data about platforms), and the PCK chain in the quote.

Collateral is one JSON object, with the member names of Intel's library. ``tcb_info`` and ``qe_identity`` are the exact
strings that were signed. Their signatures and the two CRLs (DER) are lower-case hex. The three issuer chains are PEM,
each with one certificate and the root. ``pck_certificate_chain`` is optional, and repeats the chain in the quote.

The library that verifies quotes does not check the issuer chain of the PCK CRL, or Intel's root certificate. This
module does, so that every byte of the evidence is checked: each chain must be canonical PEM and end in a self-signed
root, which must have signed the certificate before it.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache

import dcap_qvl  # type: ignore[import-untyped, unused-ignore]
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from keyquorum_core.attestation.formats.x509_guard import x509_guard
from keyquorum_core.attestation.tdx.quote import MAX_COLLATERAL_BYTES
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason, RefusedError

_WHAT = "TDX collateral"
_MAX_CHAIN = 16 << 10
_MAX_CRL = 128 << 10
_MAX_SIGNED = 64 << 10
_SIGNATURE_BYTES = 64
_TIME = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}Z", re.ASCII)


@dataclass(frozen=True, slots=True)
class ChainRoot:
    """The root of a certificate chain. The library that verifies quotes checks the lower certificates."""

    root: str
    """SHA-256 of the root's SubjectPublicKeyInfo, hex."""
    root_der: bytes
    root_key_id: bytes
    """SHA-384 of the root's public key as an uncompressed point, by which the verifying library identifies it."""


@dataclass(frozen=True, slots=True)
class Collateral:
    """Parsed collateral. Only the top of each issuer chain is verified."""

    native: object
    """``dcap_qvl.QuoteCollateralV3``."""
    roots: frozenset[str]
    """The roots of the three issuer chains, as :attr:`ChainRoot.root`."""
    issued_at: int
    """Unix seconds: when the oldest of TCB info, QE identity and PCK CRL was issued. The root's CRL does not count: it
    is issued only once a year, and its own next update is enforced."""
    pck_chain: bytes
    """The PCK chain, if the collateral repeats it. Otherwise empty."""
    documents: tuple[tuple[str, bytes, str], ...]
    """TCB info and QE identity, each with its signature and its issuer chain."""

    def is_signed(self) -> bool:
        """Whether the first certificate of each issuer chain has signed its document."""
        try:
            with x509_guard(lambda error: _malformed("an issuer chain", "X.509 certificates in PEM", error)):
                for text, signature, chain in self.documents:
                    key = x509.load_pem_x509_certificate(chain.encode()).public_key()
                    if not isinstance(key, ec.EllipticCurvePublicKey):
                        return False
                    encoded = encode_dss_signature(int.from_bytes(signature[:32]), int.from_bytes(signature[32:]))
                    key.verify(encoded, text.encode(), ec.ECDSA(hashes.SHA256()))
        except InvalidSignature:
            return False
        return True


# A fleet has few distinct PCK chains and collaterals, and parsing one takes as long as verifying a quote.
@lru_cache(maxsize=128)
def parse_pck_chain(pem: bytes) -> ChainRoot:
    """Parse the chain in a quote: PCK certificate, PCK CA and root.

    Raises :class:`MalformedError` ``MALFORMED`` and :class:`RefusedError` ``CHAIN``.
    """
    return _chain(_with_one_line_end(pem), "PCK chain", 3)


@lru_cache(maxsize=32)
def parse_collateral(data: bytes) -> Collateral:
    """Parse collateral of at most 256 KiB. Raises :class:`MalformedError` and :class:`RefusedError` ``CHAIN``."""
    fields = Fields(loads(data, _WHAT, max_bytes=MAX_COLLATERAL_BYTES, max_depth=2), _WHAT)
    chains = {
        name: _with_one_line_end(fields.text(name, max_length=_MAX_CHAIN).encode()).decode()
        for name in ("pck_crl_issuer_chain", "tcb_info_issuer_chain", "qe_identity_issuer_chain")
    }
    root_ca_crl = _hex(fields, "root_ca_crl", _MAX_CRL)
    pck_crl = _hex(fields, "pck_crl", _MAX_CRL)
    tcb_info = fields.text("tcb_info", max_length=_MAX_SIGNED)
    tcb_info_signature = fields.hex("tcb_info_signature", _SIGNATURE_BYTES)
    qe_identity = fields.text("qe_identity", max_length=_MAX_SIGNED)
    qe_identity_signature = fields.hex("qe_identity_signature", _SIGNATURE_BYTES)
    # dcap-qvl's fetcher adds this member, including the final NUL. It must equal the chain in the quote.
    pck_chain = fields.raw("pck_certificate_chain") if "pck_certificate_chain" in fields else ""
    if not isinstance(pck_chain, str) or len(pck_chain) > _MAX_CHAIN:
        raise _malformed("pck_certificate_chain", f"a string of at most {_MAX_CHAIN} characters", "another value")
    fields.done()
    _crl_issued_at(root_ca_crl, "root_ca_crl")
    listed_at = _crl_issued_at(pck_crl, "pck_crl")
    issued_at = min(_issued_at(tcb_info, "tcb_info"), _issued_at(qe_identity, "qe_identity"), listed_at)
    roots = frozenset(_chain(pem.encode(), name, 2).root for name, pem in chains.items())
    native = dcap_qvl.QuoteCollateralV3(
        root_ca_crl=root_ca_crl,
        pck_crl=pck_crl,
        tcb_info=tcb_info,
        tcb_info_signature=tcb_info_signature,
        qe_identity=qe_identity,
        qe_identity_signature=qe_identity_signature,
        **chains,
    )
    documents = (
        (tcb_info, tcb_info_signature, chains["tcb_info_issuer_chain"]),
        (qe_identity, qe_identity_signature, chains["qe_identity_issuer_chain"]),
    )
    return Collateral(native, roots, issued_at, pck_chain.encode().removesuffix(b"\0"), documents)


def _with_one_line_end(pem: bytes) -> bytes:
    """Some tools end a chain with a blank line, and some without a line end."""
    return pem.rstrip(b"\n") + b"\n"


def _chain(pem: bytes, what: str, size: int) -> ChainRoot:
    try:
        with x509_guard(lambda error: _malformed(what, "X.509 certificates in PEM, each issued by the next", error)):
            certificates = x509.load_pem_x509_certificates(pem)
            canonical = b"".join(each.public_bytes(Encoding.PEM) for each in certificates) == pem and all(
                _whole(each.public_bytes(Encoding.DER), each.signature) for each in certificates
            )
            if len(certificates) != size or not canonical:
                raise _malformed(
                    what,
                    f"canonical PEM of {size} certificates",
                    f"{len(certificates)} certificates, {'canonical' if canonical else 'not canonical'}",
                )
            root = certificates[-1]
            key = root.public_key()
            _check_issued(root, root)
            _check_issued(certificates[-2], root)
    except InvalidSignature:
        raise RefusedError(
            Reason.CHAIN,
            f"{_WHAT}: the root did not sign the certificates of {what}",
            expected="signatures by the root",
            actual="other signatures",
        ) from None
    spki = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    try:
        point = key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
    except ValueError:
        raise _malformed(what, "a root key on P-256", "another key") from None
    return ChainRoot(
        root=hashlib.sha256(spki).hexdigest(),
        root_der=root.public_bytes(Encoding.DER),
        root_key_id=hashlib.sha384(point).digest(),
    )


@lru_cache(maxsize=64)
def _check_issued(certificate: x509.Certificate, issuer: x509.Certificate) -> None:
    """Raises if ``issuer`` did not issue the certificate. Cached, because every chain and collateral contains the same
    few authorities. Certificates compare by their bytes."""
    certificate.verify_directly_issued_by(issuer)


def _hex(fields: Fields, name: str, max_bytes: int) -> bytes:
    text = fields.text(name, max_length=2 * max_bytes)
    if len(text) % 2 or any(c not in "0123456789abcdef" for c in text):
        raise _malformed(name, "lower-case hex", "another encoding")
    return bytes.fromhex(text)


def _issued_at(signed: str, name: str) -> int:
    what = f"{_WHAT}: {name}"
    document = loads(signed.encode(), what, max_bytes=_MAX_SIGNED, max_depth=12)
    issued = document.get("issueDate") if isinstance(document, dict) else None
    if not isinstance(issued, str) or not _TIME.fullmatch(issued):
        raise _malformed(name, "an issueDate in the form YYYY-MM-DDThh:mm:ssZ", "another form")
    try:
        return int(datetime.fromisoformat(issued).astimezone(UTC).timestamp())
    except (ValueError, OverflowError):
        raise _malformed(name, "an issueDate that exists", issued) from None


def _crl_issued_at(der: bytes, name: str) -> int:
    with x509_guard(lambda error: _malformed(name, "a CRL in DER", error)):
        crl = x509.load_der_x509_crl(der)
        if not _whole(der, crl.signature):
            raise _malformed(name, "a signature of whole bytes", "unused bits")
        return int(crl.last_update_utc.timestamp())


def _whole(der: bytes, signature: bytes) -> bool:
    """Whether the BIT STRING at the end of a certificate or CRL has no unused bits.

    The number of unused bits is not signed. If the last bits are zero, parsers accept several numbers.
    """
    return der.endswith(b"\0" + signature)


def _malformed(what: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"{_WHAT}: {what} is invalid", expected=expected, actual=actual)

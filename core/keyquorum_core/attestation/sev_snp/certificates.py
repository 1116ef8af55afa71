"""Verifies AMD's certificate chain for a key that signs SEV-SNP reports: VCEK or VLEK, ASK (or ASVK), ARK (57230, §2
and §3).

:func:`verify_endorsements` makes these checks. None of them can be turned off:

1. there are three certificates, one for each role                                  ``MALFORMED``, ``CHAIN``
2. the ARK's key is pinned, by SHA-256 of its SubjectPublicKeyInfo                  ``ROOT_NOT_PINNED``
3. ARK and ASK have RSA-4096 keys, are CAs and may sign certificates                ``CHAIN``
4. each certificate names the one above it as its issuer, and the common names are AMD's
                                                                                    ``CHAIN``
5. the key above signed each certificate with RSASSA-PSS and SHA-384, and the ARK signed itself; the signature algorithm
   is the same inside and outside the signed part                                   ``CHAIN``
6. the signing key is on P-384, and its certificate has exactly AMD's extensions    ``CHAIN``
7. the product name, the names in the chain and the pinned root belong to one product
                                                                                    ``CHAIN``

The result does not depend on the time, so that verified chains can be cached. The caller must call
:meth:`ChipEndorsement.check_validity` for each use.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import NameOID, SignatureAlgorithmOID

from keyquorum_core.attestation.formats.x509_files import as_der
from keyquorum_core.attestation.formats.x509_guard import x509_guard
from keyquorum_core.attestation.roots import AMD_ROOTS
from keyquorum_core.attestation.sev_snp.products import Product
from keyquorum_core.attestation.sev_snp.revocation import Issued
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.times import moment

AMD_ARC = "1.3.6.1.4.1.3704.1"
DEVELOPMENT_PREFIX = "keyquorum DEVELOPMENT "
"""The start of every common name under a development root. Names under AMD's roots do not start with it, so the two
cannot be confused."""

CHAIN_PADDING = padding.PSS(mgf=padding.MGF1(hashes.SHA384()), salt_length=48)
_MAX_ENDORSEMENTS_BYTES = 64 << 10


class SigningKey(StrEnum):
    """The kind of key that signs reports: the chip's own key (VCEK), or a key that AMD gives a provider (VLEK)."""

    VCEK = "VCEK"
    VLEK = "VLEK"


@dataclass(frozen=True, slots=True)
class Validity:
    """The time in which a certificate is valid, in unix seconds. Both ends are included."""

    certificate: str
    not_before: int
    not_after: int


@dataclass(frozen=True, slots=True)
class ChipEndorsement:
    """The facts from a verified chain about the key that signs reports."""

    signing_key: SigningKey
    public_key: ec.EllipticCurvePublicKey
    product: Product
    tcb: bytes
    """The ``TCB_VERSION`` (8 bytes) for which the key was derived."""
    hardware_id: bytes
    """The chip's hwID: 64 bytes, or 8 on Turin. Empty for a VLEK, which does not identify a chip."""
    csp_id: str
    """The provider to which AMD gave a VLEK. Empty for a VCEK."""
    root: str
    """SHA-256 of the root's SubjectPublicKeyInfo, hex."""
    development: bool
    """The root is not one of AMD's."""
    validity: tuple[Validity, ...]
    authorities: tuple[Issued, ...]
    """ARK and ASK, which are needed to verify revocation lists."""

    def check_validity(self, now: int) -> None:
        """Raises :class:`RefusedError` ``NOT_YET_VALID`` or ``EXPIRED``, which names the certificate."""
        for window in self.validity:
            if now < window.not_before:
                raise RefusedError(
                    Reason.NOT_YET_VALID,
                    f"the {window.certificate} certificate is not valid yet",
                    expected=f"at or after {moment(window.not_before)}",
                    actual=moment(now),
                )
            if now > window.not_after:
                raise RefusedError(
                    Reason.EXPIRED,
                    f"the {window.certificate} certificate has expired",
                    expected=f"at or before {moment(window.not_after)}",
                    actual=moment(now),
                    next_step="fetch new certificates from the vendor",
                )


def verify_endorsements(endorsements: Sequence[bytes], pinned_roots: Collection[str]) -> ChipEndorsement:
    """Verify that a chain of three certificates leads to a pinned root.

    The certificates can be in any order, in DER or PEM. One PEM file can contain several. ``pinned_roots`` are SHA-256
    digests of SubjectPublicKeyInfo in lower-case hex. Only successful results are cached, under the exact bytes of the
    endorsements and the set of pinned roots.

    Raises :class:`MalformedError` ``MALFORMED`` and :class:`RefusedError` ``ROOT_NOT_PINNED``, ``CHAIN``.
    """
    if sum(len(each) for each in endorsements) > _MAX_ENDORSEMENTS_BYTES:
        raise MalformedError(
            Reason.MALFORMED, "the endorsements are too large", expected=f"at most {_MAX_ENDORSEMENTS_BYTES} bytes"
        )
    return _verify(tuple(endorsements), frozenset(pinned_roots))


@dataclass(frozen=True, slots=True)
class _Certificate:
    common_name: str
    serial_number: int
    subject: bytes
    issuer: bytes
    key: CertificatePublicKeyTypes
    signed: bytes
    signature: bytes
    pss_sha384: bool
    not_before: int
    not_after: int
    is_ca: bool
    may_sign: bool
    extensions: Mapping[str, bytes]
    """The values of extensions that the parser does not know, by dotted OID."""
    other_extensions: tuple[str, ...]
    unknown_critical: bool


# Parsing and RSA take about a millisecond, and a fleet has few distinct chains. Only chains to pinned roots are cached.
@lru_cache(maxsize=128)
def _verify(endorsements: tuple[bytes, ...], pinned_roots: frozenset[str]) -> ChipEndorsement:
    vek, ask, ark = _roles(_parse(endorsements))
    root = _fingerprint(ark)
    if root not in pinned_roots:
        raise RefusedError(
            Reason.ROOT_NOT_PINNED,
            "the endorsements chain to a root that is not pinned",
            expected=", ".join(sorted(pinned_roots)) or "no root is pinned",
            actual=f"{ark.common_name} with key {root}",
        )
    development = root not in AMD_ROOTS
    prefix = DEVELOPMENT_PREFIX if development else ""
    _check_authority(ark, "ARK")
    _check_authority(ask, "ASK")
    signing_key = next((each for each in SigningKey if vek.common_name == f"{prefix}SEV-{each}"), None)
    if signing_key is None:
        raise _broken("signing key", f"{prefix}SEV-VCEK or {prefix}SEV-VLEK", vek.common_name)
    line = ark.common_name.removeprefix(f"{prefix}ARK-")
    intermediate = f"{prefix}SEV-VLEK-{line}" if signing_key is SigningKey.VLEK else f"{prefix}SEV-{line}"
    for name, expected, certificate in (("ARK", f"{prefix}ARK-{line}", ark), ("ASK", intermediate, ask)):
        if certificate.common_name != expected:
            raise _broken(name, expected, certificate.common_name)
    for name, certificate, issuer in (("ARK", ark, ark), ("ASK", ask, ark), (signing_key, vek, ask)):
        if certificate.issuer != issuer.subject:
            raise _broken(name, f"issued by {issuer.common_name}", "another issuer name")
        _check_signature(name, certificate, issuer)
    product, tcb = _product_and_tcb(vek, signing_key)
    if product.value != line or AMD_ROOTS.get(root, line) != line:
        raise _broken("product", f"{line}, as the chain says", f"{product} in the {signing_key} certificate")
    if not isinstance(vek.key, ec.EllipticCurvePublicKey) or vek.key.curve.name != "secp384r1":
        raise _broken(signing_key, "a key on P-384", "another key")
    return ChipEndorsement(
        signing_key=signing_key,
        public_key=vek.key,
        product=product,
        tcb=tcb,
        hardware_id=vek.extensions.get(f"{AMD_ARC}.4", b""),
        csp_id=_ia5(vek.extensions[f"{AMD_ARC}.5"]) if signing_key is SigningKey.VLEK else "",
        root=root,
        development=development,
        validity=tuple(
            Validity(name, each.not_before, each.not_after)
            for name, each in ((str(signing_key), vek), ("ASK", ask), ("ARK", ark))
        ),
        authorities=tuple(
            Issued(name, each.subject, each.key, serials)
            for name, each, serials in (
                ("ARK", ark, (("ARK", ark.serial_number), ("ASK", ask.serial_number))),
                ("ASK", ask, ((str(signing_key), vek.serial_number),)),
            )
            if isinstance(each.key, rsa.RSAPublicKey)
        ),
    )


def _broken(what: str, expected: str, actual: str) -> RefusedError:
    return RefusedError(
        Reason.CHAIN, f"the endorsements are not a valid chain: {what}", expected=expected, actual=actual[:200]
    )


def _parse(endorsements: tuple[bytes, ...]) -> list[_Certificate]:
    """Read from each certificate everything that the checks need.

    AMD issues VCEKs and VLEKs with serial number 0. RFC 5280 §4.1.2.2 forbids this, and the parser warns about it, but
    the guard ignores warnings. Serial numbers are only used for revocation lists, and a signing key is identified by
    its key and hwID.
    """
    with x509_guard(_unreadable):
        ders = as_der(endorsements)
        if len(ders) != 3:
            raise _broken("certificates", "VCEK or VLEK, ASK and ARK", f"{len(ders)} certificates")
        return [_facts(each) for each in ders]


def _unreadable(error: str) -> MalformedError:
    return MalformedError(
        Reason.MALFORMED, "an endorsement is not an X.509 certificate", expected="DER or PEM", actual=error
    )


# Every chip of a product line has the same intermediate and root. The cached facts are not verified yet.
@lru_cache(maxsize=256)
def _facts(der: bytes) -> _Certificate:
    certificate = x509.load_der_x509_certificate(der)
    key = certificate.public_key()
    unknown: dict[str, bytes] = {}
    others: list[str] = []
    unknown_critical = is_ca = may_sign = False
    for extension in certificate.extensions:
        value = extension.value
        if isinstance(value, x509.UnrecognizedExtension):
            unknown[extension.oid.dotted_string] = value.value
            unknown_critical |= extension.critical
            continue
        others.append(extension.oid.dotted_string)
        if isinstance(value, x509.BasicConstraints):
            is_ca = value.ca
        elif isinstance(value, x509.KeyUsage):
            may_sign = value.key_cert_sign
        else:
            unknown_critical |= extension.critical
    subject = certificate.subject
    common_names = subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    hash_algorithm = certificate.signature_hash_algorithm
    return _Certificate(
        common_name=str(common_names[0].value) if len(common_names) == 1 else "",
        serial_number=certificate.serial_number,
        subject=subject.public_bytes(),
        issuer=certificate.issuer.public_bytes(),
        key=key,
        signed=certificate.tbs_certificate_bytes,
        signature=certificate.signature,
        pss_sha384=certificate.signature_algorithm_oid == SignatureAlgorithmOID.RSASSA_PSS
        and isinstance(hash_algorithm, hashes.SHA384)
        and _algorithm_is_signed(der, certificate.tbs_certificate_bytes, certificate.signature),
        not_before=int(certificate.not_valid_before_utc.timestamp()),
        not_after=int(certificate.not_valid_after_utc.timestamp()),
        is_ca=is_ca,
        may_sign=may_sign,
        extensions=unknown,
        other_extensions=tuple(others),
        unknown_critical=unknown_critical,
    )


def _fingerprint(certificate: _Certificate) -> str:
    """SHA-256 of the SubjectPublicKeyInfo in hex, by which roots are pinned."""
    spki = certificate.key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(spki).hexdigest()


def _algorithm_is_signed(der: bytes, signed: bytes, signature: bytes) -> bool:
    """Whether a certificate's outer signature algorithm, its only unsigned part, equals the signed one.

    RFC 5280 §4.1.1.2 requires this, but the parser does not check it. Without this check, anyone could change these
    bytes. ``signed`` starts with a header of 4 bytes, then 5 bytes for version 3, and then the serial number.
    """
    _, _, after = der.partition(signed)
    tail = b"\x03\x82" + (len(signature) + 1).to_bytes(2, "big") + b"\0" + signature
    outer = after.removesuffix(tail)
    if len(signed) < 11 or signed[4:9] != b"\xa0\x03\x02\x01\x02" or outer == after:
        return False
    start = 4 + 5 + 2 + signed[10]
    return signed[start : start + len(outer)] == outer


def _roles(certificates: list[_Certificate]) -> tuple[_Certificate, _Certificate, _Certificate]:
    """Sort the certificates into signing key, intermediate and root. The claims used for this are checked later."""
    roots = [each for each in certificates if each.subject == each.issuer]
    authorities = [each for each in certificates if each.subject != each.issuer and each.is_ca]
    leaves = [each for each in certificates if each.subject != each.issuer and not each.is_ca]
    if not len(roots) == len(authorities) == len(leaves) == 1:
        raise _broken(
            "certificates",
            "one VCEK or VLEK, one ASK, one ARK",
            f"{len(leaves)} leaf, {len(authorities)} intermediate, {len(roots)} root",
        )
    return leaves[0], authorities[0], roots[0]


def _check_authority(certificate: _Certificate, name: str) -> None:
    key = certificate.key
    if not isinstance(key, rsa.RSAPublicKey) or key.key_size != 4096:
        raise _broken(name, "an RSA key of 4096 bits", "another key")
    if not certificate.is_ca or not certificate.may_sign or certificate.unknown_critical:
        raise _broken(
            name,
            "a CA that may sign certificates, with no unknown critical extension",
            f"CA {certificate.is_ca}, may sign {certificate.may_sign}",
        )


def _check_signature(name: str, certificate: _Certificate, issuer: _Certificate) -> None:
    if not certificate.pss_sha384 or not isinstance(issuer.key, rsa.RSAPublicKey):
        raise _broken(name, "RSASSA-PSS with SHA-384", "another signature algorithm")
    try:
        issuer.key.verify(certificate.signature, certificate.signed, CHAIN_PADDING, hashes.SHA384())
    except InvalidSignature:
        raise _broken(name, f"signed by the key of {issuer.common_name}", "a signature that does not verify") from None


def _product_and_tcb(vek: _Certificate, signing_key: SigningKey) -> tuple[Product, bytes]:
    """Read AMD's extensions. The certificate must have exactly the extensions for its product and kind of key."""
    product = Product.from_certificate(_ia5(vek.extensions.get(f"{AMD_ARC}.2", b"")))
    if product is None:
        raise _broken(signing_key, "the product name Milan, Genoa or Turin", "another or none")
    identity = f"{AMD_ARC}.4" if signing_key is SigningKey.VCEK else f"{AMD_ARC}.5"
    levels = {f"{AMD_ARC}.3.{arc}": index for arc, index in product.patch_level_arcs.items()}
    expected = {f"{AMD_ARC}.1", f"{AMD_ARC}.2", identity, *levels}
    present = {*vek.extensions, *vek.other_extensions}
    if present != expected:
        raise _broken(
            f"extensions of the {signing_key}",
            "exactly AMD's",
            f"missing {sorted(expected - present)}, unexpected {sorted(present - expected)}",
        )
    if _small_integer(vek.extensions[f"{AMD_ARC}.1"]) != product.structure_version:
        raise _broken(signing_key, f"structure version {product.structure_version}", "another version")
    if signing_key is SigningKey.VCEK and len(vek.extensions[identity]) != product.hardware_id_bytes:
        raise _broken(
            "hwID", f"{product.hardware_id_bytes} bytes on {product}", f"{len(vek.extensions[identity])} bytes"
        )
    if signing_key is SigningKey.VLEK and not _ia5(vek.extensions[identity]):
        raise _broken("cspID", "the provider's name", "none")
    tcb = bytearray(8)
    for oid, index in levels.items():
        tcb[index] = _small_integer(vek.extensions[oid])
    return product, bytes(tcb)


def _ia5(value: bytes) -> str:
    """The text of a DER IA5String of at most 127 characters. Empty if the value is anything else."""
    if len(value) < 2 or value[0] != 0x16 or value[1] != len(value) - 2 or value[1] > 127 or not value[2:].isascii():
        return ""
    return value[2:].decode("ascii")


def _small_integer(value: bytes) -> int:
    """The value of a DER INTEGER in 0 … 255, which must be in its shortest form."""
    if len(value) == 3 and value[:2] == b"\x02\x01" and value[2] < 0x80:
        return value[2]
    if len(value) == 4 and value[:3] == b"\x02\x02\x00" and value[3] >= 0x80:
        return value[3]
    raise _broken("extension", "an integer in 0 … 255", value[:8].hex())

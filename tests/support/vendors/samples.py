"""Revocation lists of AMD, and event logs of TDX."""

from __future__ import annotations

from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from tests.support.machines.soft_tpm import event_log
from tests.support.vendor import CREATED_AT, development_chip, development_vendor

NOW = CREATED_AT + 86400


def crl(
    issuer: str = "ARK-Milan",
    key: rsa.RSAPrivateKey | None = None,
    serials: tuple[int, ...] = (),
    *,
    issued: int = NOW - 3600,
    until: int = NOW + 3600,
    pss: bool = True,
    extensions: tuple[tuple[x509.ExtensionType, bool], ...] = (),
) -> bytes:
    def moment(seconds: int) -> datetime:
        return datetime.fromtimestamp(seconds, UTC)

    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"keyquorum DEVELOPMENT {issuer}")])
    builder = x509.CertificateRevocationListBuilder().issuer_name(name).last_update(moment(issued))
    builder = builder.next_update(moment(until))
    for serial in serials:
        entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(moment(issued)).build()
        builder = builder.add_revoked_certificate(entry)
    for extension, critical in extensions:
        builder = builder.add_extension(extension, critical)
    padded = padding.PSS(mgf=padding.MGF1(hashes.SHA384()), salt_length=48) if pss else None
    signer = key or development_vendor().ark_key
    return builder.sign(signer, hashes.SHA384(), rsa_padding=padded).public_bytes(Encoding.DER)


def serial_of(position: int) -> int:
    return x509.load_der_x509_certificate(development_chip().endorsements[position]).serial_number


FIRMWARE = event_log([(1, 4, None, bytes(4))], ["sha384"])
TAGGED = b"LEAA\x05\0\0\0a b c"


def binary(index, measured=None):
    return event_log([(index, 6, measured, TAGGED)], ["sha384"]).removeprefix(event_log([], ["sha384"]))

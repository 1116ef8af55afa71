"""Selects the endorsements for one SEV-SNP report from several sources, such as the operator's files and the host.

A verifier takes exactly one chain, and one revocation list for each issuer. Selecting trusts nothing: the result is
verified afterwards.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding

from keyquorum_core.attestation.formats.x509_files import load_certificates, load_crl
from keyquorum_core.attestation.formats.x509_guard import x509_guard
from keyquorum_core.attestation.sev_snp.report import SnpReport, parse_report
from keyquorum_core.attestation.sev_snp.revocation import looks_like_crl
from keyquorum_core.errors import MalformedError, Reason

_NOT_SIGNED = (InvalidSignature, UnsupportedAlgorithm, ValueError, TypeError)


def select_endorsements(report: bytes, files: Sequence[bytes], now: int) -> tuple[bytes, ...]:
    """The chain of the key that signed ``report``, from that key to the root in DER, and then the revocation lists.

    Certificates that are valid at ``now`` are preferred, and then earlier files. Of an issuer's lists, one that revokes
    the chain is preferred, and then the newest. So an added file cannot hide a revocation. If there is no chain, all
    files are returned, and the verifier says what is wrong with them. It also gets each list that is not genuine.
    """
    distinct = tuple(dict.fromkeys(files))
    with suppress(MalformedError), x509_guard(_unreadable):
        certificates = [each for file in distinct if not looks_like_crl(file) for each in _certificates(file)]
        certificates.sort(
            key=lambda each: not each.not_valid_before_utc.timestamp() <= now <= each.not_valid_after_utc.timestamp()
        )
        parsed = parse_report(report)
        for key in (each for each in certificates if _signed(each, parsed)):
            for ask in (each for each in certificates if _issued(each, key)):
                for ark in (each for each in certificates if _issued(each, ask)):
                    lists = [each for each in distinct if looks_like_crl(each)]
                    lists = _one_by(ask, [key], _one_by(ark, [ark, ask], lists))
                    return (*(each.public_bytes(Encoding.DER) for each in (key, ask, ark)), *lists)
    return distinct


def _certificates(file: bytes) -> list[x509.Certificate]:
    """The certificates in a file. A file that cannot be read contains none."""
    with suppress(MalformedError), x509_guard(_unreadable):
        return load_certificates(file)
    return []


def _signed(certificate: x509.Certificate, report: SnpReport) -> bool:
    with suppress(*_NOT_SIGNED):
        key = certificate.public_key()
        if isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(encode_dss_signature(*report.signature), report.signed, ec.ECDSA(hashes.SHA384()))
            return True
    return False


def _issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    with suppress(*_NOT_SIGNED):
        certificate.verify_directly_issued_by(issuer)
        return True
    return False


def _one_by(issuer: x509.Certificate, issued: Sequence[x509.Certificate], files: list[bytes]) -> list[bytes]:
    """``files`` with only the preferred one of the lists that ``issuer`` signed."""
    key, serials = issuer.public_key(), {each.serial_number for each in issued}
    ranks = {}
    for file in files:
        crl = load_crl(file)
        if crl.issuer == issuer.subject and isinstance(key, rsa.RSAPublicKey) and crl.is_signature_valid(key):
            ranks[file] = (any(each.serial_number in serials for each in crl), crl.last_update_utc)
    best = max(ranks, key=ranks.__getitem__, default=None)
    return [file for file in files if file == best or file not in ranks]


def _unreadable(error: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, "an endorsement cannot be read", actual=error)

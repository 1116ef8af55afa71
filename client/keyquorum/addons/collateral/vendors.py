"""Fetches one file from its vendor, and verifies it against the vendor's root, so that no bad answer replaces a file.

The services are AMD's KDS (publication 57230), Intel's PCS (API version 4), and NVIDIA's RIM and OCSP services. A file
that revokes a machine is a valid answer. All methods raise :class:`KeyquorumError`; call them inside ``reading``.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Final
from urllib.parse import unquote_to_bytes

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509 import ocsp

from keyquorum.addons.collateral.folder import STANDARD
from keyquorum.addons.collateral.web import Web
from keyquorum_core.attestation import roots
from keyquorum_core.attestation.formats.collateral_files import INTEL_MEMBERS, certificates_in, crl_in, json_in, span_of
from keyquorum_core.attestation.nvidia.certificates import NvidiaCertificate, verify_device
from keyquorum_core.attestation.nvidia.endorsing import ocsp_names
from keyquorum_core.attestation.nvidia.ocsp import verify_revocation
from keyquorum_core.attestation.nvidia.rim import Rim, verify_rim
from keyquorum_core.attestation.sev_snp.certificates import verify_endorsements
from keyquorum_core.attestation.sev_snp.products import Product
from keyquorum_core.encoding import jcs
from keyquorum_core.errors import Reason, RefusedError, UnavailableError

_LEVELS: Final = {"fmc": "fmcSPL", "bootloader": "blSPL", "tee": "teeSPL", "snp": "snpSPL", "microcode": "ucodeSPL"}
# For each kind: the path, and the header with the issuer's chain.
_PCS: Final = {
    "intel-tcb": ("/tdx/certification/v4/tcb?fmspc={}&{choice}", "TCB-Info-Issuer-Chain"),
    "intel-qe": ("/tdx/certification/v4/qe/identity?{choice}", "SGX-Enclave-Identity-Issuer-Chain"),
    "intel-crl": ("/sgx/certification/v4/pckcrl?ca={}&encoding=der", "SGX-PCK-CRL-Issuer-Chain"),
}


@contextmanager
def _signed() -> Iterator[None]:
    try:
        yield
    except InvalidSignature:
        raise RefusedError(Reason.SIGNATURE, "the vendor did not sign this answer") from None


def _require_asked(same: bool) -> None:
    if not same:
        raise RefusedError(Reason.PROVENANCE, "the answer is not the requested file")


def _crl(data: bytes, issuer: x509.Certificate) -> bytes:
    crl, key = (
        crl_in(bytes.fromhex(data.decode()) if data.strip().isalnum() else data),
        issuer.public_key(),
    )  # a PCCS gives hex
    with _signed():
        if not (isinstance(key, rsa.RSAPublicKey | ec.EllipticCurvePublicKey) and crl.is_signature_valid(key)):
            raise InvalidSignature
    return crl.public_bytes(Encoding.DER)


def _signed_json(body: bytes, signer: x509.Certificate) -> tuple[str, str]:
    """The signed object exactly as Intel wrote it, and its signature."""
    rest = re.split(r'"(?:tcbInfo|enclaveIdentity)"\s*:\s*', body.decode(), maxsplit=1)[-1]
    signature, key = bytes.fromhex(json_in(body).text("signature")), signer.public_key()
    text = rest[: json.JSONDecoder().raw_decode(rest)[1]]
    with _signed():
        if not isinstance(key, ec.EllipticCurvePublicKey) or len(signature) != 64:
            raise InvalidSignature
        encoded = encode_dss_signature(int.from_bytes(signature[:32]), int.from_bytes(signature[32:]))
        key.verify(encoded, text.encode(), ec.ECDSA(hashes.SHA256()))
    return text, signature.hex()


class Vendors:
    """The three vendors. The ``development`` roots are trusted in addition to theirs.

    ``intel_tcb`` chooses Intel's TCB data: ``early``, ``standard``, or a TCB evaluation data number.
    """

    def __init__(self, web: Web, development: frozenset[str], intel_tcb: str | int = STANDARD) -> None:
        self._web, self._development, self._intel_tcb = web, development, intel_tcb

    def _chain(self, data: bytes, pinned: Collection[str]) -> bytes:
        """An issuer and its root, as canonical PEM."""
        issuer, root = certificates_in(data)
        found = hashlib.sha256(
            root.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        ).hexdigest()
        if found not in self._development.union(pinned):
            raise RefusedError(
                Reason.ROOT_NOT_PINNED, "the answer has another root", expected="the vendor's", actual=found
            )
        with _signed():
            root.verify_directly_issued_by(root)
            issuer.verify_directly_issued_by(root)
        return issuer.public_bytes(Encoding.PEM) + root.public_bytes(Encoding.PEM)

    def amd_chain(self, name: str) -> bytes:
        _, product, key = name.split(".")
        chain = self._chain(self._web.ask("amd", f"/{key}/v1/{product}/cert_chain")[0], roots.AMD_ROOTS)
        _require_asked(
            f"SEV-{'VLEK-' * (key == 'vlek')}{product}" in certificates_in(chain)[0].subject.rfc4514_string()
        )
        return chain

    def amd_crl(self, chain: bytes, name: str) -> bytes:
        _, product, key = name.split(".")
        return _crl(self._web.ask("amd", f"/{key}/v1/{product}/crl")[0], certificates_in(chain)[-1])

    def amd_key(self, chain: bytes, name: str) -> bytes:
        _, product, chip, tcb = name.split(".")
        levels = Product(product).components(bytes.fromhex(tcb))
        query = "&".join(f"{_LEVELS[part]}={level:02}" for part, level in levels.items())
        certificate, _ = self._web.ask("amd", f"/vcek/v1/{product}/{chip}?{query}")
        found = verify_endorsements([certificate, chain], self._development.union(roots.AMD_ROOTS))
        _require_asked((found.hardware_id.hex(), found.tcb.hex()) == (chip, tcb))
        return certificate

    def intel(self, name: str) -> bytes:
        kind, _, argument = name.partition(".")
        path, header = _PCS[kind]
        parameter = "tcbEvaluationDataNumber" if isinstance(self._intel_tcb, int) else "update"
        body, headers = self._web.ask("intel", path.format(argument, choice=f"{parameter}={self._intel_tcb}"))
        chain = self._chain(unquote_to_bytes(str(headers.get(header, ""))), roots.INTEL_ROOTS)
        issuer = certificates_in(chain)[0]
        if kind == "intel-crl":
            _require_asked(("Processor" in issuer.subject.rfc4514_string()) == (argument == "processor"))
            values = [_crl(body, issuer).hex(), chain.decode()]
        else:
            text, signature = _signed_json(body, issuer)
            fields = json_in(text.encode())
            _require_asked(fields.text("id") == ("TDX" if argument else "TD_QE"))
            _require_asked(not argument or fields.text("fmspc").lower() == argument)
            if isinstance(self._intel_tcb, int):  # a mirror that ignores the parameter would send older data
                _require_asked(fields.integer("tcbEvaluationDataNumber", 0, 1 << 32) == self._intel_tcb)
            values = [text, chain.decode(), signature]
        return jcs.dumps(dict(zip(INTEL_MEMBERS[kind], values, strict=True)))

    def intel_root_crl(self, pck_list: bytes, name: str) -> bytes:
        """``pck_list`` is the file ``intel-crl``, which has the verified root."""
        root = certificates_in(json_in(pck_list).text("pck_crl_issuer_chain", max_length=1 << 14).encode())[-1]
        return jcs.dumps({INTEL_MEMBERS[name][0]: _crl(self._web.ask("intel_root_crl")[0], root).hex()})

    def nvidia_rim(self, name: str) -> bytes:
        try:
            answer, _ = self._web.ask("nvidia_rim", f"/v1/rim/{name.partition('.')[2]}")
        except UnavailableError as error:
            if error.reason is not Reason.NOT_FOUND:
                raise
            raise UnavailableError(
                Reason.NOT_FOUND,
                error.message,
                next_step="NVIDIA has no RIM for some versions, and refreshing cannot help then. "
                "Install a driver and a VBIOS that its service lists at /v1/rim/ids.",
            ) from None
        rim = json_in(answer).base64("rim")
        _require_asked(name.upper().replace(".", "").endswith("_" + self.rim(rim).version.upper().replace(".", "")))
        return rim

    def rim(self, data: bytes) -> Rim:
        return verify_rim(
            data, pinned_roots=self._development.union(roots.NVIDIA_RIM_ROOTS), now=int(self._web.clock())
        )

    def device(self, chain: tuple[bytes, ...]) -> Sequence[NvidiaCertificate]:
        """The certificates of a device that NVIDIA issued."""
        return verify_device(chain, self._development.union(roots.NVIDIA_DEVICE_ROOTS)).chain[1:]

    def nvidia_ocsp(self, chain: Sequence[NvidiaCertificate], name: str) -> bytes:
        pair = ocsp_names(each.x509 for each in chain)[name]
        asked = ocsp.OCSPRequestBuilder().add_certificate(*pair, hashes.SHA384()).build()
        response, _ = self._web.ask("nvidia_ocsp", "/", asked.public_bytes(Encoding.DER))
        now = max(int(self._web.clock()), span_of(name, response).issued_at)  # the caller checks the vendor's date
        try:
            verify_revocation([response], [[each for each in chain if each.x509 in pair]], now=now)
        except RefusedError as error:
            if error.reason is not Reason.REVOKED:
                raise
        return response

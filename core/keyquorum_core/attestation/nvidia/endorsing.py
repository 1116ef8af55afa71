"""Names the NVIDIA files that GPUs and switches need, and adds them to their evidence. Nothing is verified."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import Final

from cryptography import x509
from cryptography.x509 import ocsp

from keyquorum_core.attestation.evidence import (
    EvidenceItem,
)
from keyquorum_core.attestation.evidence_type import (
    Endorser,
)
from keyquorum_core.attestation.formats.collateral_files import (
    ValidityPeriod,
    certificates_in,
    span_of,
)
from keyquorum_core.attestation.nvidia import report as gpu_report
from keyquorum_core.attestation.nvidia.evidence import GpuEvidence
from keyquorum_core.attestation.nvidia.ocsp import looks_like_ocsp


def rim_names(item: EvidenceItem) -> list[str]:
    shown = GpuEvidence.parse(item.evidence)
    reports = [gpu_report.parse_report(each.report) for each in shown.gpus]
    names = {name for each in reports for name in (each.driver_rim_id, each.vbios_rim_id)}
    for switch in shown.switches:  # a switch does not report its board, and there is only this one
        version = gpu_report.parse_exchange(switch.report).opaque.fields.get(gpu_report.Field.VBIOS_VERSION, b"")
        names.add("NV_SWITCH_BIOS_5612_0002_890_" + re.sub(rb"\W", b"", version).decode().upper())
    return sorted(f"nvidia-rim.{name}" for name in names)


def device_chains(item: EvidenceItem) -> list[tuple[bytes, ...]]:
    """Each device's certificates in DER. The first is the firmware's, which has no OCSP response."""
    shown = GpuEvidence.parse(item.evidence)
    return [each.chain for each in (*shown.gpus, *shown.switches)]


def ocsp_names(chain: Iterable[x509.Certificate]) -> dict[str, tuple[x509.Certificate, x509.Certificate]]:
    """Each certificate below the root with its issuer, by the name of its OCSP response.

    The name covers only the signed part, because anyone can turn an ECDSA signature into a second valid one.
    """
    return {
        f"nvidia-ocsp.{hashlib.sha256(pair[0].tbs_certificate_bytes).hexdigest()}": pair for pair in pairwise(chain)
    }


def _endorsements(item: EvidenceItem, files: Mapping[str, bytes], now: int) -> tuple[bytes, ...]:
    names = rim_names(item)
    rims = [each for each in item.endorsements if not looks_like_ocsp(each)]
    if files.keys() >= set(names):
        rims = [files[name] for name in names]
    own = list(filter(looks_like_ocsp, item.endorsements))
    devices = [list(map(x509.load_der_x509_certificate, chain)) for chain in device_chains(item)]
    responses = []
    for chain in (*devices, *map(certificates_in, rims)):
        for name, pair in ocsp_names(chain).items():
            known = [each for each in (files.get(name), *own) if each and _is_about(each, *pair)]
            responses += sorted(known, key=lambda each: -span_of("nvidia-ocsp", each).issued_at)[:1]
    return tuple(dict.fromkeys((*rims, *responses)))


def _is_about(data: bytes, certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    response = ocsp.load_der_ocsp_response(data)
    if response.serial_number != certificate.serial_number:
        return False
    asked = ocsp.OCSPRequestBuilder().add_certificate(certificate, issuer, response.hash_algorithm).build()
    return asked.issuer_key_hash == response.issuer_key_hash


def _complete(item: EvidenceItem) -> bool:
    return not all(map(looks_like_ocsp, item.endorsements))


def _spans(item: EvidenceItem) -> list[ValidityPeriod]:
    return [span_of("nvidia-ocsp" if looks_like_ocsp(each) else "nvidia-rim", each) for each in item.endorsements]


ENDORSER: Final = Endorser("nvidia", _endorsements, _complete, _spans)

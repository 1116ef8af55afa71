"""Names the collateral files that evidence needs. Nothing is verified. All functions raise :class:`MalformedError`."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from typing import Final

from cryptography import x509

from keyquorum_core.attestation.azure.evidence import AzureEvidence
from keyquorum_core.attestation.azure.hcl import AZ_SNP, AZ_TDX
from keyquorum_core.attestation.evidence import NVIDIA_GPU, EvidenceItem
from keyquorum_core.attestation.nvidia import report as gpu_report
from keyquorum_core.attestation.nvidia.evidence import GpuEvidence
from keyquorum_core.attestation.sev_snp.certificates import SigningKey
from keyquorum_core.attestation.sev_snp.products import Product
from keyquorum_core.attestation.sev_snp.report import parse_report
from keyquorum_core.attestation.tdx.quote import parse_quote
from keyquorum_core.collateral.files import certificates_in, reading
from keyquorum_core.errors import MalformedError, Reason

__all__ = ["VENDORS", "amd_names", "device_chains", "inner", "intel_names", "ocsp_names", "rim_names"]

VENDORS: Final = {"sev-snp": "amd", AZ_SNP: "amd", "tdx": "intel", AZ_TDX: "intel", NVIDIA_GPU: "nvidia"}
"""The types of evidence that need collateral."""
# The OID 1.2.840.113741.1.13.1.4 and its value of six bytes, in DER.
_FMSPC: Final = re.compile(re.escape(bytes.fromhex("060a2a864886f84d010d01040406")) + b"(.{6})", re.DOTALL)


def inner(item: EvidenceItem) -> EvidenceItem:
    """The item as its chip made it. Azure wraps the report, and can put the VCEK into the evidence."""
    if item.type not in (AZ_SNP, AZ_TDX):
        return item
    found = AzureEvidence.parse(item.type, item.evidence)
    return EvidenceItem(item.type, found.report, found.endorsements(item.endorsements))


def amd_names(item: EvidenceItem) -> Iterator[list[str]]:
    """Chain, VCEK and CRL, for each product that the chip can be. Reports of version 2 do not name theirs.

    A VLEK is not listed: AMD gives it only to the provider, whose host passes it on.
    """
    bare = inner(replace(item, endorsements=()))
    report = parse_report(bare.evidence)
    named = None if report.cpuid is None else Product.from_cpuid(*report.cpuid[:2])
    issuers = ""
    for file in inner(item).endorsements:
        with suppress(MalformedError), reading("a certificate"):
            issuers += certificates_in(file)[0].issuer.rfc4514_string()
    key = "vlek" if report.signing_key is SigningKey.VLEK else "vcek"
    for product in [named] if named else [each for each in Product if each in issuers] or list(Product):
        chip = f"amd-key.{product}.{report.chip_id[: product.hardware_id_bytes].hex()}.{report.reported_tcb.hex()}"
        own = [chip] if key == "vcek" and not report.chip_id_masked and not bare.endorsements else []
        yield [f"amd-chain.{product}.{key}", *own, f"amd-crl.{product}.{key}"]


def intel_names(item: EvidenceItem) -> list[str]:
    with reading("the PCK certificate"):
        pck = certificates_in(parse_quote(inner(item).evidence).pck_chain)[0]
        authority = "processor" if "Processor" in pck.issuer.rfc4514_string() else "platform"
        fmspc = _FMSPC.search(pck.tbs_certificate_bytes)
    if fmspc is None:
        raise MalformedError(Reason.MALFORMED, "the PCK certificate names no FMSPC")
    return [f"intel-tcb.{fmspc[1].hex()}", "intel-qe", f"intel-crl.{authority}", "intel-root-crl"]


def rim_names(item: EvidenceItem) -> list[str]:
    shown = GpuEvidence.parse(item.evidence)
    reports = [gpu_report.parse_report(each.report) for each in shown.gpus]
    names = {name for each in reports for name in (each.driver_rim_id, each.vbios_rim_id)}
    for switch in shown.switches:  # a switch does not report its board, and there is only this one
        version = gpu_report.parse_exchange(switch.report).fields.get(gpu_report.Field.VBIOS_VERSION, b"")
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

"""The type ``nvidia-gpu``. Only the functions that need the XML library import the modules that use it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from types import MappingProxyType
from typing import Final

from keyquorum_core.attestation.evidence import (
    NVIDIA_GPU,
    NVIDIA_SWITCH,
    SERVICE_TOKENS,
    EvidenceItem,
)
from keyquorum_core.attestation.evidence_type import (
    AppraisedItem,
    Case,
    Endorser,
    EvidenceType,
    only_asserted_by_vendor,
)
from keyquorum_core.attestation.findings import finding, require
from keyquorum_core.attestation.formats.collateral_files import (
    CollateralFiles,
)
from keyquorum_core.attestation.formats.unverified_roots import any_root, decoded
from keyquorum_core.attestation.inventory import HardwareId
from keyquorum_core.attestation.nvidia.certificates import claimed_serial, verify_device
from keyquorum_core.attestation.nvidia.endorsing import ENDORSER, device_chains, ocsp_names
from keyquorum_core.attestation.nvidia.evidence import GpuEvidence
from keyquorum_core.attestation.nvidia.ocsp import verify_revocation
from keyquorum_core.attestation.nvidia.reference import NvidiaReferenceValues
from keyquorum_core.attestation.roles import AcceptedImage
from keyquorum_core.attestation.roots import (
    NVIDIA_DEVICE_ROOTS,
    NVIDIA_RIM_ROOTS,
)
from keyquorum_core.errors import Reason

_IN_XML = re.compile(rb"X509Certificate>([A-Za-z0-9+/=\s]+)</")


class _NvidiaGpus(EvidenceType[NvidiaReferenceValues]):
    def read_section(self, value: object) -> NvidiaReferenceValues:
        return NvidiaReferenceValues.parse(value)

    def trusts_development(self, section: NvidiaReferenceValues) -> bool:
        return section.trusts_development

    def images(self, section: NvidiaReferenceValues) -> list[AcceptedImage]:
        return []  # a GPU does not measure the software that uses it

    def measurements(self, section: NvidiaReferenceValues) -> list[tuple[str, bytes]]:
        return []

    def warnings(self, section: NvidiaReferenceValues) -> list[str]:
        return []

    def appraise(self, section: NvidiaReferenceValues, case: Case, items: Sequence[EvidenceItem]) -> AppraisedItem:
        from keyquorum_core.attestation.nvidia.appraisal import appraise

        require(
            [
                finding(
                    any(item.type not in (NVIDIA_GPU, SERVICE_TOKENS) for item in case.document.items),
                    "types",
                    Reason.EVIDENCE_TYPE,
                    "GPU evidence alone is not enough: it does not prove which machine uses the GPU",
                    expected="also evidence of the machine",
                    actual=", ".join(sorted({item.type for item in case.document.items})),
                )
            ]
        )
        appraised = appraise(
            [item.evidence for item in items],
            [each for item in items for each in item.endorsements],
            section,
            expected_nonce=case.document.gpu_nonce(),
            now=case.now,
        )
        running = {(each.report.driver_version, each.report.vbios_version) for each in appraised.gpus}
        return AppraisedItem(
            type=NVIDIA_GPU,
            hardware=(
                *(HardwareId(NVIDIA_GPU, each) for each in appraised.hardware_ids),
                *(HardwareId(NVIDIA_SWITCH, each.device.serial) for each in appraised.switches),
            ),
            product=", ".join(sorted({each.device.chip for each in appraised.gpus})),
            image=", ".join(f"driver {driver}, VBIOS {vbios}" for driver, vbios in sorted(running)),
            measurement="",
            tcb=MappingProxyType({"protected_pcie": 1} if appraised.switches else {}),
            development=appraised.development,
            not_before=appraised.not_before,
            not_after=appraised.not_after,
        )

    def software(self, appraised: AppraisedItem) -> str:
        return ""

    def check_collateral(
        self, section: NvidiaReferenceValues, item: EvidenceItem, collateral: CollateralFiles, now: int
    ) -> None:
        from keyquorum_core.attestation.nvidia.rim import looks_like_rim, verify_rim

        chains = [verify_device(each, section.pinned_roots).chain for each in device_chains(item)]
        rims = filter(looks_like_rim, item.endorsements)
        chains += [verify_rim(each, pinned_roots=section.pinned_rim_roots, now=now).chain for each in rims]
        for chain in chains:
            for name in collateral.files.keys() & ocsp_names(each.x509 for each in chain):
                # A revocation outlives its response. The responder's certificate can be younger than its update.
                span = collateral.spans[name]
                for moment in (span.issued_at, span.expires_at):
                    with only_asserted_by_vendor():
                        verify_revocation([collateral.files[name]], [chain], now=min(now, moment))

    def max_ages(self, section: NvidiaReferenceValues) -> dict[str, int]:
        return {"nvidia-ocsp": section.max_revocation_age}

    def hardware_item(self, item: EvidenceItem) -> EvidenceItem:
        return item

    def identities(self, item: EvidenceItem) -> list[HardwareId]:
        shown = GpuEvidence.parse(item.evidence)
        gpus = [HardwareId(NVIDIA_GPU, claimed_serial(each.chain)) for each in shown.gpus]
        return gpus + [HardwareId(NVIDIA_SWITCH, claimed_serial(each.chain)) for each in shown.switches]

    def identity_bytes(self, kind: str, identity: str) -> bytes:
        return bytes.fromhex(identity)

    def names_vendor(self, item: EvidenceItem) -> bool:
        if not all(any_root(each, NVIDIA_DEVICE_ROOTS) for each in device_chains(item)):
            return False
        manifests = [each for each in item.endorsements if each.lstrip()[:1] == b"<"]
        return all(any_root(decoded(_IN_XML.findall(each)), NVIDIA_RIM_ROOTS) for each in manifests)

    def registers(self, evidence: bytes) -> dict[str, bytes]:
        return {}

    def endorser(self) -> Endorser | None:
        return ENDORSER


TYPES: Final = (_NvidiaGpus(NVIDIA_GPU),)

"""The type ``sev-snp``."""

from __future__ import annotations

from collections.abc import Sequence
from types import MappingProxyType
from typing import Final

from keyquorum_core.attestation.evidence import (
    EvidenceItem,
)
from keyquorum_core.attestation.evidence_type import (
    AppraisedItem,
    Case,
    Endorser,
    EvidenceType,
    only_asserted_by_vendor,
    unwrapped,
)
from keyquorum_core.attestation.findings import require
from keyquorum_core.attestation.formats.collateral_files import (
    CollateralFiles,
)
from keyquorum_core.attestation.formats.unverified_roots import any_root, certificates_of
from keyquorum_core.attestation.identities import SHARED_HOST
from keyquorum_core.attestation.inventory import HardwareId
from keyquorum_core.attestation.roles import AcceptedImage, end_of
from keyquorum_core.attestation.roots import (
    AMD_ROOTS,
)
from keyquorum_core.attestation.sev_snp import verify as sev_snp
from keyquorum_core.attestation.sev_snp.appraisal import check_binding, evaluate
from keyquorum_core.attestation.sev_snp.certificates import verify_endorsements
from keyquorum_core.attestation.sev_snp.endorsing import ENDORSER
from keyquorum_core.attestation.sev_snp.reference import SnpReferenceValues
from keyquorum_core.attestation.sev_snp.report import parse_report
from keyquorum_core.attestation.sev_snp.revocation import looks_like_crl, verify_crls


class _SevSnp(EvidenceType[SnpReferenceValues]):
    def read_section(self, value: object) -> SnpReferenceValues:
        return SnpReferenceValues.parse(value)

    def trusts_development(self, section: SnpReferenceValues) -> bool:
        return section.trusts_development

    def images(self, section: SnpReferenceValues) -> list[AcceptedImage]:
        return [
            AcceptedImage(
                self.name,
                each.name,
                each.roles,
                each.measurement.hex(),
                end_of(each.until),
                registers={"host_data": each.host_data},
            )
            for each in section.images
        ]

    def measurements(self, section: SnpReferenceValues) -> list[tuple[str, bytes]]:
        return [(each.name, each.measurement) for each in section.images]

    def warnings(self, section: SnpReferenceValues) -> list[str]:
        return []

    def appraise(self, section: SnpReferenceValues, case: Case, items: Sequence[EvidenceItem]) -> AppraisedItem:
        (item,) = items
        return appraise_report(section, case, item, case.document.report_data())

    def software(self, appraised: AppraisedItem) -> str:
        return appraised.image

    def check_collateral(
        self, section: SnpReferenceValues, item: EvidenceItem, collateral: CollateralFiles, now: int
    ) -> None:
        certificates = [each for each in unwrapped(item).endorsements if not looks_like_crl(each)]
        authorities = verify_endorsements(certificates, section.pinned_roots).authorities
        for name, span in collateral.spans.items():
            if span.kind == "amd-crl":
                with only_asserted_by_vendor():  # a revocation outlives its list
                    verify_crls([collateral.files[name]], authorities, span.issued_at)

    def max_ages(self, section: SnpReferenceValues) -> dict[str, int]:
        return {"amd-crl": section.max_revocation_age}

    def hardware_item(self, item: EvidenceItem) -> EvidenceItem:
        return item

    def identities(self, item: EvidenceItem) -> list[HardwareId]:
        report = parse_report(item.evidence)
        return [SHARED_HOST if report.shared_host else HardwareId("sev-snp", report.chip_id.hex())]

    def identity_bytes(self, kind: str, identity: str) -> bytes:
        return identity.encode() if kind == SHARED_HOST.kind else bytes.fromhex(identity)

    def names_vendor(self, item: EvidenceItem) -> bool:
        return any_root([der for each in item.endorsements for der in certificates_of(each)], AMD_ROOTS)

    def registers(self, evidence: bytes) -> dict[str, bytes]:
        report = parse_report(evidence)
        return {"measurement": report.measurement, "host_data": report.host_data}

    def endorser(self) -> Endorser | None:
        return ENDORSER


def appraise_report(section: SnpReferenceValues, case: Case, item: EvidenceItem, bound: bytes) -> AppraisedItem:
    """Appraise a report whose report data must be ``bound``."""
    verified = sev_snp.verify(item.evidence, item.endorsements, pinned_roots=section.pinned_roots, now=case.now)
    findings, appraised = evaluate(verified, section, case.now, case.inventory)
    require([*findings, check_binding(verified, bound)])
    case.report_data[item.type] = bound
    return AppraisedItem(
        type=item.type,
        hardware=(verified.hardware,),
        product=str(verified.product),
        image=appraised.image,
        measurement=verified.report.measurement.hex(),
        tcb=MappingProxyType(verified.tcbs()["reported"] | ({"shared_host": 1} if verified.report.shared_host else {})),
        development=verified.endorsement.development,
        not_before=verified.not_before,
        not_after=appraised.not_after,
        roles=appraised.roles,
        processor=verified.product.value,
    )


TYPES: Final = (_SevSnp("sev-snp"),)

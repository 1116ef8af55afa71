"""The types ``az-snp-vtpm`` and ``az-tdx-vtpm``. Each wraps the type of its chip."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from keyquorum_core.attestation.azure.evidence import AzureEvidence
from keyquorum_core.attestation.azure.hcl import AZ_SNP, AZ_TDX
from keyquorum_core.attestation.azure.reference import AzureReferenceValues
from keyquorum_core.attestation.azure.verify import check_binding, evaluate, verify_vtpm
from keyquorum_core.attestation.boot_pcrs import boot_pcr_warnings
from keyquorum_core.attestation.evidence import (
    EvidenceItem,
)
from keyquorum_core.attestation.evidence_type import (
    FOREVER,
    AppraisedItem,
    Case,
    Endorser,
    EvidenceType,
    load_type,
    pcr_registers,
)
from keyquorum_core.attestation.findings import require
from keyquorum_core.attestation.formats.collateral_files import (
    CollateralFiles,
)
from keyquorum_core.attestation.inventory import HardwareId
from keyquorum_core.attestation.roles import AcceptedImage, common_roles, end_of
from keyquorum_core.attestation.sev_snp.reference import SnpReferenceValues
from keyquorum_core.errors import MalformedError, Reason


class _Azure(EvidenceType[AzureReferenceValues]):
    def __init__(self, name: str, chip: str) -> None:
        super().__init__(name)
        self._chip = chip

    def read_section(self, value: object) -> AzureReferenceValues:
        return AzureReferenceValues.parse(self.name, value)

    def trusts_development(self, section: AzureReferenceValues) -> bool:
        return section.trusts_development

    def images(self, section: AzureReferenceValues) -> list[AcceptedImage]:
        """Any guest can run on any paravisor."""
        measured, found = dict(self.measurements(section)), []
        for guest in section.vtpm.accepted_images(self.name):
            for below in section.hardware.images:
                roles, end = common_roles((guest.roles, below.roles)), min(guest.ends_at, end_of(below.until))
                measurement = measured[below.name].hex()
                found.append(AcceptedImage(self.name, guest.name, roles, measurement, end, below.name, guest.registers))
        return found

    def measurements(self, section: AzureReferenceValues) -> list[tuple[str, bytes]]:
        if isinstance(section.hardware, SnpReferenceValues):
            return [(each.name, each.measurement) for each in section.hardware.images]
        return [(each.name, each.mrtd) for each in section.hardware.images]

    def warnings(self, section: AzureReferenceValues) -> list[str]:
        return boot_pcr_warnings(self.name, [section.vtpm.pcrs])

    def appraise(self, section: AzureReferenceValues, case: Case, items: Sequence[EvidenceItem]) -> AppraisedItem:
        (item,) = items
        evidence = AzureEvidence.parse(item.type, item.evidence)
        inner = EvidenceItem(item.type, evidence.report, evidence.endorsements(item.endorsements))
        if isinstance(section.hardware, SnpReferenceValues):
            from keyquorum_core.attestation.sev_snp.evidence_type import appraise_report

            hardware = appraise_report(section.hardware, case, inner, evidence.hcl.report_data)
        else:
            from keyquorum_core.attestation.tdx.evidence_type import appraise_quote

            hardware = appraise_quote(section.hardware, case, inner, evidence.hcl.report_data)
        quote = verify_vtpm(evidence)
        findings, guest = evaluate(quote, section.vtpm, case.now)
        require([*findings, *check_binding(evidence.hcl, quote, case.document.report_data())])
        hardware = replace(hardware, not_after=min(hardware.not_after, guest.not_after or FOREVER))
        if guest.image is None:
            return hardware
        return replace(hardware, guest_image=guest.image.name, roles=common_roles((hardware.roles, guest.image.roles)))

    def software(self, appraised: AppraisedItem) -> str:
        return appraised.guest_image  # the paravisor is the same for every guest

    def check_collateral(
        self, section: AzureReferenceValues, item: EvidenceItem, collateral: CollateralFiles, now: int
    ) -> None:
        load_type(self._chip).check_collateral(section.hardware, item, collateral, now)

    def max_ages(self, section: AzureReferenceValues) -> dict[str, int]:
        return load_type(self._chip).max_ages(section.hardware)

    def hardware_item(self, item: EvidenceItem) -> EvidenceItem:
        evidence = AzureEvidence.parse(self.name, item.evidence)
        return EvidenceItem(self._chip, evidence.report, evidence.endorsements(item.endorsements))

    def identities(self, item: EvidenceItem) -> list[HardwareId]:
        try:
            inner = self.hardware_item(item)
        except MalformedError:
            raise MalformedError(Reason.EVIDENCE_TYPE, "the evidence cannot be read", actual=item.type) from None
        return load_type(self._chip).identities(inner)

    def identity_bytes(self, kind: str, identity: str) -> bytes:
        return load_type(self._chip).identity_bytes(kind, identity)

    def names_vendor(self, item: EvidenceItem) -> bool:
        try:
            inner = self.hardware_item(item)
        except MalformedError:
            return True  # the custodians refuse it, and say what is wrong
        return load_type(self._chip).names_vendor(inner)

    def registers(self, evidence: bytes) -> dict[str, bytes]:
        azure = AzureEvidence.parse(self.name, evidence)
        return load_type(self._chip).registers(azure.report) | pcr_registers(azure.quote.pcrs)

    def endorser(self) -> Endorser | None:
        return load_type(self._chip).endorser()


TYPES: Final = (_Azure(AZ_SNP, "sev-snp"), _Azure(AZ_TDX, "tdx"))

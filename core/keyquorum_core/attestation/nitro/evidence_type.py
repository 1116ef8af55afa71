"""The types ``nitro`` and ``nitro-tpm``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Final

from keyquorum_core.attestation.boot_pcrs import boot_pcr_warnings
from keyquorum_core.attestation.evidence import (
    EvidenceItem,
)
from keyquorum_core.attestation.evidence_type import (
    AppraisedItem,
    Case,
    Endorser,
    EvidenceType,
    pcr_registers,
    refuse_endorsements,
)
from keyquorum_core.attestation.formats.collateral_files import (
    CollateralFiles,
)
from keyquorum_core.attestation.formats.unverified_roots import any_root
from keyquorum_core.attestation.inventory import HardwareId
from keyquorum_core.attestation.nitro import verify as nitro
from keyquorum_core.attestation.nitro.appraisal import appraise
from keyquorum_core.attestation.nitro.document import parse_document
from keyquorum_core.attestation.nitro.reference import NitroReferenceValues
from keyquorum_core.attestation.roles import AcceptedImage, end_of
from keyquorum_core.attestation.roots import (
    AWS_NITRO_ROOTS,
)


class _Nitro(EvidenceType[NitroReferenceValues]):
    def read_section(self, value: object) -> NitroReferenceValues:
        return NitroReferenceValues.parse(value, tpm=self.name == "nitro-tpm")

    def trusts_development(self, section: NitroReferenceValues) -> bool:
        return section.trusts_development

    def images(self, section: NitroReferenceValues) -> list[AcceptedImage]:
        measured = dict(self.measurements(section))
        found = []
        for each in section.images:
            registers = {f"pcr{index}": [value] for index, value in each.pcrs.items()}
            measurement = measured.get(each.name, b"").hex()
            end = end_of(each.until)
            found.append(AcceptedImage(self.name, each.name, each.roles, measurement, end, registers=registers))
        return found

    def measurements(self, section: NitroReferenceValues) -> list[tuple[str, bytes]]:
        return [(each.name, each.pcrs[pcr]) for each in section.images if (pcr := 4 if section.tpm else 0) in each.pcrs]

    def warnings(self, section: NitroReferenceValues) -> list[str]:
        return boot_pcr_warnings(self.name, [each.pcrs for each in section.images]) if section.tpm else []

    def appraise(self, section: NitroReferenceValues, case: Case, items: Sequence[EvidenceItem]) -> AppraisedItem:
        (item,) = items
        refuse_endorsements(item)
        verified = nitro.verify(item.evidence, pinned_roots=section.pinned_roots, now=case.now)
        appraised = appraise(
            verified,
            section,
            expected_report_data=case.document.report_data(),
            challenge=case.document.challenge(),
            now=case.now,
        )
        return AppraisedItem(
            type=item.type,
            hardware=(HardwareId("nitro", appraised.hardware_id),),
            product="NitroTPM" if section.tpm else "Nitro Enclaves",
            image=appraised.image,
            measurement=verified.document.measurement.hex(),
            tcb=MappingProxyType({}),
            development=verified.development,
            not_before=verified.not_before,
            not_after=appraised.not_after,
            roles=appraised.roles,
        )

    def software(self, appraised: AppraisedItem) -> str:
        return appraised.image

    def check_collateral(
        self, section: NitroReferenceValues, item: EvidenceItem, collateral: CollateralFiles, now: int
    ) -> None:
        """AWS publishes no collateral: its certificates live for a few hours."""

    def max_ages(self, section: NitroReferenceValues) -> dict[str, int]:
        return {}

    def hardware_item(self, item: EvidenceItem) -> EvidenceItem:
        return replace(item, type="nitro")

    def identities(self, item: EvidenceItem) -> list[HardwareId]:
        return [HardwareId("nitro", parse_document(item.evidence).instance_id)]

    def identity_bytes(self, kind: str, identity: str) -> bytes:
        return identity.encode()

    def names_vendor(self, item: EvidenceItem) -> bool:
        return any_root(parse_document(item.evidence).cabundle, AWS_NITRO_ROOTS)

    def registers(self, evidence: bytes) -> dict[str, bytes]:
        return pcr_registers(parse_document(evidence).pcrs)

    def endorser(self) -> Endorser | None:
        return None


TYPES: Final = (_Nitro("nitro"), _Nitro("nitro-tpm"))

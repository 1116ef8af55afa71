"""The type ``tpm2``."""

from __future__ import annotations

from collections.abc import Sequence
from types import MappingProxyType
from typing import Final

from keyquorum_core.attestation.evidence import (
    EvidenceItem,
)
from keyquorum_core.attestation.evidence_type import (
    FOREVER,
    AppraisedItem,
    Case,
    Endorser,
    EvidenceType,
    pcr_registers,
    refuse_endorsements,
)
from keyquorum_core.attestation.findings import require
from keyquorum_core.attestation.formats.collateral_files import (
    CollateralFiles,
)
from keyquorum_core.attestation.inventory import HardwareId
from keyquorum_core.attestation.roles import AcceptedImage
from keyquorum_core.attestation.tpm2.appraisal import begin, check_binding, check_enrolled, evaluate
from keyquorum_core.attestation.tpm2.keys import read_key
from keyquorum_core.attestation.tpm2.reference import Tpm2ReferenceValues
from keyquorum_core.attestation.tpm2.verify import Tpm2Evidence, qualifying_data, verify


class _Tpm2(EvidenceType[Tpm2ReferenceValues]):
    def read_section(self, value: object) -> Tpm2ReferenceValues:
        return Tpm2ReferenceValues.parse(value)

    def trusts_development(self, section: Tpm2ReferenceValues) -> bool:
        return False  # there is no root: the inventory lists each TPM by its key

    def images(self, section: Tpm2ReferenceValues) -> list[AcceptedImage]:
        return section.accepted_images(self.name)

    def measurements(self, section: Tpm2ReferenceValues) -> list[tuple[str, bytes]]:
        return []

    def warnings(self, section: Tpm2ReferenceValues) -> list[str]:
        return []

    def appraise(self, section: Tpm2ReferenceValues, case: Case, items: Sequence[EvidenceItem]) -> AppraisedItem:
        (item,) = items
        refuse_endorsements(item)
        verified = verify(item.evidence)
        ak = verified.ak.fingerprint
        hardware = HardwareId("tpm2", ak)
        require([check_enrolled(verified, [ak] if hardware in case.inventory.machines else [])])
        findings, appraised = evaluate(verified, section, now=case.now)
        require([*findings, check_binding(verified, qualifying_data(case.document.report_data()))])
        case.tpm_states.append(begin(case.tpm.last(ak), verified))
        return AppraisedItem(
            type=item.type,
            hardware=(hardware,),
            product=verified.ak.kind,
            image="" if appraised.image is None else appraised.image.name,
            measurement="",
            tcb=MappingProxyType({}),
            development=False,
            not_before=0,
            not_after=FOREVER if appraised.not_after is None else appraised.not_after,
            roles=None if appraised.image is None else appraised.image.roles,
        )

    def software(self, appraised: AppraisedItem) -> str:
        return appraised.image

    def check_collateral(
        self, section: Tpm2ReferenceValues, item: EvidenceItem, collateral: CollateralFiles, now: int
    ) -> None:
        """A quote has no collateral."""

    def max_ages(self, section: Tpm2ReferenceValues) -> dict[str, int]:
        return {}

    def hardware_item(self, item: EvidenceItem) -> EvidenceItem:
        return item

    def identities(self, item: EvidenceItem) -> list[HardwareId]:
        return [HardwareId("tpm2", read_key(Tpm2Evidence.parse(item.evidence).ak_public).fingerprint)]

    def identity_bytes(self, kind: str, identity: str) -> bytes:
        return bytes.fromhex(identity)

    def names_vendor(self, item: EvidenceItem) -> bool:
        return True  # a TPM is identified by its key

    def registers(self, evidence: bytes) -> dict[str, bytes]:
        return pcr_registers(Tpm2Evidence.parse(evidence).pcrs)

    def endorser(self) -> Endorser | None:
        return None


TYPES: Final = (_Tpm2("tpm2"),)

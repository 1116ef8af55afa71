"""The type ``tdx``. Only the functions that need the library ``dcap-qvl`` import the modules that use it."""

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
from keyquorum_core.attestation.inventory import HardwareId
from keyquorum_core.attestation.roles import AcceptedImage, end_of
from keyquorum_core.attestation.roots import (
    INTEL_ROOTS,
)
from keyquorum_core.attestation.tdx.endorsing import ENDORSER
from keyquorum_core.attestation.tdx.processors import intel_generation
from keyquorum_core.attestation.tdx.quote import parse_quote
from keyquorum_core.attestation.tdx.reference import TdxReferenceValues
from keyquorum_core.errors import MalformedError, Reason


class _Tdx(EvidenceType[TdxReferenceValues]):
    def read_section(self, value: object) -> TdxReferenceValues:
        return TdxReferenceValues.parse(value)

    def trusts_development(self, section: TdxReferenceValues) -> bool:
        return section.trusts_development

    def images(self, section: TdxReferenceValues) -> list[AcceptedImage]:
        found = []
        for each in section.images:
            registers = {f"rtmr{index}": values for index, values in enumerate(each.rtmrs)}
            registers["mrconfigid"] = each.mrconfigid
            end = end_of(each.until)
            found.append(AcceptedImage(self.name, each.name, each.roles, each.mrtd.hex(), end, registers=registers))
        return found

    def measurements(self, section: TdxReferenceValues) -> list[tuple[str, bytes]]:
        return [(each.name, each.mrtd) for each in section.images]

    def warnings(self, section: TdxReferenceValues) -> list[str]:
        return []

    def appraise(self, section: TdxReferenceValues, case: Case, items: Sequence[EvidenceItem]) -> AppraisedItem:
        (item,) = items
        return appraise_quote(section, case, item, case.document.report_data())

    def software(self, appraised: AppraisedItem) -> str:
        return appraised.image

    def check_collateral(
        self, section: TdxReferenceValues, item: EvidenceItem, collateral: CollateralFiles, now: int
    ) -> None:
        from keyquorum_core.attestation.tdx.appraisal import evaluate
        from keyquorum_core.attestation.tdx.verify import verify

        with only_asserted_by_vendor():
            newer = ENDORSER.endorse(item, collateral.current(now), now)
            if newer == item:
                return
            verified = verify(
                unwrapped(item).evidence,
                newer.endorsements[0],
                pinned_roots=section.pinned_roots,
                now=now,
                allow_sept_ve=section.allow_sept_ve,
            )
            for each in evaluate(verified, section, now=now)[0]:
                with only_asserted_by_vendor():
                    require([each])

    def max_ages(self, section: TdxReferenceValues) -> dict[str, int]:
        return dict.fromkeys(("intel-tcb", "intel-qe", "intel-crl"), section.max_collateral_age)

    def hardware_item(self, item: EvidenceItem) -> EvidenceItem:
        return item

    def identities(self, item: EvidenceItem) -> list[HardwareId]:
        from keyquorum_core.attestation.tdx.verify import claimed_ppid

        return [HardwareId("tdx", claimed_ppid(parse_quote(item.evidence)).hex())]

    def identity_bytes(self, kind: str, identity: str) -> bytes:
        return bytes.fromhex(identity)

    def names_vendor(self, item: EvidenceItem) -> bool:
        return any_root(certificates_of(item.evidence), INTEL_ROOTS)

    def registers(self, evidence: bytes) -> dict[str, bytes]:
        quote = parse_quote(evidence)
        rtmrs = {f"rtmr{index}": value for index, value in enumerate(quote.rtmrs)}
        return {"mrtd": quote.mrtd, "mrconfigid": quote.mrconfigid, **rtmrs}

    def endorser(self) -> Endorser | None:
        return ENDORSER


def appraise_quote(section: TdxReferenceValues, case: Case, item: EvidenceItem, bound: bytes) -> AppraisedItem:
    """Appraise a quote whose report data must be ``bound``."""
    from keyquorum_core.attestation.tdx import verify as tdx
    from keyquorum_core.attestation.tdx.appraisal import appraise

    if not 1 <= len(item.endorsements) <= 2:
        raise MalformedError(
            Reason.MALFORMED,
            f"evidence of type {item.type} has the wrong number of endorsements",
            expected="the collateral, and optionally the event log",
            actual=f"{len(item.endorsements)} parts",
        )
    verified = tdx.verify(
        item.evidence,
        item.endorsements[0],
        pinned_roots=section.pinned_roots,
        now=case.now,
        allow_sept_ve=section.allow_sept_ve,
    )
    appraised = appraise(
        verified,
        section,
        expected_report_data=bound,
        now=case.now,
        event_log=item.endorsements[1] if len(item.endorsements) == 2 else None,
    )
    case.report_data[item.type] = bound
    return AppraisedItem(
        type=item.type,
        hardware=(HardwareId("tdx", appraised.hardware_id),),
        product="TDX",
        image=appraised.image,
        measurement=verified.quote.mrtd.hex(),
        tcb=MappingProxyType({"evaluation_data_number": verified.tcb_evaluation_data_number}),
        development=verified.development,
        not_before=verified.not_before,
        not_after=appraised.not_after,
        roles=appraised.roles,
        processor=intel_generation(verified.fmspc),
    )


TYPES: Final = (_Tdx("tdx"),)

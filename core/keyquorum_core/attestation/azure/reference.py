"""The sections ``az-snp-vtpm`` and ``az-tdx-vtpm`` of the reference values (docs/spec/evidence-azure.md)."""

from __future__ import annotations

from dataclasses import dataclass

from keyquorum_core.attestation.azure.hcl import AZ_SNP
from keyquorum_core.attestation.formats.reference_fields import bad
from keyquorum_core.attestation.sev_snp.reference import SnpReferenceValues
from keyquorum_core.attestation.tdx.reference import TdxReferenceValues
from keyquorum_core.attestation.tpm2.reference import Tpm2ReferenceValues
from keyquorum_core.encoding.strict_json import Fields

_WHAT = "Azure reference values"
_BOOT_CODE = 4


@dataclass(frozen=True, slots=True)
class AzureReferenceValues:
    """The hardware measures only Microsoft's paravisor, and the vTPM measures the guest. So both parts are required.

    They are separate from the sections for other machines, where the paravisor's measurement would admit any guest.
    """

    hardware: SnpReferenceValues | TdxReferenceValues
    vtpm: Tpm2ReferenceValues

    @property
    def trusts_development(self) -> bool:
        return self.hardware.trusts_development

    @classmethod
    def parse(cls, kind: str, value: object) -> AzureReferenceValues:
        """Read the section from parsed JSON. Raises :class:`MalformedError` that names the wrong or missing member."""
        fields = Fields(value, _WHAT)
        values = cls(
            SnpReferenceValues.parse(fields.raw("sev-snp"))
            if kind == AZ_SNP
            else TdxReferenceValues.parse(fields.raw("tdx")),
            Tpm2ReferenceValues.parse(fields.raw("tpm2")),
        )
        fields.done()
        if values.vtpm.bank.name != "sha256" or _BOOT_CODE not in values.vtpm.pcrs:
            raise bad(_WHAT, "tpm2", "the bank sha256, with PCR 4, which measures the guest's boot code", "other PCRs")
        return values

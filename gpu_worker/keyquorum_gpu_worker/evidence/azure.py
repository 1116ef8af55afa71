"""Collects the evidence of an Azure confidential VM from its vTPM (the extra ``tpm``; docs/spec/evidence-azure.md).

The guest cannot reach the hardware. It writes its report data to one NV index, and the paravisor puts a new report into
another. Azure's metadata service provides AMD's certificates, and turns a TDREPORT into a quote.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, ClassVar

from keyquorum_core.attestation.azure.evidence import PCRS, AzureEvidence
from keyquorum_core.attestation.azure.hcl import AZ_SNP, AZ_TDX, HclReport, parse_hcl
from keyquorum_core.attestation.evidence import EvidenceItem
from keyquorum_core.attestation.formats import base64url
from keyquorum_core.attestation.tpm2.verify import qualifying_data
from keyquorum_core.encoding.setting_fields import TEXT, path, read_table
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.times import duration
from keyquorum_gpu_worker.evidence.external import ask, read_url
from keyquorum_gpu_worker.evidence.sev_snp import endorsements_for
from keyquorum_gpu_worker.evidence.source import Binding, unavailable
from keyquorum_gpu_worker.evidence.tdx import cut_quote, read_collateral
from keyquorum_gpu_worker.evidence.tpm2 import Tpm2, TpmSection
from keyquorum_gpu_worker.evidence.tss import Tss, read_nv
from keyquorum_runtime.system.logs import logger

_METADATA = "http://169.254.169.254"
_REPORT_INDEX, _USER_DATA_INDEX, _AK_HANDLE = 0x01400001, 0x01400002, 0x81000003
_MAX_TEXT = 128 << 10


class _VmSection(TpmSection):
    metadata: Annotated[str, TEXT.read_by(read_url)] = _METADATA
    """The URL of Azure's metadata service."""


@dataclass(frozen=True)
class AzureVm:
    """The vTPM and the metadata service of this VM."""

    tss: Tss
    metadata: str
    event_log: Path | None = None
    patience: float = 10.0
    """Seconds to wait for a new report. The paravisor makes one only every few seconds."""
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @classmethod
    def of(cls, settings: _VmSection) -> AzureVm:
        return cls(Tss(settings.tcti), settings.metadata.rstrip("/"), settings.event_log)

    def ask(self, path: str, body: dict[str, str] | None = None) -> Fields:
        return ask("Azure's metadata service", self.metadata + path, {"Metadata": "true"}, body)

    def report(self, kind: str, report_data: bytes) -> HclReport:
        """A new report with ``report_data`` in its claims."""
        owner = self.tss.library.ESYS_TR.OWNER
        with self._lock, self.tss.session() as tpm:
            tpm.tr_from_tpmpublic(_REPORT_INDEX)  # fails before anything is written to another kind of TPM
            tpm.nv_write(self._user_data_index(tpm), report_data, auth_handle=owner)
            deadline = time.monotonic() + self.patience
            while time.monotonic() < deadline:
                data = read_nv(tpm, _REPORT_INDEX, owner)
                # The index is read in pieces, and the paravisor can replace the report between two of them.
                if report_data.hex().encode() in data.lower() and data == read_nv(tpm, _REPORT_INDEX, owner):
                    return parse_hcl(kind, data[: int.from_bytes(data[8:12], "little")])
                time.sleep(0.25)
        raise unavailable(
            "Azure's paravisor made no new report",
            expected=f"a report with the worker's data within {duration(self.patience)}",
            actual="a report with other data",
            next_step=f"Stop other programs that write to NV index {_USER_DATA_INDEX:#010x}.",
        )

    def evidence(self, kind: str, hcl: HclReport, td_quote: bytes = b"") -> bytes:
        """The whole evidence, with a quote that is bound to the same data as ``hcl``."""
        quote = Tpm2(self.tss, _AK_HANDLE, range(PCRS)).quote(qualifying_data(hcl.user_data))
        log = b"" if self.event_log is None else Tpm2.read_log(self.event_log)
        return AzureEvidence(kind, hcl, td_quote, quote, log).to_bytes()

    def _user_data_index(self, tpm: Any) -> Any:
        library = self.tss.library
        try:
            return tpm.tr_from_tpmpublic(_USER_DATA_INDEX)
        except library.TSS2_Exception:  # a new VM does not have it
            public = library.TPMS_NV_PUBLIC(
                nvIndex=_USER_DATA_INDEX,
                nameAlg=library.TPM2_ALG.SHA256,
                attributes=library.TPMA_NV.OWNERWRITE | library.TPMA_NV.OWNERREAD,
                dataSize=64,
            )
            return tpm.nv_define_space(b"", library.TPM2B_NV_PUBLIC(nvPublic=public))


class _SnpSection(_VmSection):
    endorsements: Annotated[Path | None, path()] = None
    """A folder with the VCEK or VLEK, ASK, ARK and CRL. The host's are added."""


@dataclass(frozen=True)
class AzureSnp:
    """The evidence of a VM with SEV-SNP. Azure's certificates are added to the files in ``endorsements``."""

    type: ClassVar[str] = AZ_SNP
    section: ClassVar[object] = _SnpSection
    development: ClassVar[bool] = False

    vm: AzureVm
    endorsements: Path | None

    @classmethod
    def from_section(cls, section: Fields, base: Path) -> Callable[[], AzureSnp]:
        """``[az-snp-vtpm]`` of worker.toml."""
        settings = read_table(_SnpSection, section, base)
        vm = AzureVm.of(settings)
        return lambda: cls(vm, settings.endorsements)

    def collect(self, binding: Binding) -> EvidenceItem:
        hcl = self.vm.report(self.type, binding.report_data)
        endorsements = endorsements_for(hcl.hardware_report, self.endorsements, self._from_host())
        return EvidenceItem(self.type, self.vm.evidence(self.type, hcl), endorsements)

    def _from_host(self) -> list[bytes]:
        try:
            answer = self.vm.ask("/metadata/THIM/amd/certification")
            return [answer.text(name, max_length=_MAX_TEXT).encode() for name in ("vcekCert", "certificateChain")]
        except KeyquorumError as error:
            logger().warning("Azure provided no certificates", why=str(error))
            return []


class _TdxSection(_VmSection):
    collateral: Annotated[Path | None, path()] = None
    """The [collateral from Intel](../spec/evidence-tdx.md) as JSON, read again for each job."""


@dataclass(frozen=True)
class AzureTdx:
    """The evidence of a VM with TDX."""

    type: ClassVar[str] = AZ_TDX
    section: ClassVar[object] = _TdxSection
    development: ClassVar[bool] = False

    vm: AzureVm
    collateral: Path | None

    @classmethod
    def from_section(cls, section: Fields, base: Path) -> Callable[[], AzureTdx]:
        """``[az-tdx-vtpm]`` of worker.toml."""
        settings = read_table(_TdxSection, section, base)
        vm = AzureVm.of(settings)
        return lambda: cls(vm, settings.collateral)

    def collect(self, binding: Binding) -> EvidenceItem:
        collateral = read_collateral(self.collateral)
        hcl = self.vm.report(self.type, binding.report_data)
        answer = self.vm.ask("/acc/tdquote", {"report": base64url.encode(hcl.hardware_report)})
        quote = cut_quote(base64url.decode(answer.text("quote", max_length=_MAX_TEXT), "Azure's TDX quote"))
        return EvidenceItem(self.type, self.vm.evidence(self.type, hcl, quote), (collateral,))


SOURCES = (AzureSnp, AzureTdx)

"""Collects evidence of NVIDIA GPUs through NVML's confidential-computing calls (the extra ``nvidia``).

The evidence contains the driver's settings. For each GPU, it also contains the certificate chain of the attestation key
and a report with our nonce. The report consists of the SPDM request and response between driver and GPU. RIMs and OCSP
responses come from a folder, because the worker has no network access to NVIDIA's services. The machine's operator must
keep that folder up to date.

In confidential-computing mode, a GPU accepts no work until ``nvidia-smi conf-compute -srs 1`` marks it as ready. The
machine's image must do this.
"""

from __future__ import annotations

import ctypes
import importlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any, ClassVar

from keyquorum_core.attestation.evidence import NVIDIA_GPU, EvidenceItem
from keyquorum_core.attestation.nvidia.certificates import read_certificates
from keyquorum_core.attestation.nvidia.evidence import MAX_GPUS, GpuEvidence, NvidiaSettings, ShownGpu
from keyquorum_core.attestation.nvidia.report import SIGNATURE_BYTES, parse_exchange
from keyquorum_core.encoding.setting_fields import SettingsTable, path, read_table
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_gpu_worker.evidence.nvswitch import NSCQ, read_switches
from keyquorum_gpu_worker.evidence.source import Binding, read_folder, unavailable

_SUFFIXES = frozenset({".xml", ".swidtag", ".der", ".ocsp"})
_ENVIRONMENTS = {0: "unavailable", 1: "simulation", 2: "production"}
_MULTI_GPU = {0: "none", 1: "protected-pcie", 2: "nvlink-encryption"}


class _Section(SettingsTable):
    endorsements: Annotated[Path | None, path()] = None
    """A folder with RIMs (``.xml``, ``.swidtag``) and OCSP responses (``.der``, ``.ocsp``)."""
    nscq: Annotated[Path | None, path()] = None
    """``libnvidia-nscq``, for NVSwitches. Default: the system's."""


class NvidiaGpus:
    """The evidence of all GPUs of this machine, in one item. ``nvml`` is the module ``pynvml``. By default, it is
    imported when it is needed. ``nscq`` is the library for the switches, which are added in protected PCIe mode."""

    type: ClassVar[str] = NVIDIA_GPU
    section: ClassVar[object] = _Section
    development: ClassVar[bool] = False

    def __init__(self, endorsements: Path | None, nvml: Any = None, nscq: str = NSCQ) -> None:
        self._nscq = nscq
        self._endorsements = endorsements
        self._nvml = nvml

    @classmethod
    def from_section(cls, section: Fields, base: Path) -> Callable[[], NvidiaGpus]:
        """``[nvidia-gpu]`` of worker.toml."""
        settings = read_table(_Section, section, base)
        return lambda: cls(settings.endorsements, nscq=str(settings.nscq or NSCQ))

    def collect(self, binding: Binding) -> EvidenceItem:
        advice = "Save the RIMs for the driver and the VBIOS from NVIDIA's RIM service there, and OCSP responses (DER)."
        folder = self._endorsements
        endorsements = () if folder is None else read_folder(folder, "RIMs and OCSP responses", _SUFFIXES, advice)
        with self._session() as nvml:
            count = nvml.nvmlDeviceGetCount()
            if not 1 <= count <= MAX_GPUS:
                raise unavailable(
                    "this machine has no GPU to attest" if not count else "this machine has too many GPUs",
                    expected=f"1 … {MAX_GPUS} GPUs that NVML lists",
                    actual=count,
                    next_step="Check the list of nvidia-smi, and which GPUs the host assigned to this machine.",
                )
            settings, nonce = self._settings(nvml), binding.gpu_nonce
            gpus = tuple(self._show(nvml, index, nonce) for index in range(count))
        found = read_switches(self._nscq, nonce) if settings.multi_gpu == "protected-pcie" else []
        switches = tuple(_shown(f"switch {index}", *each, nonce) for index, each in enumerate(found))
        return EvidenceItem(self.type, GpuEvidence(settings, gpus, switches).to_bytes(), endorsements)

    @contextmanager
    def _session(self) -> Iterator[Any]:
        """Use NVML for the duration of the block. Raises :class:`UnavailableError` for all errors of NVML."""
        nvml = self._nvml
        if nvml is None:
            try:
                nvml = importlib.import_module("pynvml")
            except ImportError:
                raise unavailable(
                    "the software for NVIDIA GPUs is not installed",
                    expected="the Python package nvidia-ml-py",
                    actual="not installed",
                    next_step="Install the extra 'nvidia', as docs/guides/setup/install.md describes.",
                ) from None
        try:
            nvml.nvmlInit()
        except nvml.NVMLError as error:
            raise self._failed("NVML cannot be used", "NVIDIA's driver and libnvidia-ml.so.1", error) from None
        try:
            yield nvml
        except nvml.NVMLError as error:
            raise self._failed(
                "the GPUs returned no attestation", "a GPU and a driver with confidential computing enabled", error
            ) from None
        finally:
            with suppress(nvml.NVMLError):
                nvml.nvmlShutdown()

    @staticmethod
    def _failed(message: str, expected: str, error: Exception) -> UnavailableError:
        return unavailable(
            message,
            expected=expected,
            actual=str(error)[:120],
            next_step="Check the mode with `nvidia-smi conf-compute -f`. The driver must be version 535 or later.",
        )

    @staticmethod
    def _settings(nvml: Any) -> NvidiaSettings:
        """Read the settings from ``nvmlSystemGetConfComputeSettings``. Drivers before 550 have only an older call and
        no protected PCIe."""
        try:
            settings = nvml.c_nvmlSystemConfComputeSettings_v1_t()
            status = nvml.nvmlSystemGetConfComputeSettings(ctypes.byref(settings))
            if status != nvml.NVML_SUCCESS:
                raise nvml.NVMLError(status)
            multi_gpu = settings.multiGpuMode
        except nvml.NVMLError as error:
            if error.value != nvml.NVML_ERROR_FUNCTION_NOT_FOUND:
                raise
            settings = nvml.nvmlSystemGetConfComputeState()
            multi_gpu = nvml.NVML_CC_SYSTEM_MULTIGPU_NONE
        environment, mode = _ENVIRONMENTS.get(settings.environment), _MULTI_GPU.get(multi_gpu)
        if environment is None or mode is None:
            raise _malformed(
                "the driver returned unknown settings",
                f"environment {', '.join(map(str, _ENVIRONMENTS))} and mode {', '.join(map(str, _MULTI_GPU))}",
                f"{settings.environment} and {multi_gpu}",
            )
        return NvidiaSettings(
            environment=environment,
            cc_feature=settings.ccFeature == nvml.NVML_CC_SYSTEM_FEATURE_ENABLED,
            # Any value other than "off" counts as on, so that custodians refuse it.
            developer_tools=settings.devToolsMode != nvml.NVML_CC_SYSTEM_DEVTOOLS_MODE_OFF,
            multi_gpu=mode,
        )

    @staticmethod
    def _show(nvml: Any, index: int, nonce: bytes) -> ShownGpu:
        device = nvml.nvmlDeviceGetHandleByIndex(index)
        certificate = nvml.nvmlDeviceGetConfComputeGpuCertificate(device)
        chain = _taken(certificate.attestationCertChain, certificate.attestationCertChainSize, f"GPU {index}'s chain")
        answer = nvml.nvmlDeviceGetConfComputeGpuAttestationReport(device, nonce)
        report = _taken(answer.attestationReport, answer.attestationReportSize, f"GPU {index}'s report")
        return _shown(f"GPU {index}", report, chain, nonce)


def _shown(name: str, report: bytes, chain: bytes, nonce: bytes) -> ShownGpu:
    """A device's evidence, without the zeros after its report, which older custodians refuse."""
    parsed = parse_exchange(report)
    if parsed.nonce != nonce:
        raise _malformed(f"{name}'s report contains a different nonce", "the worker's nonce", "another nonce")
    return ShownGpu(report[: len(parsed.signed) + SIGNATURE_BYTES], read_certificates([chain]))


def _taken(buffer: Any, size: int, what: str) -> bytes:
    """The first ``size`` bytes of a fixed-size NVML buffer."""
    data = bytes(buffer)
    if not 0 < size <= len(data):
        raise _malformed(f"{what} has an invalid size", f"1 … {len(data)} bytes", f"{size} bytes")
    return data[:size]


def _malformed(message: str, expected: str, actual: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, message, expected=expected, actual=actual)


SOURCES = (NvidiaGpus,)

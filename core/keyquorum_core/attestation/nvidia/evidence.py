"""The evidence in an ``nvidia-gpu`` item: the GPUs' reports and certificate chains, and the driver's settings.

This module does not import the code that verifies reports and manifests, so that workers can use it without that code.
"""

from __future__ import annotations

import base64
from dataclasses import dataclass

from keyquorum_core.attestation.formats.reference_fields import one_of
from keyquorum_core.attestation.nvidia.report import MAX_REPORT_BYTES
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason

MAX_GPUS = 16
PRODUCTION = "production"

_EVIDENCE = "NVIDIA evidence"
_MAX_EVIDENCE_BYTES = 256 << 10
_MAX_CERTIFICATE_BYTES = 4 << 10
_CHAIN_SIZE = 5


@dataclass(frozen=True, slots=True)
class NvidiaSettings:
    """The settings that a worker reads from its driver (``nvmlSystemGetConfComputeSettings``)."""

    environment: str
    """``production``, ``simulation`` or ``unavailable``."""
    cc_feature: bool
    developer_tools: bool
    multi_gpu: str
    """``none``, ``protected-pcie`` or ``nvlink-encryption``."""


@dataclass(frozen=True, slots=True)
class ShownGpu:
    """A GPU's or switch's raw report, and its chain of five certificates in DER, starting with the firmware's."""

    report: bytes
    chain: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class GpuEvidence:
    """The reports of a worker's GPUs. RIMs and OCSP responses are sent as endorsements."""

    settings: NvidiaSettings
    gpus: tuple[ShownGpu, ...]
    switches: tuple[ShownGpu, ...] = ()
    """Only in protected PCIe mode. Evidence with switches has version 2."""

    def to_bytes(self) -> bytes:
        """The evidence as RFC 8785 JSON. All other evidence is bound to its digest
        (:func:`~keyquorum_core.attestation.binding.gpu_digest`)."""
        return jcs.dumps(
            {
                "v": 2 if self.switches else 1,
                "settings": {
                    "environment": self.settings.environment,
                    "cc_feature": self.settings.cc_feature,
                    "developer_tools": self.settings.developer_tools,
                    "multi_gpu": self.settings.multi_gpu,
                },
                "gpus": _listed(self.gpus),
                **({"switches": _listed(self.switches)} if self.switches else {}),
            }
        )

    @classmethod
    def parse(cls, data: bytes) -> GpuEvidence:
        """Read evidence of at most 256 KiB. Raises :class:`MalformedError` if it is invalid or not canonical."""
        fields = Fields(loads(data, _EVIDENCE, max_bytes=_MAX_EVIDENCE_BYTES, max_depth=6), _EVIDENCE)
        switches = fields.list("switches", min_items=1, max_items=MAX_GPUS) if fields.integer("v", 1, 2) == 2 else []
        settings = fields.object("settings")
        evidence = cls(
            settings=NvidiaSettings(
                environment=one_of(settings, _EVIDENCE, "environment", PRODUCTION, "simulation", "unavailable"),
                cc_feature=settings.boolean("cc_feature"),
                developer_tools=settings.boolean("developer_tools"),
                multi_gpu=one_of(settings, _EVIDENCE, "multi_gpu", "none", "protected-pcie", "nvlink-encryption"),
            ),
            gpus=tuple(_shown(each) for each in fields.list("gpus", min_items=1, max_items=MAX_GPUS)),
            switches=tuple(map(_shown, switches)),
        )
        settings.done()
        fields.done()
        if evidence.to_bytes() != data:
            raise MalformedError(Reason.MALFORMED, f"{_EVIDENCE} is not canonical JSON", expected="RFC 8785 bytes")
        return evidence


def _listed(devices: tuple[ShownGpu, ...]) -> list[dict[str, object]]:
    return [{"report": _base64(each.report), "chain": [_base64(der) for der in each.chain]} for each in devices]


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")


def _shown(value: object) -> ShownGpu:
    fields = Fields(value, f"{_EVIDENCE}.gpus")
    gpu = ShownGpu(
        report=fields.base64("report", max_bytes=MAX_REPORT_BYTES),
        chain=tuple(
            Fields({"chain": each}, f"{_EVIDENCE}.gpus").base64("chain", max_bytes=_MAX_CERTIFICATE_BYTES)
            for each in fields.list("chain", min_items=_CHAIN_SIZE, max_items=_CHAIN_SIZE)
        ),
    )
    fields.done()
    return gpu

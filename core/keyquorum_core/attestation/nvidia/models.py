"""Names the model of a GPU from its signed report (docs/spec/evidence-nvidia.md).

A chip does not identify a model: H100 and H200 both have a GH100. The report also has the board's project and SKUs, by
which NVIDIA publishes the reference measurements of the board's VBIOS.
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.attestation.nvidia.report import parse_report
from keyquorum_core.job.gpu_choice import GpuSpec

_BOARDS: Final = {
    ("1010", "0200", "882"): GpuSpec("NVIDIA H100 PCIe", 85),
    ("1010", "0210", "886"): GpuSpec("NVIDIA H100 NVL", 100),
    ("G520", "0200", "885"): GpuSpec("NVIDIA H100 80GB HBM3", 85),
    ("G520", "0280", "895"): GpuSpec("NVIDIA H200", 150),
    ("G525", "0220", "886"): GpuSpec("NVIDIA B200", 192),
    ("G153", "0210", "895"): GpuSpec("NVIDIA RTX PRO 6000 Blackwell Server Edition", 102),
}
"""By project, project SKU and chip SKU: the name and the memory that the driver shows."""


def model_in(report: bytes) -> GpuSpec | None:
    """None for an unknown board. This does NOT verify the report. Raises :class:`MalformedError`."""
    parsed = parse_report(report)
    return _BOARDS.get((parsed.project.upper(), parsed.project_sku.upper(), parsed.chip_sku.upper()))

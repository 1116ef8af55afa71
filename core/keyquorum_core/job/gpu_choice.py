"""Compares the GPUs that a job asks for with those of a machine (docs/spec/manifest.md)."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

GPU_FEATURES: Final = frozenset({"gpu-share", "gpu-choice"})
"""A worker with these features gives a job its GPUs' share of the machine, and the GPUs that it has chosen."""
UNUSED_GPUS: Final = b"[keyquorum: this job reserved GPUs, but none of its processes was seen to use CUDA]\n"
"""The worker adds this line to the end of a job's log."""


@dataclass(frozen=True, slots=True)
class GpuSpec:
    """A GPU's name and its memory in units of 10⁹ bytes. An empty value is unknown, or in a request, any."""

    model: str = ""
    memory_gb: int = 0

    def satisfies(self, wanted: GpuSpec) -> bool:
        """Whole words count, so that ``A10`` is not ``A100``. An unknown value satisfies no request."""
        return _words(wanted.model) <= _words(self.model) and wanted.memory_gb <= self.memory_gb


def describe_wanted(count: int, wanted: GpuSpec) -> str:
    """For example, ``2 of model H100 with at least 80 GB``."""
    model = f" of model {wanted.model}" if wanted.model else ""
    memory = f" with at least {wanted.memory_gb} GB" if wanted.memory_gb else ""
    return f"{count}{model}{memory}"


def describe_gpus(gpus: Iterable[GpuSpec]) -> str:
    """For example, ``2 NVIDIA L4 with 24 GB``."""
    kinds = [
        f"{count} {gpu.model or 'GPUs of an unknown model'} with "
        + (f"{gpu.memory_gb} GB" if gpu.memory_gb else "unknown memory")
        for gpu, count in Counter(gpus).items()
    ]
    return " and ".join(kinds) or "0 GPUs"


def _words(name: str) -> set[str]:
    return set(re.findall("[a-z0-9]+", name.lower()))

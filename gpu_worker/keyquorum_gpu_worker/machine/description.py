"""Describes this machine to the coordinator, for the choice of jobs and for ``keyquorum worker show``."""

from __future__ import annotations

import platform
import secrets
import sys
from collections.abc import Iterable
from pathlib import Path

from keyquorum_gpu_worker.machine.shares import MachinePart
from keyquorum_protos.v1 import coordinator_pb2 as pb


def describe(share: MachinePart, region: str, evidence_types: Iterable[str], features: Iterable[str]) -> pb.Machine:
    provides = {
        "python": platform.python_version(),
        "system": f"{platform.system()} {platform.machine()}, {' '.join(platform.libc_ver())}",
        "cpus": str(len(share.cpus)),
        "memory_mib": str(share.memory_mib),
        "gpu_model": ", ".join(sorted({gpu.model for gpu in share.gpus})),
    }
    return pb.Machine(
        gpus=len(share.gpus),
        gpu_descriptions=describe_each_gpu(share),
        evidence_types=evidence_types,
        region=region,
        features=sorted(features),
        provides={name: value for name, value in provides.items() if value},
        packages=_packages(),
        instance=secrets.token_hex(8),
    )


def describe_each_gpu(share: MachinePart) -> list[pb.GpuDescription]:
    return [pb.GpuDescription(model=gpu.model, memory_gb=gpu.memory_gb) for gpu in share.gpus]


def _packages() -> dict[str, str]:
    """The installed distributions. Their folders' names are enough, and much faster than reading their metadata."""
    names = [each.stem.partition("-") for folder in reversed(sys.path) for each in Path(folder).glob("*.dist-info")]
    return {name.lower().replace("_", "-"): version for name, _, version in names}

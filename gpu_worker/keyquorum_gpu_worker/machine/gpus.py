"""Finds the NVIDIA GPUs that this process may use, without loading CUDA.

CUDA's indexes differ from the numbers of the device files, and change with the devices that a process can open. So jobs
get UUIDs in CUDA_VISIBLE_DEVICES. An index in the worker's own variable counts the usable GPUs in PCI order, as
nvidia-smi and Slurm do.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from keyquorum_core.errors import Reason, RefusedError


@dataclass(frozen=True, slots=True)
class Gpu:
    """The device /dev/nvidia``minor``. ``name`` is its entry in CUDA_VISIBLE_DEVICES."""

    minor: int
    name: str
    model: str = ""


def find_gpus(root: Path = Path("/"), environment: Mapping[str, str] = os.environ) -> tuple[Gpu, ...]:
    """The GPUs whose devices can be opened, restricted by CUDA_VISIBLE_DEVICES if it is set."""
    described = _described(root)
    minors = [int(each.name[6:]) for each in root.glob("dev/nvidia*") if each.name[6:].isdecimal() and _opens(each)]
    ordered = [each for each in described if each in minors] + sorted(set(minors) - set(described))
    found = [described.get(minor) or Gpu(minor, str(index)) for index, minor in enumerate(ordered)]
    visible = environment.get("CUDA_VISIBLE_DEVICES")
    if visible is None:
        return tuple(found)
    chosen: list[Gpu] = []
    for entry in (each.strip() for each in visible.split(",")):
        if entry.startswith("MIG-") and len(found) == 1:  # a part of the only GPU
            return (Gpu(found[0].minor, entry, found[0].model),)
        named = [
            gpu
            for index, gpu in enumerate(found)
            if entry == str(index) or (entry.startswith("GPU-") and gpu.name.startswith(entry))
        ]
        if len(named) != 1 or named[0] in chosen:
            break  # CUDA also ignores everything from the first invalid entry on
        chosen += named
    return tuple(chosen)


def take_gpus(gpus: Sequence[Gpu], count: int) -> dict[int, str]:
    """The names of ``count`` GPUs by their minor numbers. Raises :class:`RefusedError` (``UNSUPPORTED``)."""
    if count > len(gpus):
        raise RefusedError(
            Reason.UNSUPPORTED,
            "this machine has too few GPUs for the job",
            expected=f"{count} GPUs",
            actual=f"{len(gpus)} GPUs",
            next_step="Use a worker with enough GPUs, or submit the job with fewer GPUs.",
        )
    return {gpu.minor: gpu.name for gpu in gpus[:count]}


def _opens(device: Path) -> bool:
    """Control groups forbid devices without changing their permissions, so this tries it."""
    try:
        os.close(os.open(device, os.O_RDWR | os.O_CLOEXEC))
    except OSError:
        return False
    return True


def _described(root: Path) -> dict[int, Gpu]:
    """The GPUs that the driver describes, in PCI order."""
    out = {}
    for file in sorted(root.glob("proc/driver/nvidia/gpus/*/information")):
        with suppress(OSError, KeyError, ValueError):
            facts = dict(re.findall(r"^([^:\n]+):[ \t]*(.*)$", file.read_text(), re.MULTILINE))
            gpu = Gpu(int(facts["Device Minor"]), facts["GPU UUID"].strip(), facts["Model"].strip())
            if "?" not in gpu.name:  # the driver has not initialised this GPU
                out[gpu.minor] = gpu
    return out

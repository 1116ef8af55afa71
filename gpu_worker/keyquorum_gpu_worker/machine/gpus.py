"""Finds the NVIDIA GPUs that this process may use, without loading CUDA.

CUDA's indexes differ from the numbers of the device files, and change with the devices that a process can open. So jobs
get UUIDs in CUDA_VISIBLE_DEVICES. An index in the worker's own variable counts the usable GPUs in PCI order, as
nvidia-smi and Slurm do.
"""

from __future__ import annotations

import ctypes
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.gpu_choice import GpuSpec, describe_gpus, describe_wanted
from keyquorum_core.job.manifest import Resources


@dataclass(frozen=True, slots=True)
class Gpu:
    """The device /dev/nvidia``minor``. ``name`` is its entry in CUDA_VISIBLE_DEVICES."""

    minor: int
    name: str
    model: str = ""
    memory_gb: int = 0
    """In units of 10⁹ bytes, or 0 if it is unknown."""

    @property
    def spec(self) -> GpuSpec:
        return GpuSpec(self.model, self.memory_gb)


def find_gpus(
    root: Path = Path("/"), environment: Mapping[str, str] = os.environ, nvml: str = "libnvidia-ml.so.1"
) -> tuple[Gpu, ...]:
    """The GPUs whose devices can be opened, restricted by CUDA_VISIBLE_DEVICES if it is set."""
    gpus = _visible(root, environment)
    if not gpus:
        return ()
    try:
        library = ctypes.CDLL(nvml)
    except OSError:
        return gpus
    if library.nvmlInit_v2():
        return gpus
    try:
        return tuple(_measured(library, gpu) for gpu in gpus)
    finally:
        library.nvmlShutdown()


def _measured(nvml: ctypes.CDLL, gpu: Gpu) -> Gpu:
    """Adds what only NVML knows: the memory, also of a MIG device, and the model where /proc does not have it."""
    device, text = ctypes.c_void_p(), ctypes.create_string_buffer(96)
    if gpu.name.isdecimal():
        status = nvml.nvmlDeviceGetHandleByIndex_v2(int(gpu.name), ctypes.byref(device))
    else:
        status = nvml.nvmlDeviceGetHandleByUUID(gpu.name.encode(), ctypes.byref(device))
    if status:
        return gpu
    if not gpu.model and not nvml.nvmlDeviceGetName(device, text, len(text)):
        gpu = replace(gpu, model=text.value.decode(errors="replace"))
    total_free_used = (ctypes.c_ulonglong * 3)()
    if not nvml.nvmlDeviceGetMemoryInfo(device, total_free_used):
        gpu = replace(gpu, memory_gb=total_free_used[0] // 10**9)
    return gpu


def _visible(root: Path, environment: Mapping[str, str]) -> tuple[Gpu, ...]:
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


def choose_gpus(gpus: Sequence[Gpu], resources: Resources) -> tuple[Gpu, ...]:
    """Up to ``resources.gpus`` of the GPUs that the job accepts. The larger ones are left for jobs that need them."""
    accepted = [gpu for gpu in gpus if gpu.spec.satisfies(resources.gpu)]
    return tuple(sorted(accepted, key=lambda gpu: gpu.memory_gb)[: resources.gpus])


def take_gpus(gpus: Sequence[Gpu], resources: Resources) -> dict[int, str]:
    """The names of the job's GPUs by their minor numbers. Raises :class:`RefusedError` (``UNSUPPORTED``)."""
    chosen = choose_gpus(gpus, resources)
    if len(chosen) < resources.gpus:
        raise RefusedError(
            Reason.UNSUPPORTED,
            "this machine has too few GPUs for the job",
            expected=describe_wanted(resources.gpus, resources.gpu) + " GPUs" * (resources.gpu == GpuSpec()),
            actual=describe_gpus(gpu.spec for gpu in gpus),
            next_step="Use a worker with these GPUs, or change `gpus`, `gpu_model` or `gpu_memory_gb` of the job.",
        )
    return {gpu.minor: gpu.name for gpu in chosen}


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

"""Adds NVIDIA's open kernel modules, the driver's libraries and programs, and their description for containers."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from pathlib import Path

from deploy.guest.packages import Archive, digest_of, pinned
from deploy.guest.toolbox import run_inside

__all__ = ["MODULES", "add_driver"]

MODULES = ("ecdh_generic", "gcm")
"""Kernel modules for the driver's encrypted session with a confidential GPU. None can be loaded later."""
_DRIVER = ("nvidia", "nvidia-uvm")


def add_driver(archive: Archive, work: Path, root: Path, release: str) -> dict[str, bytes]:
    """Add files to ``root`` for the kernel ``release``. Returns those for the initial file system."""
    archive.unpack(pinned("nvidia-root"), root)
    libraries = root / "usr/lib/x86_64-linux-gnu"
    for library in list(libraries.glob("nvidia/current/*")):
        library.rename(libraries / library.name)
    smi = (root / "usr/lib/nvidia/current/nvidia-smi").rename(root / "usr/bin/nvidia-smi")
    shared = sorted([smi, *libraries.glob("libcuda.so*"), *libraries.glob("libnvidia-*")])
    _describe(root, [f"/{each.relative_to(root)}" for each in shared if not each.is_symlink()])
    shutil.copytree(_compiled(archive, work / "compiler", release), root / "usr/lib/nvidia/modules")
    return {"nvidia": Path(__file__).with_name("init-nvidia").read_bytes()}


def _describe(root: Path, paths: list[str]) -> None:
    """Write the specification for the Container Device Interface, from which jobs' images get the driver."""
    mounts = [{"hostPath": each, "containerPath": each, "options": ["ro", "nosuid", "nodev", "bind"]} for each in paths]
    control = {"name": "control", "containerEdits": {"deviceNodes": [{"path": "/dev/nvidiactl"}]}}
    header = {"cdiVersion": "0.5.0", "kind": "nvidia.com/gpu", "devices": [control]}
    (root / "etc/cdi").mkdir()
    (root / "etc/cdi/nvidia.json").write_text(json.dumps({**header, "containerEdits": {"mounts": mounts}}))


def _adapt(tools: Path) -> None:
    """Updates of Linux 6.12 gave a function one more argument, which driver 550 does not pass."""
    (header,) = tools.glob("usr/src/linux-headers-*-common/include/linux/pci.h")
    (caller,) = tools.glob("usr/src/nvidia-*/nvidia/nv-pci.c")
    if b"exclude_bars" in header.read_bytes():
        caller.write_bytes(caller.read_bytes().replace(b"BAR1, requested_size);", b"BAR1, requested_size, 0);"))


def _compiled(archive: Archive, tools: Path, release: str) -> Path:
    """A folder of the cache with the driver's modules."""
    packages = pinned("nvidia-tools")
    inputs = hashlib.sha256(f"{packages}{digest_of(Path(__file__))}".encode()).hexdigest()
    kept = archive.cache / f"nvidia-{inputs}"
    if not kept.exists():
        archive.unpack(packages, tools)
        (source,) = (f"/{each.relative_to(tools)}" for each in tools.glob("usr/src/nvidia-*"))
        _adapt(tools)
        settings = (f"KERNEL_UNAME={release}", f"NV_KERNEL_MODULES={' '.join(_DRIVER)}")
        without_debugging = ("KCFLAGS=-g0", "CONFIG_DEBUG_INFO_BTF_MODULES=")
        run_inside(tools, "make", "-C", source, f"-j{os.cpu_count()}", "modules", *settings, *without_debugging)
        (tools / "out").mkdir()
        for name in _DRIVER:
            run_inside(tools, "strip", "--strip-debug", "-o", f"/out/{name}.ko", f"{source}/{name}.ko")
        shutil.copytree(tools / "out", kept.with_suffix(".partial"), dirs_exist_ok=True)
        kept.with_suffix(".partial").rename(kept)
    return kept

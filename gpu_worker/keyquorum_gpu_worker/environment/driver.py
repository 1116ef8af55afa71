"""Finds the GPU driver's files for an image, in this machine's specification for the Container Device Interface.

``nvidia-ctk cdi generate`` writes that file. Its hooks are not run, because they would work on the owner's image with
the worker's privileges. They only make links and update the loader's cache. Instead, each library is mounted with all
its names in :data:`LIBRARIES`, where CUDA images look for it. Sockets of the driver's daemons are left out, and the
jail chooses the devices.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keyquorum_core.encoding.plain_yaml import load_all
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_protos.wire.files import read_bytes

__all__ = ["CDI_FOLDERS", "LIBRARIES", "PROGRAMS", "Driver", "find_driver", "parse_driver"]

CDI_FOLDERS = (Path("/var/run/cdi"), Path("/etc/cdi"))
LIBRARIES = "/usr/local/nvidia/lib64"
PROGRAMS = "/usr/local/nvidia/bin"
_MAX_BYTES = 1 << 20
_KIND = "nvidia.com/gpu"
_ELF_64 = b"\x7fELF\x02"


@dataclass(frozen=True, slots=True)
class Driver:
    """``files`` has this machine's files by their paths in an image."""

    files: dict[str, Path]
    variables: dict[str, str]


def find_driver(folders: Iterable[Path]) -> Driver | None:
    """The first specification for NVIDIA's GPUs. Raises :class:`MalformedError` if a file cannot be parsed."""
    for folder in folders:
        for path in sorted([*folder.glob("*.json"), *folder.glob("*.yaml")]):
            if driver := parse_driver(read_bytes(path, str(path), _MAX_BYTES), str(path)):
                return driver
    return None


def parse_driver(data: bytes, what: str) -> Driver | None:
    """None for another kind of device. Raises :class:`MalformedError`."""
    try:
        document: Any
        (document,) = load_all(data, what, max_bytes=_MAX_BYTES, octal=["fileMode"])
        return _driver(document["containerEdits"]) if document["kind"] == _KIND else None
    except (AttributeError, KeyError, OSError, TypeError, ValueError) as error:
        raise MalformedError(
            Reason.MALFORMED,
            f"{what} does not describe this machine's devices",
            actual=f"{type(error).__name__}: {error}"[:200],
            next_step="Write it again with `nvidia-ctk cdi generate`.",
        ) from None


def _driver(edits: dict[str, Any]) -> Driver:
    files: dict[str, Path] = {}
    for mount in edits["mounts"]:
        source, target = Path(mount["hostPath"]), posixpath.normpath(mount["containerPath"])
        folder, name = posixpath.split(target)
        if ".so" in name and not source.is_socket():
            files |= {f"{LIBRARIES}/{each}": source for each in _library_names(source, name)}
        elif source.is_file() and folder.endswith("bin"):
            files[f"{PROGRAMS}/{name}"] = source
        elif source.is_file() and target.startswith(("/etc/", "/usr/share/")):
            files[target] = source
    for hook in edits.get("hooks", ()):
        for link in (argument for argument in hook.get("args", ()) if "::" in argument):  # create-symlinks
            old, new = (f"{LIBRARIES}/{posixpath.basename(each)}" for each in link.split("::"))
            if old in files:
                files[new] = files[old]
    return Driver(files, dict(entry.split("=", 1) for entry in edits.get("env", ())))


def _library_names(source: Path, name: str) -> list[str]:
    """Its own name and those of the links to it. A 32-bit library has the same names, and is left out."""
    with source.open("rb") as file:
        if file.read(len(_ELF_64)) != _ELF_64:
            return []
    similar = source.parent.glob(f"{source.name.partition('.so')[0]}.so*")
    return [name, *(each.name for each in similar if each.resolve() == source.resolve())]

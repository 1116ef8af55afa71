"""Finds the GPU driver's files for an image, in this machine's specification for the Container Device Interface.

``nvidia-ctk cdi generate`` writes that file. Its hooks are not run, because they would work on the owner's image with
the worker's privileges. They only make links and update the loader's cache. Instead, each library is mounted with all
its names in :data:`LIBRARIES`, where CUDA images look for it. Sockets of the driver's daemons are left out, and the
sandbox chooses the devices. For the hook ``enable-cuda-compat``, the worker only lists one folder of the image.
"""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keyquorum_core.encoding.plain_yaml import load_all
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_runtime.disk.files import read_bytes

CDI_FOLDERS = (Path("/var/run/cdi"), Path("/etc/cdi"))
LIBRARIES = "/usr/local/nvidia/lib64"
PROGRAMS = "/usr/local/nvidia/bin"
_MAX_BYTES = 1 << 20
_KIND = "nvidia.com/gpu"
_COMPAT_HOOK, _COMPAT_FOLDER = "enable-cuda-compat", "/usr/local/cuda/compat"
_LIBCUDA = re.compile(r"libcuda\.so\.([0-9]{1,6})\.[0-9.]+")
_MOST_LINKS = 40
_ELF_64 = b"\x7fELF\x02"


@dataclass(frozen=True, slots=True)
class GpuDriver:
    """``files`` has this machine's files by their paths in an image."""

    files: dict[str, Path]
    variables: dict[str, str]
    compat: str = ""
    """Where an image can have a newer ``libcuda`` than this machine. Empty unless the specification enables that."""
    series: int = 0
    """The first number of this machine's driver version."""

    def library_path(self, root: Path, given: str) -> str:
        """``LD_LIBRARY_PATH`` for the image in ``root``, which has set it to ``given``."""
        first = self.compat if self.compat and _series_in(root, self.compat) > self.series else ""
        return ":".join(filter(None, (first, given, LIBRARIES)))


def find_driver(folders: Iterable[Path]) -> GpuDriver | None:
    """The first specification for NVIDIA's GPUs. Raises :class:`MalformedError` if a file cannot be parsed."""
    for folder in folders:
        for path in sorted([*folder.glob("*.json"), *folder.glob("*.yaml")]):
            if driver := parse_driver(read_bytes(path, str(path), _MAX_BYTES), str(path)):
                return driver
    return None


def parse_driver(data: bytes, what: str) -> GpuDriver | None:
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


def _driver(edits: dict[str, Any]) -> GpuDriver:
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
    variables = dict(entry.split("=", 1) for entry in edits.get("env", ()))
    for hook in edits.get("hooks", ()):
        if _COMPAT_HOOK in hook.get("args", ()):
            folder = _option(hook["args"], "--cuda-compat-container-root") or _COMPAT_FOLDER
            version = _option(hook["args"], "--host-driver-version")
            series = int(version.partition(".")[0]) if version else _series(map(posixpath.basename, files))
            return GpuDriver(files, variables, folder if series else "", series)
    return GpuDriver(files, variables)


def _option(arguments: list[str], name: str) -> str:
    """The value in ``--name=value`` or ``--name value``, or empty."""
    words = [word for argument in arguments for word in argument.split("=", 1)]
    return words[words.index(name) + 1] if name in words[:-1] else ""


def _series(names: Iterable[str]) -> int:
    """The series of the ``libcuda`` among these file names. 0 if there is none, or more than one."""
    found = [int(match[1]) for match in map(_LIBCUDA.fullmatch, names) if match]
    return found[0] if len(found) == 1 else 0


def _series_in(root: Path, folder: str) -> int:
    """As :func:`_series`, for a folder of an image. In NVIDIA's images, two links lead there."""
    pending, here, links = folder.split("/"), list[str](), 0
    try:
        while pending and links <= _MOST_LINKS:
            part = pending.pop(0)
            if part == "..":
                here = here[:-1]
            elif (path := root.joinpath(*here, part)).is_symlink():
                # The owner made this link. It is followed inside the image, so that it shows nothing of the worker.
                target, links = os.readlink(path), links + 1
                here = [] if target.startswith("/") else here
                pending[:0] = target.split("/")
            elif part not in ("", "."):
                here.append(part)
        return 0 if pending else _series(os.listdir(root.joinpath(*here)))
    except OSError:
        return 0


def _library_names(source: Path, name: str) -> list[str]:
    """Its own name and those of the links to it. A 32-bit library has the same names, and is left out."""
    with source.open("rb") as file:
        if file.read(len(_ELF_64)) != _ELF_64:
            return []
    similar = source.parent.glob(f"{source.name.partition('.so')[0]}.so*")
    return [name, *(each.name for each in similar if each.resolve() == source.resolve())]

"""Runs the owner's pip and uv, with the owner's indexes."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path

from keyquorum.jobs.folders.attachments.pip_sources import PipSources
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.system.children import child_environment

_NAMES_INDEX = re.compile(rb"(?m)^\s*(-i|--index-url)\b")
_SOURCE_LINE = re.compile(r"(?m)^--(?:index-url|extra-index-url|find-links|no-index).*")
_LEFT_OUT = re.compile(r" \(from versions: .*?\)|(?<=://)\S*@|(?<=be cast to integer value) as \S+")
"""Errors omit lists of versions, logins, and the part of a password before a slash, which pip takes for a port."""


def find_uv(why: str) -> str:
    found = shutil.which("uv", path=str(Path(sys.executable).parent)) or shutil.which("uv")
    if found is None:
        step = "Run `pip install uv`. To use only the worker's packages, set packages = false."
        raise UnavailableError(Reason.NOT_FOUND, f"uv is needed for {why}", next_step=step)
    return found


def run_installer(
    source: Path,
    *command: str,
    said: Callable[[str], None] = lambda line: None,
    environment: Mapping[str, str] | None = None,
    advice: str = "",
) -> str:
    """The command's output. ``said`` gets each line of it at once. By default, it has the owner's variables.

    It runs next to ``source``. If it fails, this raises :class:`RefusedError` (``BUNDLE``) with the ``advice``.
    """
    output = []
    with tempfile.TemporaryFile() as errors:
        with subprocess.Popen(
            command,
            cwd=source.parent,
            env=child_environment() if environment is None else environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
            encoding="utf-8",
            errors="replace",
        ) as process:
            for line in process.stdout or ():
                output.append(line)
                said(line)
        errors.seek(0)
        complaints = errors.read().decode(errors="replace")
    if process.returncode:
        lines = [line.strip() for line in complaints.splitlines() if not line.startswith("WARNING")]
        raise RefusedError(
            Reason.BUNDLE,
            f"the packages of {source.name} cannot be found",
            actual=_LEFT_OUT.sub("", " ".join(lines))[-600:],
            next_step=f"{advice} To use only the worker's packages, set packages = false.".lstrip(),
        )
    return "".join(output)


def sources_for_uv(uv: str, source: Path, requirements: Path | None = None) -> PipSources:
    """pip's sources, unless the requirements name an index or the owner has configured sources for uv."""
    inputs = local_inputs(requirements, {requirements}) if requirements else []
    files = (data for data in inputs if isinstance(data, bytes))
    if any(map(_NAMES_INDEX.search, files)) or _has_own_sources(uv, source):
        return PipSources({})
    # The verbosity cancels any setting "quiet", with which pip would list nothing. The list contains passwords, so
    # it must not reach the owner's log file.
    command = sys.executable, "-I", "-m", "pip", "config", "list", "-vvv", f"--log={os.devnull}"
    return PipSources.parse(run_installer(source, *command))


def _has_own_sources(uv: str, source: Path) -> bool:
    """Whether the owner's settings change where uv looks. Without requirements, uv prints only its sources."""
    options = f"--python={sys.executable}", "--no-header", "--emit-index-url", "--emit-find-links"
    command = uv, "pip", "compile", "-", *options
    without_settings = {name: value for name, value in child_environment().items() if not name.startswith("UV_")}
    defaults = run_installer(source, *command, "--no-config", "--no-cache", environment=without_settings)
    return _SOURCE_LINE.findall(run_installer(source, *command)) != _SOURCE_LINE.findall(defaults)


def local_inputs(source: Path, seen: set[Path]) -> list[object]:
    """Everything on this machine that the resolution depends on: the file, those it includes, and local wheels."""
    data = read_bytes(source, source.name)
    out: list[object] = [data]
    for word in re.findall(r"(?:-[rcf]|file://)?([^\s=\"']+)", data.decode(errors="replace")):
        path = source.parent / word
        if os.path.isdir(path) or (os.path.isfile(path) and path.suffix == ".whl"):
            wheels = sorted(path.glob("*.whl")) if path.is_dir() else [path]
            out += [(str(wheel), wheel.stat().st_size, wheel.stat().st_mtime_ns) for wheel in wheels]
        elif os.path.isfile(path) and path.resolve() not in seen:
            seen.add(path.resolve())
            out += local_inputs(path, seen)
    return out

"""Finds the wheels that a job needs, with the owner's pip and its configuration, and caches them.

Only wheels are taken from an index, so that no downloaded code runs next to the owner's keys. pip evaluates markers for
the machine on which it runs. If the worker differs from it, uv first pins the requirements for the worker.
"""

from __future__ import annotations

import hashlib
import io
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from keyquorum.cluster.progress import Progress, ProgressCallback, Stage, silent
from keyquorum.jobs.folders.attachments.cache import cache_folder
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.pinned_file import PinnedFile
from keyquorum.jobs.folders.attachments.pip_sources import PipSources
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.attachments import SOFTWARE
from keyquorum_runtime.disk.atomic import publish
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.system.children import child_environment

_LOCKS = ("pylock.toml", "uv.lock", "poetry.lock", "pdm.lock")
_GLIBC_MINOR = 34  # Debian 12, Ubuntu 22.04 and RHEL 9 have at least glibc 2.34
_NAME_BYTES = 100
_WHEEL = re.compile(r"([^-]+-[^-]+)-((?:[^-]+-){2,3}[^-]+)\.whl")
_BUILD = 'If a package has no wheel, run `pip wheel -r requirements.txt -w wheels` and set packages = "wheels".'
_RESOLVING = re.compile(r"Collecting ([\w.-]+)")
_DOWNLOADING = re.compile(
    r"\s*(?:Downloading|Using cached|Processing) (?:\S*/)?([\w.+!%-]+\.whl(?: \([\w. ]+\))?)(?:\s|$)"
)
_NAMES_INDEX = re.compile(rb"(?m)^\s*(-i|--index-url)\b")
_SOURCE_LINE = re.compile(r"(?m)^--(?:index-url|extra-index-url|find-links|no-index).*")
_LEFT_OUT = re.compile(r" \(from versions: .*?\)|(?<=://)\S*@|(?<=be cast to integer value) as \S+")
"""Errors omit lists of versions, logins, and the part of a password before a slash, which pip takes for a port."""
_MAIN_GROUPS = frozenset({"main", "default"})
_NO_WHEELS = frozenset({"directory", "vcs", "archive", "git", "path", "url"})


@dataclass(frozen=True, slots=True)
class Target:
    """The worker's Python and processor. The defaults are this machine's; x86_64 if it does not run Linux."""

    python: str = f"{sys.version_info.major}.{sys.version_info.minor}"
    architecture: str = platform.machine() if sys.platform == "linux" else "x86_64"


def find_packages(folder: Path, setting: str | bool) -> Path | None:
    """The file or folder that names the job's packages. ``setting`` is a path, or whether to look for one."""
    if isinstance(setting, bool):
        if setting and any((folder / "wheels").glob("*.whl")):
            return folder / "wheels"
        return _first(folder, (*_LOCKS, "requirements.txt")) if setting else None
    path = folder / Path(setting).expanduser()
    found = _first(path.parent, _LOCKS) if path.name == "pyproject.toml" else path
    if found is None or not os.path.exists(found):
        expected = str(found or f"one of {', '.join(_LOCKS)} next to {path}")
        raise UnavailableError(Reason.NOT_FOUND, "the job's packages are missing", expected=expected)
    return found


def wheels_for(
    source: Path, target: Target, *, resolve: bool = True, progress: ProgressCallback = silent
) -> list[FolderFile]:
    """The wheels as files of the bundle. Raises :class:`RefusedError` (``BUNDLE``) and :class:`UnavailableError`.

    Without ``resolve``, pip takes only the listed packages, and follows none of their dependencies.
    """
    try:
        folder = source if source.is_dir() else _download(source.absolute(), target, resolve, progress)
        paths = sorted(path for path in folder.iterdir() if path.name.endswith((".whl", ".tar.gz", ".zip")))
        return [
            FolderFile(_name(path.name), path.stat().st_size, partial(io.FileIO, path), origin=(str(path), 0))
            for path in paths
        ]
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, "the job's wheels cannot be read or stored", actual=str(error)) from None


def _first(folder: Path, names: tuple[str, ...]) -> Path | None:
    return next((folder / name for name in names if (folder / name).is_file()), None)


def _name(file_name: str) -> str:
    """``NAME-VERSION/TAGS.whl``. The last platform tags are dropped if they do not fit into a bundle's header."""
    match = _WHEEL.fullmatch(file_name)
    if match is None:
        raise RefusedError(Reason.BUNDLE, "a package is not a wheel", actual=file_name, next_step=_BUILD)
    tags = match[2]
    while len(f"{tags}.whl") > _NAME_BYTES:
        tags = tags.rpartition(".")[0]
    return f"{SOFTWARE}{match[1]}/{tags}.whl"


def _download(source: Path, target: Target, resolve: bool, progress: ProgressCallback) -> Path:
    """The cache's folder with the wheels. The same requirements give the same wheels until it is deleted."""
    cache = cache_folder("wheels")
    place = cache / hashlib.sha256(repr((target, _inputs(source, {source}))).encode()).hexdigest()[:32]
    place = place if resolve else place.with_suffix(".listed")
    if place.is_dir():
        return place
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as temporary:
        wheels = Path(temporary, "wheels")
        wheels.mkdir()
        progress(Progress(Stage.PACKAGES, 0, 0, source.name, "resolving"))
        pinned = PinnedFile(Path(temporary, "pinned.txt"))
        is_pinned = _pin(source, target, pinned)
        glibcs = [*(f"_2_{minor}" for minor in range(_GLIBC_MINOR, 4, -1)), "2014"]
        systems = [*(f"manylinux{each}" for each in glibcs), "linux"]
        report = _run(
            source,
            *(sys.executable, "-I", "-m", "pip", "download", "--disable-pip-version-check", "--no-input"),
            *("--only-binary=:all:", f"--dest={wheels}", f"--python-version={target.python}"),
            *(f"--platform={system}_{target.architecture}" for system in systems),
            *(() if resolve and not is_pinned else ("--no-deps",)),
            *("-r", str(pinned.path if is_pinned else source)),
            said=_following(progress),
            environment=pinned.environment,
        )
        _check_complete(report, wheels)
        try:
            publish(wheels, place, move="rename", durable=False)
        except OSError:
            if not place.is_dir():  # otherwise another process was faster
                raise
    return place


def _following(progress: ProgressCallback) -> Callable[[str], None]:
    """Turns pip's lines into reports. They name only packages and files: a URL can contain a password."""
    counts = {"resolving": 0, "downloading": 0}

    def said(line: str) -> None:
        found = _RESOLVING.match(line) or _DOWNLOADING.match(line)
        if found:
            step = "resolving" if found.re is _RESOLVING else "downloading"
            counts[step] += 1
            progress(Progress(Stage.PACKAGES, counts[step], 0, found[1], step))

    return said


def _check_complete(report: str, wheels: Path) -> None:
    """pip reports success for a project in a local folder, but saves nothing for it."""
    names = re.findall(r"^Successfully downloaded (.*)", report, re.MULTILINE)
    saved = {_normal(path.name.partition("-")[0]) for path in wheels.glob("*.whl")}
    if missing := sorted(name for name in " ".join(names).split() if _normal(name) not in saved):
        raise RefusedError(Reason.BUNDLE, "a package is not a wheel", actual=", ".join(missing), next_step=_BUILD)


def _normal(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def _inputs(source: Path, seen: set[Path]) -> list[object]:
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
            out += _inputs(path, seen)
    return out


def _pin(source: Path, target: Target, pinned: PinnedFile) -> bool:
    """Write exact requirements to ``pinned``. Returns false if pip can resolve ``source`` by itself."""
    locked = source.suffix in (".lock", ".toml")
    if source.name == "uv.lock":
        pinned.write(_run(source, _uv("uv.lock"), "export", "--frozen", "--no-dev", "--no-emit-project"))
    elif locked:
        pinned.write("\n".join(locked_requirements(read_bytes(source, source.name), source.name)))
    if target == Target() and platform.system() == "Linux":
        return locked
    given = pinned.path if locked else source
    hashed = b"--hash" in given.read_bytes()
    uv = _uv("a worker with another Python or system than this machine")
    sources = _sources_for(uv, source, given)
    compiled = _run(
        source,
        *(uv, "pip", "compile", str(given)),
        *(f"--python={sys.executable}", f"--python-version={target.python}", "--only-binary=:all:"),
        f"--python-platform={target.architecture}-manylinux_2_{_GLIBC_MINOR}",
        *("--emit-index-url", "--emit-find-links", "--no-annotate", *(["--no-deps"] if hashed else [])),
        *sources.uv_options(),
        environment=sources.uv_environment(pinned.environment, source.parent),
    )
    compiled = sources.without_own(compiled)
    pinned.write(_with_hashes(compiled, given.read_text("utf-8-sig")) if hashed else compiled)
    return True


def _sources_for(uv: str, source: Path, requirements: Path) -> PipSources:
    """pip's sources, unless the requirements name an index or the owner has configured sources for uv."""
    files = (data for data in _inputs(requirements, {requirements}) if isinstance(data, bytes))
    if any(map(_NAMES_INDEX.search, files)) or _has_own_sources(uv, source):
        return PipSources({})
    # The verbosity cancels any setting "quiet", with which pip would list nothing. The list contains passwords, so
    # it must not reach the owner's log file.
    command = sys.executable, "-I", "-m", "pip", "config", "list", "-vvv", f"--log={os.devnull}"
    return PipSources.parse(_run(source, *command))


def _has_own_sources(uv: str, source: Path) -> bool:
    """Whether the owner's settings change where uv looks. Without requirements, uv prints only its sources."""
    options = f"--python={sys.executable}", "--no-header", "--emit-index-url", "--emit-find-links"
    command = uv, "pip", "compile", "-", *options
    without_settings = {name: value for name, value in child_environment().items() if not name.startswith("UV_")}
    defaults = _run(source, *command, "--no-config", "--no-cache", environment=without_settings)
    return _SOURCE_LINE.findall(_run(source, *command)) != _SOURCE_LINE.findall(defaults)


def _with_hashes(compiled: str, given: str) -> str:
    """Give uv's pins the owner's own hashes again. pip then refuses every other file."""
    hashes: dict[str, list[str]] = {}
    for name, rest in re.findall(r"^(\w[\w.-]*)(.*)", given.replace("\\\n", " "), re.MULTILINE):
        hashes.setdefault(_normal(name), []).extend(re.findall(r"--hash[= ]\S+", rest))
    pins = re.sub(r"(?m)^(\w[\w.-]*).*", lambda pin: " ".join([pin[0], *hashes.get(_normal(pin[1]), [])]), compiled)
    return f"--require-hashes\n{pins}"


def _uv(why: str) -> str:
    found = shutil.which("uv", path=str(Path(sys.executable).parent)) or shutil.which("uv")
    if found is None:
        raise UnavailableError(Reason.NOT_FOUND, f"uv is needed for {why}", next_step="Run `pip install uv`.")
    return found


def _run(
    source: Path,
    *command: str,
    said: Callable[[str], None] = lambda line: None,
    environment: Mapping[str, str] | None = None,
) -> str:
    """The command's output. ``said`` gets each line of it at once. By default, it has the owner's variables."""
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
            next_step=f"{_BUILD} To use only the worker's packages, set packages = false in job.toml.",
        )
    return "".join(output)


def locked_requirements(data: bytes, what: str) -> list[str]:
    """Converts a lock file of pip (``pylock.toml``, PEP 751), Poetry or PDM to requirements with hashes.

    Development and optional packages are left out. Raises :class:`MalformedError`.
    """
    lock: dict[str, Any] = parse_toml(data, what).rest()
    try:
        packages = lock["packages"] if "lock-version" in lock else lock["package"]
        return [line for package in packages for line in _locked_lines(package, what)]
    except (AttributeError, KeyError, TypeError):
        raise MalformedError(Reason.MALFORMED, f"{what} is not a lock file of pip, Poetry or PDM") from None


def _locked_lines(package: dict[str, Any], what: str) -> Iterator[str]:
    itself = package.get("directory", {}).get("path") == "."
    if itself or package.get("optional") or _MAIN_GROUPS.isdisjoint(package.get("groups", _MAIN_GROUPS)):
        return
    source = package.get("source", {})
    hashes = [f"sha256:{wheel['hashes']['sha256']}" for wheel in package.get("wheels", ())]
    hashes += [file["hash"] for file in package.get("files", ())]
    if not hashes or not _NO_WHEELS.isdisjoint(package) or source.get("type", "legacy") != "legacy":
        raise MalformedError(
            Reason.UNSUPPORTED,
            f"{what} has a package that is not a wheel from an index",
            actual=ascii(package["name"])[:80],
            next_step='Build all packages with `pip wheel -w wheels .`, and set packages = "wheels" in job.toml.',
        )
    if source:
        yield f"--extra-index-url {source['url']}"
    marker = package.get("marker") or package.get("markers")
    marker = marker.get("main") if isinstance(marker, dict) else marker
    condition = f" ; {marker}" if marker else ""
    yield f"{package['name']}=={package['version']}{condition} " + " ".join(f"--hash={each}" for each in hashes)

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
import sys
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from keyquorum.cluster.progress import Progress, ProgressCallback, Stage, silent
from keyquorum.jobs.folders.attachments.cache import cache_folder
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.installers import find_uv, local_inputs, run_installer, sources_for_uv
from keyquorum.jobs.folders.attachments.pinned_file import PinnedFile
from keyquorum.jobs.folders.attachments.target import Target
from keyquorum.jobs.folders.attachments.uv_project import PYPROJECT, UV_LOCK, LockedWheels, installs_something
from keyquorum.jobs.folders.attachments.wheel_hosts import log_option, note_hosts, noted_hosts
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.attachments import SOFTWARE
from keyquorum_runtime.disk.atomic import publish
from keyquorum_runtime.disk.files import read_bytes

_LOCKS = ("pylock.toml", UV_LOCK, "poetry.lock", "pdm.lock")
_NAME_BYTES = 100
_WHEEL = re.compile(r"([^-]+-[^-]+)-((?:[^-]+-){2,3}[^-]+)\.whl")
_RESOLVING = re.compile(r"Collecting ([\w.-]+)")
_DOWNLOADING = re.compile(
    r"\s*(?:Downloading|Using cached|Processing) (?:\S*/)?([\w.+!%-]+\.whl(?: \([\w. ]+\))?)(?:\s|$)"
)
_MAIN_GROUPS = frozenset({"main", "default"})
_NO_WHEELS = frozenset({"directory", "vcs", "archive", "git", "path", "url"})


def find_packages(folder: Path, setting: str | bool) -> Path | None:
    """The file or folder that names the job's packages. ``setting`` is a path, or whether to look for one."""
    if isinstance(setting, bool):
        if setting and any((folder / "wheels").glob("*.whl")):
            return folder / "wheels"
        return (_first(folder, (*_LOCKS, "requirements.txt")) or _project_in(folder)) if setting else None
    path = folder / Path(setting).expanduser()
    found = (_first(path.parent, _LOCKS) if path.name == PYPROJECT else None) or path
    if not os.path.exists(found):
        step = "Correct `packages`. Its path starts at the folder that has job.toml or service.toml."
        raise UnavailableError(Reason.NOT_FOUND, "the job's packages are missing", expected=str(found), next_step=step)
    return found


def _project_in(folder: Path) -> Path | None:
    """A link is not read here, because the folder may be another party's."""
    path = folder / PYPROJECT
    return path if path.is_symlink() or installs_something(folder) else None


def is_uv_project(source: Path) -> bool:
    """Whether only uv can tell which packages this result of :func:`find_packages` means."""
    return source.name in (UV_LOCK, PYPROJECT) and not source.is_dir()


def wheels_for(
    source: Path | LockedWheels, target: Target, *, resolve: bool = True, progress: ProgressCallback = silent
) -> list[FolderFile]:
    """The wheels as files of the bundle. Raises :class:`RefusedError` (``BUNDLE``) and :class:`UnavailableError`.

    Without ``resolve``, pip takes only the listed packages, and follows none of their dependencies.
    """
    try:
        if isinstance(source, LockedWheels):
            folder = _download_locked(source, target, progress)
        else:
            folder = source if source.is_dir() else _download(source.absolute(), target, resolve, progress)
        paths = sorted(path for path in folder.iterdir() if path.name.endswith((".whl", ".tar.gz", ".zip")))
        found_on = {} if folder == source else noted_hosts(folder)
        listed_by = source.hosts if isinstance(source, LockedWheels) else {}
        return [
            _wheel(path, *found_on.get(path.name, ()), listed_by.get(_normal(path.name.partition("-")[0]), ""))
            for path in paths
        ]
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, "the job's wheels cannot be read or stored", actual=str(error)) from None


def _wheel(path: Path, *hosts: str) -> FolderFile:
    name, size, known = _name(path.name), path.stat().st_size, frozenset(hosts) - {""}
    return FolderFile(name, size, partial(io.FileIO, path), origin=(str(path), 0), hosts=known)


def _first(folder: Path, names: tuple[str, ...]) -> Path | None:
    return next((folder / name for name in names if (folder / name).is_file()), None)


def _name(file_name: str) -> str:
    """``NAME-VERSION/TAGS.whl``. The last platform tags are dropped if they do not fit into a bundle's header."""
    match = _WHEEL.fullmatch(file_name)
    if match is None:
        step = f"Replace it by the result of `pip wheel --no-deps {file_name}`."
        raise RefusedError(Reason.BUNDLE, "a package is not a wheel", actual=file_name, next_step=step)
    tags = match[2]
    while len(f"{tags}.whl") > _NAME_BYTES:
        tags = tags.rpartition(".")[0]
    return f"{SOFTWARE}{match[1]}/{tags}.whl"


def _download(source: Path, target: Target, resolve: bool, progress: ProgressCallback) -> Path:
    def fill(wheels: Path, pinned: PinnedFile) -> None:
        progress(Progress(Stage.PACKAGES, 0, 0, source.name, "resolving"))
        is_pinned = _pin(source, target, pinned)
        options = ["-r", str(pinned.path if is_pinned else source)]
        options += [] if resolve and not is_pinned else ["--no-deps"]
        _pip_download(source, target, wheels, pinned, progress, *options)

    return _cached((target, local_inputs(source, {source})), "" if resolve else ".listed", fill)


def _download_locked(locked: LockedWheels, target: Target, progress: ProgressCallback) -> Path:
    def fill(wheels: Path, pinned: PinnedFile) -> None:
        indexes = [f"--extra-index-url {url}" for url in locked.indexes]
        # If one line of a file has a hash, pip wants one in each. Some indexes publish none.
        for is_hashed in (True, False):
            if lines := [line for line in locked.requirements if (" --hash=" in line) == is_hashed]:
                pinned.write("\n".join([*indexes, *lines]))
                _pip_download(locked.source, target, wheels, pinned, progress, "--no-deps", "-r", str(pinned.path))

    return _cached((target, locked.requirements), ".locked", fill)


def _cached(inputs: object, suffix: str, fill: Callable[[Path, PinnedFile], None]) -> Path:
    """The cache's folder with the wheels. The same inputs give the same wheels until it is deleted."""
    cache = cache_folder("wheels")
    place = cache / (hashlib.sha256(repr(inputs).encode()).hexdigest()[:32] + suffix)
    if place.is_dir():
        return place
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as temporary:
        wheels = Path(temporary, "wheels")
        wheels.mkdir()
        fill(wheels, PinnedFile(Path(temporary, "pinned.txt")))
        try:
            publish(wheels, place, move="rename", durable=False)
        except OSError:
            if not place.is_dir():  # otherwise another process was faster
                raise
    return place


def _pip_download(
    source: Path, target: Target, wheels: Path, pinned: PinnedFile, progress: ProgressCallback, *options: str
) -> None:
    report = run_installer(
        source,
        *(sys.executable, "-I", "-m", "pip", "download", "--disable-pip-version-check", "--no-input"),
        *("--only-binary=:all:", f"--dest={wheels}", f"--python-version={target.python}", log_option()),
        *(f"--platform={system}" for system in target.platforms),
        *options,
        said=_following(progress),
        environment=pinned.environment,
        advice=_how_to_build(source),
    )
    _check_complete(source, report, wheels)
    note_hosts(wheels, report)


def _how_to_build(source: Path) -> str:
    if is_uv_project(source):  # uv has found a wheel of each package
        return "pip downloads the wheels that uv has chosen, so check that pip reaches their index."
    packages = "." if source.suffix in (".lock", ".toml") else f"-r {source.name}"
    return f'If a package has no wheel, run `pip wheel {packages} -w wheels` and set packages = "wheels".'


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


def _check_complete(source: Path, report: str, wheels: Path) -> None:
    """pip reports success for a project in a local folder, but saves nothing for it."""
    names = re.findall(r"^Successfully downloaded (.*)", report, re.MULTILINE)
    saved = {_normal(path.name.partition("-")[0]) for path in wheels.glob("*.whl")}
    if missing := sorted(name for name in " ".join(names).split() if _normal(name) not in saved):
        step = _how_to_build(source)
        raise RefusedError(Reason.BUNDLE, "a package is not a wheel", actual=", ".join(missing), next_step=step)


def _normal(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def _pin(source: Path, target: Target, pinned: PinnedFile) -> bool:
    """Write exact requirements to ``pinned``. Returns false if pip can resolve ``source`` by itself."""
    locked = source.suffix in (".lock", ".toml")
    if locked:
        pinned.write("\n".join(locked_requirements(read_bytes(source, source.name), source.name)))
    if target == Target() and platform.system() == "Linux":
        return locked
    given = pinned.path if locked else source
    hashed = b"--hash" in given.read_bytes()
    uv = find_uv("a worker with another Python or system than this machine")
    sources = sources_for_uv(uv, source, given)
    compiled = run_installer(
        source,
        *(uv, "pip", "compile", str(given), *target.uv_options),
        *("--emit-index-url", "--emit-find-links", "--no-annotate", *(["--no-deps"] if hashed else [])),
        *sources.uv_options(),
        environment=sources.uv_environment(pinned.environment, source.parent),
        advice=_how_to_build(source),
    )
    compiled = sources.without_own(compiled)
    pinned.write(_with_hashes(compiled, given.read_text("utf-8-sig")) if hashed else compiled)
    return True


def _with_hashes(compiled: str, given: str) -> str:
    """Give uv's pins the owner's own hashes again. pip then refuses every other file."""
    hashes: dict[str, list[str]] = {}
    for name, rest in re.findall(r"^(\w[\w.-]*)(.*)", given.replace("\\\n", " "), re.MULTILINE):
        hashes.setdefault(_normal(name), []).extend(re.findall(r"--hash[= ]\S+", rest))
    pins = re.sub(r"(?m)^(\w[\w.-]*).*", lambda pin: " ".join([pin[0], *hashes.get(_normal(pin[1]), [])]), compiled)
    return f"--require-hashes\n{pins}"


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

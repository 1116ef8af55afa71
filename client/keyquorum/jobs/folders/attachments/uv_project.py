"""Asks uv what ``uv run`` would install for a project. This trusts the project: uv may run its build backend."""

from __future__ import annotations

import hashlib
import os
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, unquote, urlsplit, urlunsplit

from packaging.markers import Marker
from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.utils import parse_wheel_filename

from keyquorum.jobs.folders.attachments.cache import cache_folder, noted
from keyquorum.jobs.folders.attachments.installers import find_uv, run_installer, sources_for_uv
from keyquorum.jobs.folders.attachments.target import Target
from keyquorum.jobs.folders.attachments.wheel_hosts import host_of
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.system.children import child_environment

PYPROJECT: Final = "pyproject.toml"
UV_LOCK: Final = "uv.lock"
_PYPI: Final = "files.pythonhosted.org"
_STALE: Final = re.compile(r"lockfile .* needs to be updated|No solution found")  # uv resolves only for a stale lock
_NO_WHEEL: Final = re.compile(r"(?:Wheels are required|Wheels are available|only found wheels) for `([\w.-]+)`")
_INDEX_WITH_LOGIN: Final = re.compile(r"(?m)^--(?:extra-)?index-url (\S+://\S+@\S+)$")


@dataclass(frozen=True, slots=True, kw_only=True)
class ProjectParts:
    """The optional parts of a project that a job gets, as with uv's options of these names."""

    extras: tuple[str, ...] = ()
    groups: tuple[str, ...] = ()
    default_groups: bool = True


@dataclass(frozen=True, slots=True, repr=False)
class LockedWheels:
    """Exactly the wheels for one target, as lines of a requirements file. ``indexes`` can contain passwords."""

    source: Path
    requirements: tuple[str, ...]
    indexes: tuple[str, ...] = ()
    hosts: Mapping[str, str] = field(default_factory=dict)
    """The host of each package's index, by the package's normalised name."""


@dataclass(frozen=True, slots=True)
class ResolvedProject:
    """A project's dependencies, and the folders of its own packages: itself, workspace members and other paths."""

    wheels: LockedWheels
    folders: tuple[Path, ...]


def read_pyproject(folder: Path) -> dict[str, Any]:
    """Empty if the folder has none. Raises :class:`MalformedError`."""
    path = folder / PYPROJECT
    return parse_toml(read_bytes(path, PYPROJECT), PYPROJECT).rest() if path.is_file() else {}


def installs_something(folder: Path) -> bool:
    """Whether the folder's ``pyproject.toml`` has more than the settings of tools."""
    pyproject = read_pyproject(folder)
    project = _table(pyproject, "project")
    needs = project.get("dependencies") or project.get("optional-dependencies") or project.get("dynamic")
    is_workspace = "workspace" in _table(pyproject, "tool", "uv")
    return bool(needs or pyproject.get("dependency-groups") or is_workspace or _is_package(pyproject))


def resolve_project(source: Path, target: Target, parts: ProjectParts) -> ResolvedProject:
    """``source`` is a ``pyproject.toml`` or a ``uv.lock``. No lock file is written or changed.

    Raises :class:`RefusedError` (``BUNDLE``), also for a stale lock and for a package without a wheel.
    """
    source = Path(os.path.realpath(source.parent), source.name)
    folder, uv = source.parent, find_uv(source.name)
    pyproject = read_pyproject(folder)
    _require_python(pyproject, target)
    workspace = Path(run_installer(source, uv, "workspace", "dir").strip())
    if (workspace / UV_LOCK).is_file():
        packages, folders = _export(uv, source, target, parts, read_pyproject(workspace)), []
    else:
        packages = _compile(uv, source, target, parts, pyproject)
        folders = [folder] if _is_package(pyproject) else []
    requirements = []
    for package in packages:
        if "marker" in package and not Marker(package["marker"]).evaluate(target.markers):
            continue
        if "directory" in package:
            folders.append(Path(os.path.realpath(folder / package["directory"]["path"])))
        else:
            requirements.append(_requirement(package, folder, target))
    is_private = any(" @ http" in line for line in requirements)
    indexes = tuple(_indexes_with_logins(uv, source, workspace)) if is_private else ()
    hosts = {package["name"]: host_of(_index_of(package)) for package in packages}
    return ResolvedProject(LockedWheels(source, tuple(requirements), indexes, hosts), tuple(sorted(set(folders))))


def _index_of(package: Mapping[str, Any]) -> str:
    """Without a lock, uv names only the wheels' own URLs."""
    return str(package.get("index") or next((wheel.get("url", "") for wheel in package.get("wheels", ())), ""))


def _table(document: Mapping[str, Any], *names: str) -> Mapping[str, Any]:
    """A table that is missing or malformed counts as empty. uv reports the mistake."""
    for name in names:
        document = inner if isinstance(inner := document.get(name), dict) else {}
    return document


def _is_package(pyproject: Mapping[str, Any]) -> bool:
    return "project" in pyproject and bool(_table(pyproject, "tool", "uv").get("package", "build-system" in pyproject))


def _allows(pyproject: Mapping[str, Any], python: str) -> bool:
    """Whether ``requires-python`` allows some release of this Python, such as ``3.13``."""
    try:
        allowed = SpecifierSet(str(_table(pyproject, "project").get("requires-python", "")))
    except InvalidSpecifier:
        raise MalformedError(Reason.MALFORMED, f"{PYPROJECT} has a bad requires-python") from None
    return any(f"{python}.{patch}" in allowed for patch in range(40))


def _require_python(pyproject: Mapping[str, Any], target: Target) -> None:
    if not _allows(pyproject, target.python):
        raise RefusedError(
            Reason.BUNDLE,
            f"the project does not run on Python {target.python}",
            expected=f"requires-python {pyproject['project']['requires-python']}",
            next_step='Set `python` in job.toml or service.toml to the worker\'s version, such as python = "3.13".',
        )


def _choices(parts: ProjectParts) -> list[str]:
    return [*(f"--extra={name}" for name in parts.extras), *(f"--group={name}" for name in parts.groups)]


def _export(
    uv: str, source: Path, target: Target, parts: ProjectParts, workspace: Mapping[str, Any]
) -> list[dict[str, Any]]:
    """uv gets only its own settings here. With pip's indexes, it would call the lock stale."""
    options = _choices(parts) + ([] if parts.default_groups else ["--no-default-groups"])
    # Without requires-python, the lock fits only the Python that uv chooses by itself.
    is_bounded = "requires-python" in _table(workspace, "project")
    if is_bounded and _allows(workspace, Target().python) and _allows(read_pyproject(source.parent), Target().python):
        options.append(f"--python={sys.executable}")
    environment = {name: value for name, value in child_environment().items() if name != "UV_FROZEN"}
    try:
        lock = run_installer(
            source, uv, "export", "--locked", "--format=pylock.toml", *options, environment=environment
        )
    except RefusedError as error:
        if not _STALE.search(str(error.actual)):
            raise
        stale = f"{UV_LOCK} does not match {PYPROJECT}"
        raise RefusedError(Reason.BUNDLE, stale, actual=error.actual, next_step="Run `uv lock`.") from None
    return _packages(lock)


def _compile(
    uv: str, source: Path, target: Target, parts: ProjectParts, pyproject: Mapping[str, Any]
) -> list[dict[str, Any]]:
    """uv prefers the versions of its last answer, so that an unchanged project gets the same wheels again."""
    cache = cache_folder("wheels")
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    last = cache / f"{hashlib.sha256(repr((source.parent, target, parts)).encode()).hexdigest()[:32]}.toml"
    defaults = _default_groups(pyproject) if parts.default_groups else []
    sources = sources_for_uv(uv, source)
    with tempfile.TemporaryDirectory(dir=cache) as temporary:
        answer = Path(temporary, "pylock.toml")
        if last.is_file():
            answer.write_bytes(read_bytes(last, last.name))
        try:
            lock = run_installer(
                source,
                *(uv, "pip", "compile", PYPROJECT, f"--output-file={answer}", "--no-header", *target.uv_options),
                *(*_choices(parts), *(f"--group={name}" for name in defaults), *sources.uv_options()),
                environment=sources.uv_environment(child_environment(), source.parent),
            )
        except RefusedError as error:
            if name := _NO_WHEEL.search(str(error.actual)):
                raise _no_wheel(name[1], name[1], target) from None
            raise
        replace_file(last, lock.encode(), mode=0o600, durable=False)
        return [_with_absolute_paths(package, answer.parent) for package in _packages(lock)]


def _default_groups(pyproject: Mapping[str, Any]) -> list[str]:
    groups = _table(pyproject, "dependency-groups")
    chosen = _table(pyproject, "tool", "uv").get("default-groups", ["dev"] if "dev" in groups else [])
    return list(groups if chosen == "all" else chosen)


def _packages(lock: str) -> list[dict[str, Any]]:
    fields: dict[str, Any] = parse_toml(lock.encode(), "uv's list of packages").rest()
    return list(fields.get("packages", ()))


def _with_absolute_paths(package: dict[str, Any], base: Path) -> dict[str, Any]:
    for place in (package.get("directory", {}), package.get("archive", {}), *package.get("wheels", ())):
        if "path" in place:
            place["path"] = os.path.normpath(base / place["path"])
    return package


def _requirement(package: Mapping[str, Any], folder: Path, target: Target) -> str:
    """pip finds PyPI's files by their hashes, also in a mirror. It gets each other file from where uv has found it."""
    name = package["name"]
    fitting = {}
    for file in (*package.get("wheels", ()), package.get("archive", {})):
        file_name = unquote(urlsplit(file.get("url", "")).path or file.get("path", "")).rpartition("/")[2]
        if file_name.endswith(".whl") and (rank := target.rank(parse_wheel_filename(file_name)[3])) is not None:
            fitting[rank] = file
    if not fitting:
        raise _no_wheel(name, _origin(package), target)
    file = fitting[min(fitting)]
    url, digest = urlsplit(file.get("url", "")), file.get("hashes", {}).get("sha256")
    if url.scheme in ("", "file"):
        path = folder / (unquote(url.path) or file["path"])
        return f"{name} @ {path.as_uri()} --hash=sha256:{digest or _sha256(path)}"
    wanted = f"{name}=={package['version']}" if url.hostname == _PYPI else f"{name} @ {file['url']}"
    return f"{wanted} --hash=sha256:{digest}" if digest else wanted


def _sha256(path: Path) -> str:
    def read() -> bytes:
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").digest()

    return noted(path, "sha256", read).hex()


def _origin(package: Mapping[str, Any]) -> str:
    """What ``pip wheel`` needs to build the package. A URL can contain a password, so the message has none."""
    if "vcs" in package:
        return f"git+URL@{package['vcs']['commit-id']}"
    return "ARCHIVE" if "archive" in package else f"{package['name']}=={package.get('version', '*')}"


def _no_wheel(name: str, origin: str, target: Target) -> RefusedError:
    return RefusedError(
        Reason.BUNDLE,
        f"the package {name} has no wheel for {target}",
        next_step=f"Build one on such a machine with `pip wheel --no-deps -w vendor {origin}`, and run "
        "`uv add vendor/FILE.whl`. If only development needs the package, set default_groups = false.",
    )


def _indexes_with_logins(uv: str, source: Path, workspace: Path) -> Iterator[str]:
    """pip uses the login of an index for the files on that host, but does not read uv's settings."""
    command = uv, "pip", "compile", "-", f"--python={sys.executable}", "--no-header", "--emit-index-url"
    yield from _INDEX_WITH_LOGIN.findall(run_installer(source, *command))
    for folder in dict.fromkeys((source.parent, workspace)):
        for index in _table(read_pyproject(folder), "tool", "uv").get("index", ()):
            prefix = "UV_INDEX_" + re.sub(r"[^A-Z0-9]", "_", index.get("name", "").upper())
            login = [quote(os.environ.get(f"{prefix}_{part}", ""), safe="") for part in ("USERNAME", "PASSWORD")]
            if any(login):
                url = urlsplit(index["url"])
                yield urlunsplit(url._replace(netloc=f"{':'.join(login)}@{url.netloc.rpartition('@')[2]}"))

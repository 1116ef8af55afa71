"""Installs a project's own packages into the job's files, as ``uv run`` does into its environment.

They do not travel as wheels, because a manifest under a grant shows the names and digests of those, and because each
edit would make the worker install all packages again (docs/spec/bundle.md, "A project's own packages").

Invariant: a build backend sees only a copy of the files that the selection sends.
"""

from __future__ import annotations

import configparser
import hashlib
import io
import os
import re
import shutil
import sys
import tempfile
import zipfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from packaging.utils import parse_wheel_filename

from keyquorum.jobs.folders.attachments.cache import cache_folder
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.installers import find_uv, run_installer, sources_for_uv
from keyquorum.jobs.folders.attachments.target import Target
from keyquorum.jobs.folders.attachments.uv_project import PYPROJECT, read_pyproject
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.attachments import PROJECT, PROJECT_COMMANDS, PROJECT_MODULES
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.system.children import child_environment

_LARGE_BYTES: Final = 8 << 20
_SHEBANG: Final = b"#!/usr/bin/env python"
_COMMAND: Final = (
    "\nimport sys\nfrom {module} import {first}\n\nif __name__ == '__main__':\n    sys.exit({function}())\n"
)
_ENTRY_POINT: Final = re.compile(r"([\w.]+)\s*:\s*((\w+)[\w.]*)")
_READ_PATHS: Final = b"import os\nimport site\n\nsite.addsitedir(os.path.dirname(__file__))\n"
"""Python itself reads no ``.pth`` file in a folder of PYTHONPATH."""


@dataclass(frozen=True, slots=True)
class OwnPackage:
    """A package's folder, and its selected files by their names in it."""

    folder: Path
    files: Mapping[str, FolderFile]
    place: str | None
    """The start of these files' names in the job. None if the package is outside of the job's folder."""


def install_own(packages: Sequence[OwnPackage], target: Target) -> tuple[list[FolderFile], bool]:
    """The files to add to the job's, and whether they have compiled code. Raises :class:`RefusedError`."""
    installed: dict[str, FolderFile] = {}
    is_compiled = False
    for package in packages:
        name, wheel = _wheel_of(package)
        tags = parse_wheel_filename(name)[3]
        if target.rank(tags) is None:
            raise RefusedError(
                Reason.BUNDLE,
                f"{package.folder} was compiled for this machine, and not for {target}",
                actual=name,
                next_step="Build its wheel on such a machine. Put it into a folder `wheels` with its dependencies.",
            )
        is_compiled |= all(tag.platform != "any" for tag in tags)
        installed |= {file.name: file for file in _install(package, name.partition("-")[0], wheel)}
    if installed:
        installed[""] = FolderFile.of(f"{PROJECT_MODULES}sitecustomize.py", _READ_PATHS)
    return list(installed.values()), is_compiled


def _install(package: OwnPackage, name: str, wheel: bytes) -> Iterator[FolderFile]:
    modules: dict[str, FolderFile] = {}
    with zipfile.ZipFile(io.BytesIO(wheel)) as archive:
        for member in archive.infolist():
            if member.is_dir():
                continue
            data, (top, _, rest) = archive.read(member), member.filename.partition("/")
            scheme, _, inner = rest.partition("/") if top.endswith(".data") else ("purelib", "", member.filename)
            if top.endswith(".dist-info"):
                yield FolderFile.of(PROJECT_MODULES + member.filename, data)
                yield from _commands(data) if rest == "entry_points.txt" else ()
            elif scheme == "scripts":
                yield _command(inner, re.sub(rb"\A#!pythonw?", _SHEBANG, data))
            elif scheme in ("purelib", "platlib"):
                is_executable = bool(member.external_attr >> 16 & 0o100)
                modules[inner] = replace(FolderFile.of(inner, data), executable=is_executable)
            else:
                yield FolderFile.of(f"{PROJECT}{scheme}/{inner}", data)
    root = _source_root(package, modules)
    if root is not None and package.place is not None:
        # As in an editable installation, the code finds the project's other files through __file__.
        yield FolderFile.of(f"{PROJECT_MODULES}{name}.pth", f"../../{package.place}{root}\n".encode())
        generated = {root + module: file for module, file in modules.items() if root + module not in package.files}
        yield from (replace(file, name=package.place + module) for module, file in generated.items())
        return
    if root is not None:  # under `uv run`, a package also has the data files that its wheel leaves out
        tops = tuple({f"{root}{module.rpartition('/')[0]}/" for module in modules if module.endswith("/__init__.py")})
        modules |= {name.removeprefix(root): file for name, file in package.files.items() if name.startswith(tops)}
    yield from (replace(file, name=PROJECT_MODULES + name) for name, file in modules.items())


def _source_root(package: OwnPackage, modules: Mapping[str, FolderFile]) -> str | None:
    """The package's folder, such as ``src/``, that has the most modules. None if the build has changed one."""
    roots = Counter(
        name[:start]
        for name in package.files
        for start in (0, *(slash.end() for slash in re.finditer("/", name)))
        if name[start:] in modules
    )
    for root, _ in roots.most_common(1):
        sources = {name: package.files[root + name] for name in modules if root + name in package.files}
        if all(_sha256(source) == _sha256(modules[name]) for name, source in sources.items()):
            return root
    return None


def _sha256(file: FolderFile) -> str:
    digest = hashlib.sha256()
    with file.open() as opened:
        while data := opened.read(1 << 20):
            digest.update(data)
    return digest.hexdigest()


def _commands(entry_points: bytes) -> Iterator[FolderFile]:
    sections = configparser.ConfigParser(delimiters=("=",), interpolation=None, strict=False)
    sections.optionxform = str  # type: ignore[assignment, method-assign]
    sections.read_string(entry_points.decode())
    for section in filter(sections.has_section, ("console_scripts", "gui_scripts")):
        for name, reference in sections.items(section):
            if (named := _ENTRY_POINT.match(reference)) is None:
                what = f"the project's command {name} names no function"
                raise RefusedError(Reason.BUNDLE, what, expected="MODULE:FUNCTION", actual=reference)
            code = _COMMAND.format(module=named[1], function=named[2], first=named[3])
            yield _command(name, _SHEBANG + code.encode())


def _command(name: str, program: bytes) -> FolderFile:
    return replace(FolderFile.of(PROJECT_COMMANDS + name, program), executable=True)


def _wheel_of(package: OwnPackage) -> tuple[str, bytes]:
    """The wheel's name and bytes. The last one is kept, because a compiler is slow and may give other bytes."""
    listed = [(name, file.executable, _version_of(file)) for name, file in sorted(package.files.items())]
    content = hashlib.sha256(repr((Target(), listed)).encode()).hexdigest().encode()
    cache = cache_folder("wheels")
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    last = cache / f"{hashlib.sha256(os.fsencode(package.folder)).hexdigest()[:32]}.built"
    if last.is_file() and (kept := last.read_bytes()).startswith(content):
        name, _, wheel = kept.removeprefix(content).partition(b"\n")
        if zipfile.is_zipfile(io.BytesIO(wheel)):
            return name.decode(), wheel
    with tempfile.TemporaryDirectory(prefix="keyquorum-build-") as temporary:
        built = _build_copy(package, Path(temporary))
        wheel = built.read_bytes()
    replace_file(last, b"%b%b\n%b" % (content, built.name.encode(), wheel), mode=0o600, durable=False)
    return built.name, wheel


def _version_of(file: FolderFile) -> object:
    if file.size < _LARGE_BYTES or file.origin is None:
        return _sha256(file)
    return file.size, os.stat(file.origin[0]).st_ctime_ns


def _build_copy(package: OwnPackage, temporary: Path) -> Path:
    copy = temporary / "source"
    copy.mkdir()
    for name, file in package.files.items():
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        if file.size >= _LARGE_BYTES and file.origin is not None:  # such as weights, which most builds never read
            (copy / name).symlink_to(file.origin[0])
            continue
        with file.open() as source, (copy / name).open("wb") as target:
            shutil.copyfileobj(source, target)
        (copy / name).chmod(0o755 if file.executable else 0o644)
    try:
        return _build(package.folder, copy, "--wheel", temporary / "wheel")
    except RefusedError:
        if "version" in read_pyproject(package.folder).get("project", {}):
            raise
    # A version that comes from Git needs the repository. Without one, backends read it from PKG-INFO, as in an sdist.
    sdist = _build(package.folder, package.folder, "--sdist", temporary / "sdist")
    name, _, version = sdist.name.removesuffix(".tar.gz").rpartition("-")
    (copy / "PKG-INFO").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
    return _build(package.folder, copy, "--wheel", temporary / "wheel")


def _build(folder: Path, source: Path, kind: str, out: Path) -> Path:
    settings, uv = folder / PYPROJECT, find_uv(PYPROJECT)
    sources = sources_for_uv(uv, settings)
    try:
        run_installer(
            settings,
            *(uv, "build", str(source), kind, f"--out-dir={out}", f"--python={sys.executable}"),
            *("--no-sources", "--no-create-gitignore", *sources.uv_options()),
            environment=sources.uv_environment(child_environment(), folder),
        )
    except RefusedError as error:
        raise RefusedError(
            Reason.BUNDLE,
            f"{folder} cannot be built from the files that are sent",
            actual=error.actual,
            next_step="Check that `uv build` works there. If the build needs a file that is left out, list it in "
            "`include`.",
        ) from None
    return next(out.iterdir())

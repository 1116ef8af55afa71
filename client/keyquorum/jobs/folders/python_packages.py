"""Collects the Python packages of a job or a service: wheels, and the own packages of a uv project."""

from __future__ import annotations

import io
import os
import zipfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.own_packages import OwnPackage, install_own
from keyquorum.jobs.folders.attachments.packages import find_packages, is_uv_project
from keyquorum.jobs.folders.attachments.pins import needs_uv
from keyquorum.jobs.folders.attachments.target import Target
from keyquorum.jobs.folders.attachments.uv_project import LockedWheels, ProjectParts, resolve_project
from keyquorum.jobs.folders.selection.select import FileSelection, select_files
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.job.attachments import SOFTWARE
from keyquorum_core.operators.roster import Roster

Wheels = Callable[[Path | LockedWheels, Target], list[FolderFile]]


@dataclass(frozen=True, slots=True)
class PythonPackages:
    """The worker installs ``wheels``. ``own`` are files like those of the folder, and as private."""

    wheels: Sequence[FolderFile] = ()
    own: Sequence[FolderFile] = ()


def packages_of(path: Path, settings: JobSettings, selection: FileSelection, wheels_of: Wheels) -> PythonPackages:
    """``selection`` is that of the folder ``path``. This may download and build packages.

    Raises :class:`RefusedError` (``BUNDLE``), :class:`MalformedError` and :class:`UnavailableError`.
    """
    source, target = find_packages(path, settings.packages), Target(settings.python, settings.architecture)
    parts = ProjectParts(extras=settings.extras, groups=settings.groups, default_groups=settings.default_groups)
    if source is None or not is_uv_project(source):
        if parts.extras or parts.groups:
            what = "`extras` and `groups` need a project"
            actual = source.name if source else "no packages"
            raise MalformedError(Reason.MALFORMED, what, expected="uv.lock or pyproject.toml", actual=actual)
        return PythonPackages(wheels_of(source, target) if source else ())
    # uv would run the build backend that the folder's author has chosen.
    if selection.rules.is_foreign:
        raise needs_uv(source)
    try:
        project = resolve_project(source, target, parts)
        folders = project.folders if settings.own_packages else ()
        own, is_compiled = install_own([_own_package(folder, path, selection) for folder in folders], target)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, "the project cannot be read or built", actual=str(error)) from None
    wheels = wheels_of(project.wheels, target) if project.wheels.requirements else []
    return PythonPackages(wheels or ([_empty_wheel()] if is_compiled else []), own)


def require_known_to(roster: Roster, settings: JobSettings) -> None:
    """Raises :class:`RefusedError` (``UNSUPPORTED``) if some nodes could not read the manifest of this project."""
    if settings.options.project:
        roster.require_at_least("0.6", "installing the project itself, which `own_packages = false` turns off,")


def _own_package(folder: Path, job: Path, selection: FileSelection) -> OwnPackage:
    root = Path(os.path.realpath(job))
    if folder.is_relative_to(root):
        place = "".join(f"{part}/" for part in folder.relative_to(root).parts)
        files = {file.name.removeprefix(place): file for file in selection.sent if file.name.startswith(place)}
        return OwnPackage(folder, files, place)
    # The patterns of `include` start at the job's folder, so they say nothing about this one.
    outside = replace(selection.rules, include=())
    return OwnPackage(folder, {file.name: file for file in select_files(folder, outside).sent}, None)


def _empty_wheel() -> FolderFile:
    """Only a job with wheels asks for a worker with its Python and its processor."""
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for name, text in (
            ("METADATA", "Metadata-Version: 2.1\nName: keyquorum-project\nVersion: 1\n"),
            ("WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"),
            ("RECORD", ""),
        ):
            archive.writestr(zipfile.ZipInfo(f"keyquorum_project-1.dist-info/{name}"), text)
    return FolderFile.of(f"{SOFTWARE}keyquorum_project-1/py3-none-any.whl", content.getvalue())

"""Checks a service's wheels before an update revokes the running version. No code of a wheel runs here."""

from __future__ import annotations

import re
import zipfile

from packaging.tags import Tag, compatible_tags, cpython_tags, parse_tag
from packaging.utils import canonicalize_name

from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.folder import JobFolder
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.attachments import SOFTWARE


def require_installable(folder: JobFolder) -> None:
    """Raises :class:`RefusedError` (``BUNDLE``) for wheels that an agent's pip would refuse. This blocks."""
    settings = folder.settings
    packages: dict[str, str] = {}
    for file in folder.files:
        if not file.name.startswith(SOFTWARE):
            continue
        release, _, tags = file.name.removeprefix(SOFTWARE).partition("/")
        name = f"{release}-{tags}"
        if (other := packages.setdefault(canonicalize_name(release.partition("-")[0]), name)) != name:
            raise _refused(f"the wheels {other} and {name} are of the same package", "Remove one of them.")
        supported = parse_tag("-".join(tags.removesuffix(".whl").split("-")[-3:]))
        if not any(_fits(tag, settings.python, settings.architecture) for tag in supported):
            raise _refused(
                f"the wheel {name} is not for Python {settings.python} on Linux with {settings.architecture}",
                "Build it for the agents' machines, or set `python` and `architecture` in service.toml.",
            )
        if not _is_complete(file):
            raise _refused(f"the wheel {name} is damaged", "Build or download it again.")


def _fits(tag: Tag, python: str, architecture: str) -> bool:
    if tag.platform != "any" and not re.fullmatch(rf"\w*linux\w*_{re.escape(architecture)}", tag.platform):
        return False
    major, minor = map(int, python.split("."))
    interpreter, platforms = f"cp{major}{minor}", [tag.platform]
    compiled = cpython_tags((major, minor), [interpreter], platforms)
    return tag in {*compiled, *compatible_tags((major, minor), interpreter, platforms)}


def _is_complete(file: FolderFile) -> bool:
    """Only the archive's directory is read, because the wheels of a service can have several gigabytes."""
    try:
        with file.open() as content, zipfile.ZipFile(content) as archive:
            return sum(bool(re.fullmatch(r"[^/]+\.dist-info/WHEEL", name)) for name in archive.namelist()) == 1
    except (zipfile.BadZipFile, NotImplementedError, ValueError):
        return False


def _refused(problem: str, step: str) -> RefusedError:
    return RefusedError(Reason.BUNDLE, f"{problem}, so the service was not updated", next_step=step)

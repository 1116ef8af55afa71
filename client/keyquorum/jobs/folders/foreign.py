"""Reads the job folder of another party. It runs nothing, resolves nothing, and opens nothing outside the folder."""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path, PurePosixPath

from keyquorum.cluster.arguments import wrong
from keyquorum.cluster.files.own_keys import ProfileKeys
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.packages import find_packages, wheels_for
from keyquorum.jobs.folders.attachments.pins import needs_uv, read_pins
from keyquorum.jobs.folders.attachments.target import Target
from keyquorum.jobs.folders.attachments.uv_project import LockedWheels
from keyquorum.jobs.folders.code import code_of
from keyquorum.jobs.folders.folder import JobFolder, read_folder, select_job_files
from keyquorum.jobs.folders.selection.select import FileSelection
from keyquorum.jobs.folders.settings import JobSettings, find_settings, read_settings
from keyquorum_core.datasets.code import JobCode
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.job.attachments import SOFTWARE
from keyquorum_core.job.manifest import Manifest
from keyquorum_runtime.disk.files import read_bytes

_LOG = logging.getLogger("keyquorum")


def read_foreign_folder(path: Path) -> JobFolder:
    """As :func:`read_folder`, for a folder that its author may have prepared to attack the reader.

    Pinned packages are not downloaded, so the result can be described (:mod:`keyquorum.jobs.folders.code`), but not
    submitted.
    """
    settings_file = _require_harmless(path)
    with _within_depth():
        found = read_folder(path, _unresolved, is_foreign=True)
    if found.settings.options.packages:
        _warn_of_defaults(settings_file, found.settings)
    return found


def select_foreign_files(path: Path) -> FileSelection:
    """Which files :func:`read_foreign_folder` takes."""
    _require_harmless(path)
    with _within_depth():
        return select_job_files(path, ProfileKeys(), is_foreign=True)[1]


@contextmanager
def _within_depth() -> Iterator[None]:
    try:
        yield
    except RecursionError:
        raise RefusedError(Reason.BUNDLE, "the folder is nested too deeply") from None


def _require_harmless(path: Path) -> Path | None:
    """Checks the settings and the files that they name. Returns the file with the settings."""
    if not path.is_dir():
        raise UnavailableError(Reason.NOT_FOUND, "the job's folder is missing", expected=f"a folder {path}")
    if settings_file := find_settings(path):
        _require_plain(path, settings_file.name)
    settings = read_settings(path)
    if settings.secrets:  # they would be read from the reader's own variables and files
        raise wrong("folder", "a job without [secrets], which could change what reviewed code does", str(path))
    for named in (settings.image, settings.packages):
        if named and isinstance(named, str):
            _require_plain(path, named)
    source = None if settings.image else find_packages(path, settings.packages)
    if source is not None:
        _require_plain(path, str(source.relative_to(path)))
    return settings_file


def require_files(path: Path, manifest: Manifest) -> None:
    """Raises :class:`RefusedError` (``DIGEST``, ``GRANT``) unless another party's folder has the manifest's files."""
    code = code_of(read_foreign_folder(path))
    if manifest.options.private:
        step = "Ask the owner to pack the job with `private = false` in job.toml."
        raise RefusedError(Reason.DIGEST, "the packed job does not show its files", next_step=step)
    signed = JobCode.of(replace(manifest, options=replace(manifest.options, pins=code.options.pins)))
    if other := set(code.subjects) ^ set(signed.subjects):
        names = ", ".join(sorted({each.name for each in other}))[:400]
        raise RefusedError(Reason.DIGEST, f"{path} differs from the signed manifest in {names}")


def _unresolved(source: Path | LockedWheels, target: Target) -> list[FolderFile]:
    """The wheels in a folder, or an empty file in place of each pinned one. pip would run what a requirement names."""
    if isinstance(source, LockedWheels):
        raise needs_uv(source.source)
    if source.is_dir():
        return wheels_for(source, target)
    pins = read_pins(source, target)
    if several := sum(" " in each for each in pins.values()):
        _LOG.warning("warning: %d packages have several hashes. The job may use the file behind any of them", several)
    return [FolderFile.of(f"{SOFTWARE}{name}/pinned.whl", b"") for name in pins]


def _warn_of_defaults(file: Path | None, settings: JobSettings) -> None:
    """The defaults are those of this machine, so the other party can get another digest."""
    given = parse_toml(read_bytes(file, file.name), file.name).names() if file else ()
    if lines := [f'{name} = "{getattr(settings, name)}"' for name in ("python", "architecture") if name not in given]:
        _LOG.warning("warning: another machine can get another digest, unless job.toml has %s", " and ".join(lines))


def _require_plain(root: Path, name: str) -> None:
    """``name`` must stay inside ``root``, and lead to files and folders only."""
    parts = PurePosixPath(name).parts
    if name.startswith(("/", "~")) or ".." in parts or "\\" in name or ":" in name or not name.isprintable():
        raise RefusedError(Reason.BUNDLE, "job.toml names a path outside the folder", actual=ascii(name)[:200])
    paths = [root.joinpath(*parts[: count + 1]) for count in range(len(parts))]
    for each in paths:
        _require_file_or_folder(each)
    for folder, folders, files in os.walk(root / name):
        for entry in (*folders, *files):
            _require_file_or_folder(Path(folder, entry))


def _require_file_or_folder(path: Path) -> None:
    """A link leads to the reader's own files, and a FIFO blocks without end."""
    if os.path.lexists(path) and stat.S_IFMT(path.lstat().st_mode) not in (stat.S_IFREG, stat.S_IFDIR):
        raise RefusedError(Reason.BUNDLE, "the folder has a link or a special file", actual=ascii(str(path))[:200])

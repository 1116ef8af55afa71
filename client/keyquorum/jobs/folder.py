"""Reads a job from a folder. The folder's files become the bundle, and its ``job.toml`` says how to run them.

``job.toml`` itself, hidden files (``.git``, ``.env``) and ``__pycache__`` are not part of the bundle. A folder with a
link or a device is refused.
"""

from __future__ import annotations

import hashlib
import io
import os
import stat
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from keyquorum.files.placing import open_unfollowed
from keyquorum.jobs.settings import JobSettings, find_settings, read_settings
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.job.bundle import BundleLimits
from keyquorum_core.job.bundle_names import NameSet, split_name
from keyquorum_core.job.manifest import Subject

__all__ = ["FolderFile", "JobFolder", "JobSettings", "read_folder"]


@dataclass(frozen=True, slots=True)
class FolderFile:
    """A file for the bundle: its relative POSIX name, its path, and its size in bytes."""

    name: str
    path: Path
    size: int
    executable: bool

    def open(self) -> io.BufferedReader:
        """Open the file. Fails if a link has replaced the file since the folder was read."""
        return open(self.path, "rb", opener=open_unfollowed)


@dataclass(frozen=True, slots=True)
class JobFolder:
    """A job's folder: its files, sorted by name, and its settings."""

    root: Path
    files: tuple[FolderFile, ...]
    settings: JobSettings
    read_at: float = field(default_factory=time.time, kw_only=True)
    """A time before the digests of the files were computed."""

    def subjects(self) -> tuple[Subject, ...]:
        """The manifest's subjects: the name and SHA-256 of each file. Reads every file once."""
        out = []
        for file in self.files:
            try:
                with file.open() as opened:
                    digest = hashlib.file_digest(opened, "sha256").hexdigest()
            except OSError as error:
                raise UnavailableError(Reason.STORAGE, f"{file.path} can't be read", actual=error.strerror) from None
            out.append(Subject(file.name, digest))
        return tuple(out)


def read_folder(path: Path) -> JobFolder:
    """Read the folder's list of files and its ``job.toml``.

    Raises :class:`UnavailableError` if the folder is missing, :class:`RefusedError` (``BUNDLE``) if it is empty or if a
    bundle cannot contain its files, and :class:`MalformedError` for an invalid ``job.toml``.
    """
    if not path.is_dir():
        raise UnavailableError(Reason.NOT_FOUND, "the job's folder is missing", expected=f"a folder {path}")
    found = _walk(path, path, find_settings(path))
    files = tuple(sorted(found, key=lambda file: file.name.encode("utf-8", "surrogateescape")))
    if not files:
        raise RefusedError(Reason.BUNDLE, f"{path} contains no files to run")
    _check_bundle(files)
    return JobFolder(path, files, read_settings(path))


def _check_bundle(files: Sequence[FolderFile]) -> None:
    """Make the checks of :func:`keyquorum_core.job.bundle.write_bundle`, before the manifest is signed and the
    custodians are asked."""
    limits = BundleLimits()
    for what, most, actual in (
        ("files", limits.max_files, len(files)),
        ("bytes in one file", limits.max_file_bytes, max(file.size for file in files)),
        ("bytes in all", limits.max_total_bytes, sum(file.size for file in files)),
    ):
        if actual > most:
            raise RefusedError(
                Reason.BUNDLE,
                "the folder is too large for a bundle",
                expected=f"at most {most} {what}",
                actual=f"{actual} {what}",
            )
    names = NameSet()
    for file in files:
        names.add(file.name)
        split_name(file.name)


def _walk(root: Path, folder: Path, settings: Path | None) -> Iterator[FolderFile]:
    try:
        entries = sorted(os.scandir(folder), key=lambda entry: entry.name)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{folder} can't be read", actual=error.strerror) from None
    for entry in entries:
        path = Path(entry.path)
        if entry.name.startswith(".") or entry.name == "__pycache__" or path == settings:
            continue
        found = entry.stat(follow_symlinks=False)
        if stat.S_ISDIR(found.st_mode):
            yield from _walk(root, path, settings)
        elif stat.S_ISREG(found.st_mode):
            name = path.relative_to(root).as_posix()
            yield FolderFile(name, path, found.st_size, bool(found.st_mode & 0o100))
        else:
            raise RefusedError(
                Reason.BUNDLE,
                f"{path} is neither a file nor a folder",
                expected="files and folders only",
                actual="a symbolic link" if stat.S_ISLNK(found.st_mode) else "a special file",
                next_step="Replace it by a copy, or remove it from the folder.",
            )

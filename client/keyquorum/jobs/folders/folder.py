"""Reads a job from a folder. The folder's files become the bundle, and its ``job.toml`` says how to run them.

``job.toml`` itself, hidden files (``.git``, ``.env``) and ``__pycache__`` are not part of the bundle. A folder with a
link or a device is refused.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import BinaryIO

from keyquorum.cluster.files.placing import open_unfollowed
from keyquorum.cluster.progress import ProgressCallback, silent
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.image import read_image
from keyquorum.jobs.folders.attachments.packages import Target, find_packages, wheels_for
from keyquorum.jobs.folders.attachments.packs import pack, too_many
from keyquorum.jobs.folders.attachments.secrets import secrets_file
from keyquorum.jobs.folders.digests import digests_of
from keyquorum.jobs.folders.settings import SETTINGS_FILE, JobSettings, find_settings, read_settings
from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.attachments import FOLDER, MAX_FILES, MAX_SOFTWARE, SOFTWARE
from keyquorum_core.job.bundle import BundleLimits
from keyquorum_core.job.bundle_names import NameSet, split_name
from keyquorum_core.job.manifest import Subject


@dataclass(frozen=True, slots=True)
class JobFolder:
    """A job's folder: its files, sorted by name, and its settings."""

    root: Path
    files: tuple[FolderFile, ...]
    settings: JobSettings
    read_at: float = field(default_factory=time.time, kw_only=True)
    """A time before the digests of the files were computed."""

    def subjects(
        self, known: Mapping[str, str] | None = None, progress: ProgressCallback = silent, blake3: Container[str] = ()
    ) -> tuple[Subject, ...]:
        """The manifest's subjects: the name and digest of each file. Reads each file whose digest is not ``known``.

        The digest is SHA-256, unless the name is in ``blake3``."""
        known = known or {}
        digests = {**known, **digests_of([file for file in self.files if file.name not in known], progress, blake3)}
        return tuple(Subject.of(file.name, digests[file.name]) for file in self.files)


Wheels = Callable[[Path, Target], list[FolderFile]]


def read_folder(path: Path, wheels_of: Wheels = wheels_for, contents: Mapping[str, object] | None = None) -> JobFolder:
    """Read the folder's list of files and its ``job.toml``, and add its attachments. This may download packages.

    ``contents`` are arguments for :meth:`JobSettings.amended`.

    It trusts the folder. For that of another party, use :func:`keyquorum.jobs.folders.foreign.read_foreign_folder`.

    Raises :class:`UnavailableError` if the folder is missing, :class:`RefusedError` (``BUNDLE``) if it is empty or if a
    bundle cannot contain its files, and :class:`MalformedError` for an invalid ``job.toml``.
    """
    if not path.is_dir():
        raise UnavailableError(Reason.NOT_FOUND, "the job's folder is missing", expected=f"a folder {path}")
    written = read_settings(path)
    settings = written.amended(contents or {})
    # A file that an argument has replaced stays out of the bundle, too: it may be a secret.
    apart = [path / os.path.expanduser(name) for name in (*_named_files(written), *_named_files(settings))]
    apart.append(find_settings(path) or path / SETTINGS_FILE)
    files = list(walk(os.path.realpath(path), "", {os.path.realpath(each) for each in apart}))
    if not files and not settings.image:
        raise RefusedError(Reason.BUNDLE, f"{path} contains no files to run")
    attached, settings = _attach(path, settings, wheels_of)
    packed = too_many([*files, *attached])
    if (packed or attached) and (path / FOLDER).exists():
        raise RefusedError(Reason.BUNDLE, f"the name {FOLDER} is reserved", next_step="Rename it.")
    check_bundle([*files, *attached])
    if packed:
        files, settings = pack(files), replace(settings, options=replace(settings.options, packed=True))
    return JobFolder(path, tuple(sorted([*files, *attached], key=lambda file: file.name.encode())), settings)


def _named_files(settings: JobSettings) -> list[str | Path]:
    software = [name for name in (settings.image, settings.packages) if name and isinstance(name, str)]
    return [*software, *(source for source in settings.secrets.values() if isinstance(source, Path))]


def _attach(path: Path, settings: JobSettings, wheels_of: Wheels) -> tuple[list[FolderFile], JobSettings]:
    """The secrets and the software, and the settings with the manifest's options for them."""
    options = replace(settings.options, secrets=tuple(sorted(settings.secrets)))
    files = [secrets_file(settings.secrets, path)] if settings.secrets else []
    target = Target(settings.python, settings.architecture)
    if settings.image and isinstance(settings.packages, str):
        raise MalformedError(
            Reason.MALFORMED, "the job has both `image` and `packages`", next_step="Install the packages in the image."
        )
    if settings.image:
        image = read_image(path / os.path.expanduser(settings.image), settings.architecture)
        files += image.files
        options = replace(options, image=image.id, architecture=image.architecture)
        settings = replace(settings, entrypoint=settings.entrypoint or image.command)
    elif (source := find_packages(path, settings.packages)) and (wheels := wheels_of(source, target)):
        files += wheels
        options = replace(options, packages=f"python-{target.python}", architecture=target.architecture)
    return files, replace(settings, options=options)


def check_bundle(files: Sequence[FolderFile]) -> None:
    """Make the checks of :func:`keyquorum_core.job.bundle.write_bundle`, before the manifest is signed and the
    custodians are asked."""
    limits = BundleLimits(max_files=MAX_FILES)
    software = sum(file.size for file in files if file.name.startswith(SOFTWARE))
    for what, most, actual in (
        ("files", limits.max_files, len(files)),
        ("bytes in one file", limits.max_file_bytes, max(file.size for file in files)),
        ("bytes in all", limits.max_total_bytes, sum(file.size for file in files) - software),
        ("bytes of image or packages", MAX_SOFTWARE, software),
    ):
        if actual > most:
            raise RefusedError(
                Reason.BUNDLE,
                "the folder is too large for a bundle",
                expected=f"at most {most} {what}",
                actual=f"{actual} {what}",
                next_step="Seal large files, such as a model's weights, as a data set, and name it under [data].",
            )
    names = NameSet()
    for file in files:
        names.add(file.name)
        split_name(file.name)


def _open(path: str) -> BinaryIO:
    """Fails if a link has replaced the file since the folder was read."""
    return open(path, "rb", buffering=0, opener=open_unfollowed)


def walk(folder: str, prefix: str, apart: set[str]) -> Iterator[FolderFile]:
    """The folder's files for the bundle. ``apart`` has the real paths to leave out."""
    try:
        entries = sorted(os.scandir(folder), key=lambda entry: entry.name)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{folder} can't be read", actual=error.strerror) from None
    for entry in entries:
        path, name = entry.path, prefix + entry.name
        if (
            entry.name.startswith(".")
            or entry.name == "__pycache__"
            or (os.path.realpath(path) if entry.is_symlink() else path) in apart
        ):
            continue
        found = entry.stat(follow_symlinks=False)
        if stat.S_ISDIR(found.st_mode):
            yield from walk(path, f"{name}/", apart)
        elif stat.S_ISREG(found.st_mode):
            yield FolderFile(name, found.st_size, partial(_open, path), bool(found.st_mode & 0o100), (path, 0))
        else:
            raise RefusedError(
                Reason.BUNDLE,
                f"{path} is neither a file nor a folder",
                expected="files and folders only",
                actual="a symbolic link" if stat.S_ISLNK(found.st_mode) else "a special file",
                next_step="Replace it by a copy, or remove it from the folder.",
            )

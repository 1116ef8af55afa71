"""Reads a job from a folder. The folder's files become the bundle, and its ``job.toml`` says how to run them.

:mod:`keyquorum.jobs.folders.selection` decides which files those are. ``job.toml`` itself is not among them.
"""

from __future__ import annotations

import os
import time
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from keyquorum.cluster.files.own_keys import ProfileKeys
from keyquorum.cluster.progress import ProgressCallback, silent
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.image import read_image
from keyquorum.jobs.folders.attachments.packages import wheels_for
from keyquorum.jobs.folders.attachments.packs import pack, too_many
from keyquorum.jobs.folders.attachments.registry import is_reference, read_public_image
from keyquorum.jobs.folders.attachments.secrets import secrets_file
from keyquorum.jobs.folders.attachments.uv_project import PYPROJECT
from keyquorum.jobs.folders.digests import digests_of
from keyquorum.jobs.folders.python_packages import PythonPackages, Wheels, packages_of
from keyquorum.jobs.folders.selection.select import FileSelection, LeftOut, SelectionRules, select_files
from keyquorum.jobs.folders.settings import SETTINGS_FILE, JobSettings, find_settings, read_settings
from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.attachments import FOLDER, MAX_FILES, MAX_SOFTWARE, PRIVATE, PROJECT, SOFTWARE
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
    left_out: tuple[str, ...] = field(default=(), kw_only=True)
    """The files and folders that stay at home, although the program could need them."""

    def subjects(
        self, known: Mapping[str, str] | None = None, progress: ProgressCallback = silent, blake3: Container[str] = ()
    ) -> tuple[Subject, ...]:
        """The manifest's subjects: the name and digest of each file. Reads each file whose digest is not ``known``.

        The digest is SHA-256, unless the name is in ``blake3``."""
        known = known or {}
        digests = {**known, **digests_of([file for file in self.files if file.name not in known], progress, blake3)}
        return tuple(Subject.of(file.name, digests[file.name]) for file in self.files)


def read_folder(
    path: Path,
    wheels_of: Wheels = wheels_for,
    contents: Mapping[str, object] | None = None,
    own_keys: ProfileKeys | None = None,
    *,
    is_foreign: bool = False,
) -> JobFolder:
    """Read the folder's list of files and its ``job.toml``, and add its attachments. This may download packages.

    ``contents`` are arguments for :meth:`JobSettings.amended`.

    It trusts the folder. For that of another party, use :func:`keyquorum.jobs.folders.foreign.read_foreign_folder`.

    Raises :class:`UnavailableError` if the folder is missing, :class:`RefusedError` (``BUNDLE``) if it is empty or if a
    bundle cannot contain its files, and :class:`MalformedError` for an invalid ``job.toml``.
    """
    own_keys = own_keys or ProfileKeys()
    settings, selection = select_job_files(path, own_keys, contents, is_foreign=is_foreign)
    selection.report()
    files = list(selection.sent)
    if not files and not settings.image:
        step = "Add the program's files, or list them in `include`." if selection.notable else ""
        raise RefusedError(Reason.BUNDLE, f"{path} contains no files to run", next_step=step)
    packages = PythonPackages() if settings.image else packages_of(path, settings, selection, wheels_of)
    files += packages.own
    settings = replace(settings, options=replace(settings.options, project=bool(packages.own)))
    attached, settings = _attach(path, settings, packages.wheels, own_keys)
    packed = too_many([*files, *attached])
    if (packed or attached) and (path / FOLDER).exists():
        raise RefusedError(Reason.BUNDLE, f"the name {FOLDER} is reserved", next_step="Rename it.")
    check_bundle([*files, *attached])
    if packed:
        files, settings = pack(files), replace(settings, options=replace(settings.options, packed=True))
    files = sorted([*files, *attached], key=lambda file: file.name.encode())
    return JobFolder(path, tuple(files), settings, left_out=selection.notable)


def select_job_files(
    path: Path, own_keys: ProfileKeys, contents: Mapping[str, object] | None = None, *, is_foreign: bool = False
) -> tuple[JobSettings, FileSelection]:
    """The first half of :func:`read_folder`: the settings, and which of the folder's files are sent."""
    if not path.is_dir():
        raise UnavailableError(Reason.NOT_FOUND, "the job's folder is missing", expected=f"a folder {path}")
    written = read_settings(path)
    settings = written.amended(contents or {})
    # A file that an argument has replaced stays out of the bundle, too: it may be a secret.
    apart = {**_named_files(written), **_named_files(settings)}
    apart[(find_settings(path) or path / SETTINGS_FILE).name] = "the job's settings"
    apart |= _found_wheels(path, settings)
    selection = select_with(path, settings, own_keys, apart, is_foreign=is_foreign)
    if settings.packages is True and not settings.image:  # Git usually ignores this folder, but its wheels are sent
        wheels = LeftOut("wheels/", "sent as packages", is_routine=True)
        left_out = (wheels if entry.name == wheels.name else entry for entry in selection.left_out)
        selection = replace(selection, left_out=tuple(left_out))
    return settings, selection


def select_with(
    path: Path, settings: JobSettings, own_keys: ProfileKeys, apart: Mapping[str, str], *, is_foreign: bool
) -> FileSelection:
    """Select the files of a job or a service. ``apart`` has paths that start at the folder, each with a reason."""
    rules = SelectionRules(
        include=settings.include,
        exclude=settings.exclude,
        own_keys=own_keys,
        apart={os.path.realpath(path / os.path.expanduser(name)): reason for name, reason in apart.items()},
        is_foreign=is_foreign,
    )
    selection = select_files(path, rules)
    for reserved in (PRIVATE, PROJECT.removesuffix("/")):
        if any(file.name.partition("/")[0].lower() == reserved for file in selection.sent):
            raise RefusedError(Reason.BUNDLE, f"the name {reserved} is reserved", next_step="Rename it.")
    return selection


def secret_files(settings: JobSettings) -> dict[str, str]:
    """The files that ``[secrets]`` names, for ``apart``."""
    return {str(source): "sent as a secret" for source in settings.secrets.values() if isinstance(source, Path)}


def _found_wheels(path: Path, settings: JobSettings) -> dict[str, str]:
    """As files of the folder, the wheels would be uploaded again with each job. ``include`` can ask for that."""
    is_included = any(pattern.strip("/").partition("/")[0] == "wheels" for pattern in settings.include)
    if settings.packages is not True or settings.image or is_included:
        return {}
    return {f"wheels/{wheel.name}": "sent as packages" for wheel in (path / "wheels").glob("*.whl")}


def _named_files(settings: JobSettings) -> dict[str, str]:
    software = [name for name in (settings.image, settings.packages) if name and isinstance(name, str)]
    software = [name for name in software if os.path.basename(name) != PYPROJECT]  # the project's build needs it
    return dict.fromkeys(software, "sent as software") | secret_files(settings)


def _attach(
    path: Path, settings: JobSettings, wheels: Sequence[FolderFile], own_keys: ProfileKeys
) -> tuple[list[FolderFile], JobSettings]:
    """The secrets and the software, and the settings with the manifest's options for them."""
    options = replace(settings.options, secrets=tuple(sorted(settings.secrets)))
    files = [secrets_file(settings.secrets, path, own_keys)] if settings.secrets else []
    if settings.image and isinstance(settings.packages, str):
        raise MalformedError(
            Reason.MALFORMED, "the job has both `image` and `packages`", next_step="Install the packages in the image."
        )
    if settings.image:
        if is_reference(settings.image):
            image = read_public_image(settings.image, settings.architecture)
        else:
            image = read_image(path / os.path.expanduser(settings.image), settings.architecture)
        files += image.files
        options = replace(options, image=image.id, architecture=image.architecture)
        settings = replace(settings, entrypoint=settings.entrypoint or image.command)
    elif wheels:
        files += wheels
        options = replace(options, packages=f"python-{settings.python}", architecture=settings.architecture)
    return files, replace(settings, options=options)


def check_bundle(files: Sequence[FolderFile]) -> None:
    """Make the checks of :func:`keyquorum_core.job.bundle.write_bundle`, before the manifest is signed and the
    custodians are asked."""
    limits = BundleLimits(max_files=MAX_FILES)
    software = sum(file.size for file in files if file.name.startswith(SOFTWARE))
    for what, most, actual in (
        ("files", limits.max_files, len(files)),
        ("bytes in one file", limits.max_file_bytes, max(file.size for file in files if not file.in_registry)),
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

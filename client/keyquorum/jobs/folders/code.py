"""Describes a job's folder as the code digest of a grant needs it (docs/spec/grant.md)."""

from __future__ import annotations

from dataclasses import replace

from keyquorum.jobs.folders.attachments.packages import find_packages
from keyquorum.jobs.folders.attachments.pins import read_pins
from keyquorum.jobs.folders.attachments.target import Target
from keyquorum.jobs.folders.folder import JobFolder
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum_core.datasets.code import JobCode, executables_digest
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.attachments import SOFTWARE


def exactly(folder: JobFolder, settings: JobSettings) -> JobSettings:
    """``settings`` with the options ``executables`` and ``pins``."""
    if settings.options.folder_of:  # the files are those of an array's first job, and so are these options
        return settings
    executables = executables_digest(file.name for file in folder.files if file.executable)
    options = replace(settings.options, executables=executables, pins=_pins(folder))
    return replace(settings, options=options)


def code_of(folder: JobFolder) -> JobCode:
    """What the manifest of this folder will have. ``options.data`` must be filled in. Reads every file once."""
    settings = exactly(folder, folder.settings)
    pinned = bool(settings.options.pins)
    return JobCode(
        entrypoint=settings.entrypoint,
        subjects=tuple(each for each in folder.subjects() if not (pinned and each.name.startswith(SOFTWARE))),
        resources=settings.resources,
        evidence_types=settings.evidence_types,
        purposes=settings.purposes,
        options=settings.options,
    )


def _pins(folder: JobFolder) -> dict[str, str]:
    """Empty unless all requirements are pinned and hashed. The digest then covers the wheels themselves."""
    settings = folder.settings
    source = find_packages(folder.root, settings.packages) if settings.options.packages else None
    if source is None or source.is_dir():
        return {}
    try:
        return read_pins(source, Target(settings.python, settings.architecture))
    except KeyquorumError as error:
        if error.reason is not Reason.BUNDLE:
            raise
        return {}

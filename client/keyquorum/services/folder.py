"""Reads a service from a folder: ``service.toml``, its secrets, its packages, and the files of its entrypoint."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

from keyquorum.cluster.files.own_keys import ProfileKeys
from keyquorum.jobs.folders.attachments.packages import find_packages, wheels_for
from keyquorum.jobs.folders.attachments.secrets import secrets_file
from keyquorum.jobs.folders.attachments.target import Target
from keyquorum.jobs.folders.folder import JobFolder, check_bundle, secret_files, select_with
from keyquorum.jobs.folders.python_packages import PythonPackages, Wheels, packages_of
from keyquorum.jobs.folders.selection.select import FileSelection
from keyquorum.jobs.folders.settings import (
    ARCHITECTURE,
    CLASSIFICATION,
    COMMAND,
    EVIDENCE,
    EXPORT_CONTROL,
    PACKAGES,
    PATTERNS,
    PROJECT_PARTS,
    PURPOSES,
    PYTHON,
    JobSettings,
    WrittenFloat,
    read_secrets,
)
from keyquorum_core.datasets.reference import DataReference
from keyquorum_core.encoding.setting_fields import (
    BOOLEAN,
    TEXT,
    SettingsTable,
    by_name,
    inline,
    integer,
    path_text,
    read_table,
    table,
    texts,
)
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.service import PACKAGES_MOUNT, Service
from keyquorum_core.job.setting_kinds import (
    PUBLIC_SOURCES,
    VARIABLES,
    WHAT_IT_GETS,
    WHO_MAY_RUN,
    words,
)
from keyquorum_core.job.shared_fields import ANYWHERE
from keyquorum_runtime.disk.files import read_bytes

SERVICE_FILE: Final = "service.toml"


class _SecretSource(SettingsTable):
    env: Annotated[str, TEXT] = ""
    """Takes the secret from this variable of your shell. The command gets it as ``$NAME``, and as a file in
    ``$KEYQUORUM_SECRETS``."""
    file: Annotated[str, path_text()] = ""
    """Takes the secret from this file instead. A name such as ``"default/key/1"`` is for programs of Confidential
    Containers."""


class ServiceFile(SettingsTable):
    """The settings in service.toml. Those with the name of a field of :class:`JobSettings` become that field."""

    service: Annotated[Service, inline(Service)]
    entrypoint: Annotated[tuple[str, ...], COMMAND] = ()
    """The one command that gets the secrets and data, under ``agent exec``."""
    packages: Annotated[str | bool, PACKAGES] = True
    """As in [job.toml](job-toml.md). A shared service has no packages. Default: as for a job."""
    extras: Annotated[tuple[str, ...], PROJECT_PARTS] = ()
    """Extras of a [uv project](jobs.md#uv-projects)."""
    groups: Annotated[tuple[str, ...], PROJECT_PARTS] = ()
    """Dependency groups of a uv project."""
    default_groups: Annotated[bool, BOOLEAN] = True
    """``false`` leaves out a uv project's default groups, such as ``dev``."""
    own_packages: Annotated[bool, BOOLEAN] = True
    """``false`` installs only the dependencies of a uv project."""
    public_sources: Annotated[tuple[str, ...], PUBLIC_SOURCES] = ()
    """As in [job.toml](job-toml.md). The agent's worker.toml must allow them."""
    python: Annotated[str, PYTHON] = Target().python
    """The machine's Python, such as ``"3.12"``. Default: yours."""
    architecture: Annotated[str, ARCHITECTURE] = Target().architecture
    """The machine's processor. Default: yours."""
    include: Annotated[tuple[str, ...], PATTERNS] = ()
    """Files to [send](jobs.md#which-files-are-sent) although they are hidden or Git ignores them."""
    exclude: Annotated[tuple[str, ...], PATTERNS] = ()
    """Further files to leave out, as lines of a ``.gitignore``."""
    gpus: Annotated[int, integer(0, 64)] = 0
    """More than 0 shows all GPUs to the command."""
    stream: Annotated[bool, BOOLEAN] = False
    """``true`` [reads the data sets from the store](../guides/owner/data.md#stream-a-data-set) while the service
    runs."""
    data_sets: Annotated[tuple[str, ...], texts(8).named("data"), WHAT_IT_GETS] = ()
    """Up to 8 data sets, as a name, ``NAME@N`` or ``OWNER/NAME``. Each appears in ``$KEYQUORUM_DATA`` under its
    name, without the version."""
    env: Annotated[Mapping[str, str], VARIABLES, WHAT_IT_GETS] = {}
    """An environment variable."""
    private: Annotated[bool | None, BOOLEAN, WHAT_IT_GETS] = None
    """Whether only you and the worker read the command, the variables and the files' names. Only ``false`` makes the
    manifest public, which [some policies need](../spec/manifest.md#private-manifests). Default: private."""
    secrets: Annotated[Mapping[str, str | Path], by_name(table(_SecretSource), read_secrets), WHAT_IT_GETS] = {}
    classification: Annotated[str, CLASSIFICATION, WHO_MAY_RUN] = ""
    """The kind of data, for the custodians' policies. Required."""
    regions: Annotated[tuple[str, ...], words(), WHO_MAY_RUN] = ()
    """Where it may run. Required."""
    evidence_types: Annotated[tuple[str, ...], EVIDENCE, WHO_MAY_RUN] = ()
    """Further types of evidence that the machine must have, such as ``nvidia-gpu``. Default: those in ``machines``."""
    purposes: Annotated[tuple[str, ...], PURPOSES, WHO_MAY_RUN] = ()
    """What the service is for, in words that a policy asks for."""
    export_control: Annotated[str, EXPORT_CONTROL, WHO_MAY_RUN] = ""
    """The data's export control class."""

    def job_settings(self) -> JobSettings:
        shared = {name: value for name, value in vars(self).items() if name in JobSettings.__dataclass_fields__}
        return JobSettings(**shared, options=JobOptions(env=dict(self.env), stream=self.stream))


def read_service(
    path: Path, wheels_of: Wheels = wheels_for, own_keys: ProfileKeys | None = None, *, is_foreign: bool = False
) -> JobFolder:
    """Raises :class:`MalformedError`, and the errors of :func:`keyquorum.jobs.folders.folder.read_folder`."""
    own_keys = own_keys or ProfileKeys()
    written = _read_settings(path)
    settings = written.job_settings()
    _require_named_guest(written.service.machines)
    service = replace(written.service, secrets=tuple(sorted(settings.secrets)))
    data = {name: "/" + DataReference.parse(name.rpartition("/")[2]).name for name in written.data_sets}
    common = set.intersection(*({name.partition(".")[0] for name in machine} for machine in service.machines))
    for wrong, what in (
        (service.shared == bool(settings.entrypoint), "either an entrypoint or `shared = true`"),
        (not (settings.classification and settings.regions), "a classification and regions"),
        (service.shared and isinstance(settings.packages, str), "no `packages` with `shared = true`"),
        (PACKAGES_MOUNT in data.values(), "another name for its data set"),
        (not common, "machines with the same type of evidence; create one service for each type"),
        (
            any(name.split("/")[0] in service.secrets for name in service.secrets if "/" in name),
            "different names for secrets and repositories",
        ),
    ):
        if wrong:
            raise MalformedError(Reason.MALFORMED, f"{SERVICE_FILE} must have {what}")
    selection = select_service_files(path, own_keys, is_foreign=is_foreign)
    selection.report()
    files = [secrets_file(settings.secrets, path, own_keys), *selection.sent]
    options = replace(settings.options, service=service, egress=(ANYWHERE,))
    packages = PythonPackages() if service.shared else packages_of(path, settings, selection, wheels_of)
    files += [*packages.own, *packages.wheels]
    options = replace(options, project=bool(packages.own))
    if packages.wheels:
        options = replace(options, packages=f"python-{settings.python}", architecture=settings.architecture)
    check_bundle(files)
    settings = replace(
        settings,
        entrypoint=settings.entrypoint or ("*",),
        evidence_types=tuple(common.union(settings.evidence_types)),
        resources=replace(settings.resources, gpus=written.gpus).least,  # a service has its whole machine
        data=data,
        options=options,
    )
    return JobFolder(path, tuple(sorted(files, key=lambda file: file.name.encode())), settings)


def select_service_files(path: Path, own_keys: ProfileKeys, *, is_foreign: bool = False) -> FileSelection:
    """Which of the folder's files are sent. A shared service has no command, and so no files."""
    written = _read_settings(path)
    if written.service.shared:
        return FileSelection((), ())
    settings = written.job_settings()
    apart = {SERVICE_FILE: "the service's settings", **secret_files(settings)}
    if (source := find_packages(path, settings.packages)) is not None and source.is_dir():
        apart[str(source.absolute())] = "sent as packages"
    return select_with(path, settings, own_keys, apart, is_foreign=is_foreign)


def has_port(path: Path) -> bool:
    """Whether users can connect to the service in this folder."""
    return bool(_read_settings(path).service.port)


def _read_settings(path: Path) -> ServiceFile:
    fields = parse_toml(read_bytes(path / SERVICE_FILE, SERVICE_FILE), SERVICE_FILE, WrittenFloat)
    return read_table(ServiceFile, fields)


def _require_named_guest(machines: Iterable[Iterable[str]]) -> None:
    """Azure's other registers name the paravisor, so any accepted guest could get the service's secrets."""
    for registers in machines:
        on_azure = [register for register in registers if register.startswith("az-")]
        if on_azure and not any(".pcr" in register for register in on_azure):
            raise MalformedError(
                Reason.MALFORMED,
                f"a machine in {SERVICE_FILE} names no guest, so any guest on Azure could run this service",
                expected="a PCR, such as az-snp-vtpm.pcr4",
                actual=", ".join(on_azure),
                next_step="Add the PCRs of your guest to that machine.",
            )

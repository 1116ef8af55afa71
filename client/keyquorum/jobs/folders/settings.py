"""Reads ``job.toml``, which says how to run a job (docs/guides/owner/jobs.md). Every setting is optional."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Final

from keyquorum.jobs.folders.attachments.registry import is_reference
from keyquorum.jobs.folders.attachments.target import Target
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.encoding.setting_fields import (
    BOOLEAN,
    TEXT,
    SettingsTable,
    bad_setting,
    by_name,
    choice,
    declared,
    either,
    inline,
    path_text,
    read_table,
    table,
    take_given,
    text,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.job.attachments import ARCHITECTURES
from keyquorum_core.job.manifest import Resources
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.outputs import check_output_paths
from keyquorum_core.job.provenance import Provenance
from keyquorum_core.job.setting_kinds import (
    ARGUMENT,
    LIMITS,
    PUBLIC_SOURCES,
    WHO_MAY_RUN,
    words,
)
from keyquorum_runtime.disk.files import read_bytes

SETTINGS_FILE = "job.toml"
_MISNAMED = ("job.toml.txt", "job.yaml", "job.yml", "job.json", "jobs.toml")
_REQUIRED = {"entrypoint": '["python", "main.py"]', "classification": '"research"', "regions": '["eu"]'}
"""The settings that every job needs, each with an example of its value."""


def read_secrets(fields: Fields, name: str) -> dict[str, str | Path]:
    out: dict[str, str | Path] = {}
    for secret, source in fields.object(name).rest().items():
        match source:
            case {"env": str(variable), **rest} if not rest:
                out[secret] = variable
            case {"file": str(location), **rest} if not rest and location.isprintable():
                out[secret] = Path(os.path.expanduser(location))
            case _:  # the value may be the secret itself, so it is not shown
                raise bad_setting(
                    fields, f"{name}.{secret}", '{ env = "VARIABLE" } or { file = "PATH" }', type(source).__name__
                )
    return out


def _data(fields: Fields, name: str) -> dict[str, str]:
    out = {}
    for data_set, location in fields.object(name).rest().items():
        if not isinstance(location, str) or not location.startswith("/"):
            raise bad_setting(
                fields, f"{name}.{data_set}", 'a path such as "/data/NAME". Quote a name that has a dot', location
            )
        out[data_set] = location.rstrip("/")
    return out


def _outputs(fields: Fields, name: str) -> dict[str, str]:
    paths = {}
    for data_set, location in fields.object(name).rest().items():
        if not isinstance(location, str):
            raise bad_setting(
                fields, f"{name}.{data_set}", 'a path such as "model/". Quote a name with a dot', location
            )
        paths[data_set] = location.removeprefix("./").rstrip("/")
    if paths:
        check_output_paths(paths)
    return paths


def _packages(fields: Fields, name: str) -> str | bool:
    value = fields.raw(name)
    if not isinstance(value, str | bool) or value == "":
        raise bad_setting(
            fields, name, "the path of a requirements file, a lock file or a folder of wheels, or false", value
        )
    return value


def _python(fields: Fields, name: str) -> str:
    value = fields.raw(name)
    if not isinstance(value, str) or not re.fullmatch(r"3\.[0-9]{1,2}", value):
        raise bad_setting(fields, name, 'a version in quotation marks, such as "3.12"', value)
    return value


def _architecture(fields: Fields, name: str) -> str:
    value = fields.text(name)
    if value not in (*ARCHITECTURES, *ARCHITECTURES.values()):
        raise bad_setting(fields, name, " or ".join(ARCHITECTURES.values()), value)
    return ARCHITECTURES.get(value, value)


class _SecretSource(SettingsTable):
    env: Annotated[str, TEXT] = ""
    """Takes the secret from this variable of your shell. The job gets it as ``$NAME``, and as a file in
    ``$KEYQUORUM_SECRETS``."""
    file: Annotated[str, path_text()] = ""
    """Takes the secret from this file instead. ``$NAME`` is then its path in the job."""


# service.toml has settings of these kinds too.
COMMAND: Final = words(split=shlex.split)
CLASSIFICATION: Final = text(32)
EXPORT_CONTROL: Final = text(64, allow_empty=True)
EVIDENCE: Final = words().then(lambda types: tuple(map(str.lower, types))).named("evidence")
PURPOSES: Final = words(min_items=0)
PATTERNS: Final = words(min_items=0)
PROJECT_PARTS: Final = words(min_items=0)
PACKAGES: Final = either(path_text(), BOOLEAN).read_by(_packages)
PYTHON: Final = TEXT.read_by(_python)
ARCHITECTURE: Final = choice(*ARCHITECTURES.values(), *ARCHITECTURES).read_by(_architecture)
_SECRETS: Final = by_name(table(_SecretSource), read_secrets)


@dataclass(frozen=True, slots=True)
class JobSettings:
    """How to run a job. An empty ``entrypoint``, ``classification`` or ``regions`` is a missing setting.

    The settings that go into the manifest's options unchanged are declared in :class:`JobOptions`.
    """

    entrypoint: Annotated[tuple[str, ...], COMMAND] = ()
    """The command, as a list of words. A single string is split as a shell does. Default: an image's own command."""
    classification: Annotated[str, CLASSIFICATION, WHO_MAY_RUN] = ""
    """The kind of data. The custodians' [policies](../guides/operator/policy.md) have rules for each."""
    export_control: Annotated[str, EXPORT_CONTROL, WHO_MAY_RUN] = ""
    """The data's export control class, such as ``5A002``."""
    regions: Annotated[tuple[str, ...], words(), WHO_MAY_RUN] = ()
    """Where the job may run: regions such as ``eu``, or country codes such as ``CH``."""
    evidence_types: Annotated[tuple[str, ...], EVIDENCE, WHO_MAY_RUN] = ("sev-snp",)
    """The worker must have all these types of evidence, such as ``sev-snp``, ``tdx`` and ``nvidia-gpu``."""
    purposes: Annotated[tuple[str, ...], PURPOSES, WHO_MAY_RUN] = ()
    """What the job is for, in words that a policy asks for."""
    resources: Annotated[Resources, table(Resources), LIMITS] = field(default_factory=Resources)
    options: Annotated[JobOptions, inline(JobOptions)] = field(default_factory=JobOptions)
    # Where each secret comes from: a variable of this process, or a file.
    secrets: Annotated[Mapping[str, str | Path], _SECRETS, ARGUMENT] = field(default_factory=dict)
    data: Annotated[Mapping[str, str], by_name(TEXT, _data), ARGUMENT] = field(default_factory=dict)
    """The absolute path at which the job sees the [data set](../guides/owner/data.md#data-sets) NAME: a name,
    ``"OWNER/NAME"`` or a digest. At most 8."""
    outputs: Annotated[Mapping[str, str], by_name(TEXT, _outputs), ARGUMENT] = field(default_factory=dict)
    """The relative path of a folder or file that [becomes the data set](../guides/owner/pipelines.md) NAME when the job
    completes. It does not come home. At most 8."""
    packages: Annotated[str | bool, PACKAGES, ARGUMENT] = True
    """A requirements file, a lock file, a ``pyproject.toml`` or a folder of wheels. ``false`` installs nothing.
    Default: the first of ``wheels/``, ``pylock.toml``, ``uv.lock``, ``poetry.lock``, ``pdm.lock``,
    ``requirements.txt`` and ``pyproject.toml``."""
    extras: Annotated[tuple[str, ...], PROJECT_PARTS, ARGUMENT] = ()
    """Extras of a [uv project](jobs.md#uv-projects), as with ``uv run --extra``."""
    groups: Annotated[tuple[str, ...], PROJECT_PARTS, ARGUMENT] = ()
    """Dependency groups of a uv project, as with ``uv run --group``."""
    default_groups: Annotated[bool, BOOLEAN, ARGUMENT] = True
    """``false`` leaves out a uv project's default groups, such as ``dev``."""
    own_packages: Annotated[bool, BOOLEAN, ARGUMENT] = True
    """``false`` installs only the dependencies of a uv project, and neither itself nor its workspace members."""
    python: Annotated[str, PYTHON, ARGUMENT] = Target().python
    """The worker's Python, in quotation marks, such as ``"3.12"``. Default: yours."""
    architecture: Annotated[str, ARCHITECTURE, ARGUMENT] = Target().architecture
    """The worker's processor. Default: yours."""
    image: Annotated[str, path_text(), ARGUMENT] = ""
    """A container image in place of packages: an OCI archive or layout, the output of ``docker save``, or
    ``REGISTRY/NAME@sha256:…`` in a public registry."""
    public_sources: Annotated[tuple[str, ...], PUBLIC_SOURCES, ARGUMENT] = ()
    """Indexes and registries, such as ``https://pypi.org/simple``. The worker [downloads what they
    offer](../guides/owner/software.md#use-public-sources), so its host learns which of their packages you use."""
    include: Annotated[tuple[str, ...], PATTERNS, ARGUMENT] = ()
    """Files to [send](jobs.md#which-files-are-sent) although they are hidden or Git ignores them, such as
    ``["weights/"]``. The patterns start at the job's folder."""
    exclude: Annotated[tuple[str, ...], PATTERNS, ARGUMENT] = ()
    """Further files to leave out, as lines of a ``.gitignore``, such as ``["*.csv"]``. It overrides ``include``."""
    misnamed: str = ""
    """A file that may be a misnamed ``job.toml``, if that file is missing."""
    allow_review: Annotated[bool, BOOLEAN, ARGUMENT, WHO_MAY_RUN] = True
    """``false`` refuses each grant that lets the data's owner [read the
    results](../guides/owner/grants.md#review-results)."""
    private: Annotated[bool | None, BOOLEAN] = None
    """Whether only you and the worker read the command, the variables and the files' names. Only ``false`` makes the
    manifest public, which [some policies and grants need](../spec/manifest.md#private-manifests). Default: private."""
    salt: str = ""
    """The salt of the manifest's private part, if it may not be random."""
    policy_file_names: frozenset[str] | None = None
    """If the policy reads the names of files: those that it spells out, which a private manifest may show."""
    for_older_nodes: bool = False
    """Whether the cluster may have nodes of release 0.5, which need software in their own form."""
    known_data: Mapping[str, str] = field(default_factory=dict)
    """The digests of the names in ``data`` that are not looked up again, such as those of an array's first job."""
    prepared_data: tuple[Provenance, ...] = ()
    """The statements that the job's data sets carry, each with its path as the subject."""
    code_grants: tuple[Grant, ...] = ()
    """The grants for the job's data sets that name code."""

    def amended(self, arguments: Mapping[str, object]) -> JobSettings:
        """The settings with the caller's :func:`content_arguments`, which have the same rules as in the file.

        None is no value. ``data``, ``outputs``, ``secrets``, ``include`` and ``exclude`` add to what the file has.
        Paths of secrets and software start at the present folder, not at the job's.
        """
        given = {name: _as_in_toml(value) for name, value in arguments.items() if value is not None}
        for name in ("egress", "worker_images"):
            if isinstance(listed := given.get(name), str):
                given[name] = listed.replace(",", " ").split()
        if "egress" in given:
            given["egress"] = {} if given["egress"] == [] else {"allow": given["egress"]}
        fields = Fields(given, "submit")
        settings = take_given(JobSettings, fields)
        for name in ("image", "packages"):
            if isinstance(settings.get(name), str) and not is_reference(settings[name]):
                settings[name] = os.path.abspath(os.path.expanduser(settings[name]))
        secrets = settings.get("secrets", {})
        secrets = {name: source.absolute() if isinstance(source, Path) else source for name, source in secrets.items()}
        settings["secrets"] = {**self.secrets, **secrets}
        settings["include"] = (*self.include, *settings.get("include", ()))
        settings["exclude"] = (*self.exclude, *settings.get("exclude", ()))
        outputs = settings.get("outputs", {})
        settings["outputs"] = {name: path for name, path in self.outputs.items() if path not in outputs.values()}
        settings["outputs"] |= outputs
        data = settings.get("data", {})
        settings["data"] = {name: path for name, path in self.data.items() if path not in data.values()} | data
        return replace(self, **settings, options=replace(self.options, **take_given(JobOptions, fields)))

    def overridden(
        self,
        *,
        entrypoint: Sequence[str] | None = None,
        classification: str | None = None,
        export_control: str | None = None,
        regions: Sequence[str] | None = None,
        evidence_types: Sequence[str] | None = None,
        purposes: Sequence[str] | None = None,
        resources: Resources | None = None,
        env: Mapping[str, str] | None = None,
        nodes: int | None = None,
        private: bool | None = None,
    ) -> JobSettings:
        """The settings with the caller's arguments in place of the folder's. Raises :class:`MalformedError` if the
        entrypoint, the classification or the regions are still missing."""
        changes: dict[str, object] = {
            "entrypoint": None if entrypoint is None else tuple(entrypoint),
            "classification": classification,
            "export_control": export_control,
            "regions": None if regions is None else tuple(regions),
            "evidence_types": None if evidence_types is None else tuple(evidence_types),
            "purposes": None if purposes is None else tuple(purposes),
            "resources": resources,
            "private": private,
            "options": replace(
                self.options,
                env={**self.options.env, **(env or {})},
                nodes=self.options.nodes if nodes is None else nodes,
            ),
        }
        given = {name: value for name, value in changes.items() if value is not None}
        out = replace(self, **given)  # type: ignore[arg-type]
        for name, example in _REQUIRED.items():
            if not getattr(out, name):
                advice = f"Add a line such as `{name} = {example}` to the folder's {SETTINGS_FILE}."
                advice += " `job submit` also takes a command after `--`." if name == "entrypoint" else ""
                raise MalformedError(
                    Reason.MALFORMED,
                    f"the job has no {name}",
                    expected=f"{name} in {SETTINGS_FILE} or as an argument",
                    actual="nothing",
                    next_step=f"{self.misnamed} is not read: write {SETTINGS_FILE}." if self.misnamed else advice,
                )
        return out


def _as_in_toml(value: object) -> object:
    if isinstance(value, Mapping):
        return {str(name): _as_in_toml(member) for name, member in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_as_in_toml(item) for item in value]
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def find_settings(folder: Path) -> Path | None:
    """The folder's ``job.toml``. If no file has exactly this name, the case of letters is ignored."""
    found = sorted(path.name for path in folder.iterdir() if path.name.lower() == SETTINGS_FILE)
    if len(found) > 1 and SETTINGS_FILE not in found:
        raise MalformedError(
            Reason.MALFORMED, "the folder has several settings files", expected=SETTINGS_FILE, actual=", ".join(found)
        )
    return folder / found[-1] if found else None


class WrittenFloat(float):
    """A TOML float whose ``str`` is its spelling in the file, so that ``3.10`` under ``[env]`` stays ``3.10``."""

    def __init__(self, text: str) -> None:
        self._text = text.replace("_", "")

    def __str__(self) -> str:
        return self._text


def read_settings(folder: Path) -> JobSettings:
    """The settings of a job's folder. Raises :class:`MalformedError`."""
    path = find_settings(folder)
    if path is None:
        return JobSettings(misnamed=next((name for name in _MISNAMED if (folder / name).exists()), ""))
    return settings_from(parse_toml(read_bytes(path, path.name), path.name, WrittenFloat))


def settings_from(fields: Fields) -> JobSettings:
    """The settings in a TOML table. Raises :class:`MalformedError`."""
    return read_table(JobSettings, fields)


def content_arguments() -> list[str]:
    """The arguments of ``submit`` for :meth:`JobSettings.amended`."""
    settings = (*declared(JobSettings), *declared(JobOptions))
    return [setting.key for setting in settings if ARGUMENT in setting.annotations]

"""Reads ``job.toml``, which says how to run a job (docs/guides/owner/jobs.md). Every member is optional."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from keyquorum.jobs.folders.attachments.packages import Target
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.job.attachments import ARCHITECTURES
from keyquorum_core.job.manifest import Resources
from keyquorum_core.job.options import JobOptions
from keyquorum_runtime.disk.files import read_bytes

SETTINGS_FILE = "job.toml"
CONTENTS = frozenset(
    {
        "allow_review",
        "architecture",
        "data",
        "egress",
        "image",
        "packages",
        "python",
        "secrets",
        "stream",
        "worker_images",
    }
)
"""The arguments of ``submit`` for :meth:`JobSettings.amended`."""
_MISNAMED = ("job.toml.txt", "job.yaml", "job.yml", "job.json", "jobs.toml")
_REQUIRED = {"entrypoint": '["python", "main.py"]', "classification": '"research"', "regions": '["eu"]'}
"""The settings that every job needs, each with an example of its value."""


@dataclass(frozen=True, slots=True)
class JobSettings:
    """How to run a job. An empty ``entrypoint``, ``classification`` or ``regions`` is a missing setting."""

    entrypoint: tuple[str, ...] = ()
    classification: str = ""
    export_control: str = ""
    regions: tuple[str, ...] = ()
    evidence_types: tuple[str, ...] = ("sev-snp",)
    purposes: tuple[str, ...] = ()
    resources: Resources = field(default_factory=Resources)
    options: JobOptions = field(default_factory=JobOptions)
    secrets: Mapping[str, str | Path] = field(default_factory=dict)
    """Where each secret comes from: a variable of this process, or a file."""
    data: Mapping[str, str] = field(default_factory=dict)
    """The name or digest of each data set, with the path where the job sees it."""
    packages: str | bool = True
    python: str = Target().python
    architecture: str = Target().architecture
    image: str = ""
    misnamed: str = ""
    """A file that may be a misnamed ``job.toml``, if that file is missing."""
    allow_review: bool = True
    """Whether the owners of its data sets may review the results."""
    private: bool | None = None
    """Whether the manifest must be private, or public. With None it is private wherever that works."""

    def amended(self, arguments: Mapping[str, object]) -> JobSettings:
        """The settings with the caller's :data:`CONTENTS`, which have the same rules as in the file. None is no value.

        ``data`` and ``secrets`` add to their tables. Paths start at the present folder, not at the job's."""
        given = {name: _as_in_toml(value) for name, value in arguments.items() if value is not None}
        for name in ("egress", "worker_images"):
            if isinstance(text := given.get(name), str):
                given[name] = text.replace(",", " ").split()
        if "egress" in given:
            given["egress"] = {} if given["egress"] == [] else {"allow": given["egress"]}
        fields = Fields(given, "submit")
        settings = _read(fields, _SETTINGS)
        for name in ("image", "packages"):
            if isinstance(settings.get(name), str):
                settings[name] = os.path.abspath(os.path.expanduser(settings[name]))
        secrets = settings.get("secrets", {})
        secrets = {name: source.absolute() if isinstance(source, Path) else source for name, source in secrets.items()}
        settings["secrets"] = {**self.secrets, **secrets}
        data = settings.get("data", {})
        settings["data"] = {name: path for name, path in self.data.items() if path not in data.values()} | data
        return replace(self, **settings, options=replace(self.options, **_read(fields, _OPTIONS)))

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
    settings = _read(fields, _SETTINGS)
    if "evidence" in settings:
        settings["evidence_types"] = settings.pop("evidence")
    options = _read(fields, _OPTIONS)
    fields.done()
    return JobSettings(**settings, options=JobOptions(**options))


_Readers = Mapping[str, Callable[[Fields, str], object]]


def _read(fields: Fields, readers: _Readers) -> dict[str, Any]:
    return {name: read(fields, name) for name, read in readers.items() if name in fields}


def _bad(fields: Fields, name: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(
        Reason.MALFORMED, f"{fields.what}: bad field {name!r}", expected=expected, actual=ascii(actual)[:80]
    )


def _words(fields: Fields, name: str, split: Callable[[str], list[str]] = lambda text: [text]) -> tuple[str, ...]:
    """A list of texts. ``split`` turns a single text into a list."""
    value = fields.raw(name)
    try:
        listed = split(value) if isinstance(value, str) else value
    except ValueError:
        raise _bad(fields, name, "a list, or a command whose quotation marks are closed", value) from None
    least = 0 if name == "purposes" else 1
    return Fields({name: listed}, fields.what).texts(name, min_items=least, max_items=64, max_length=4096)


def _resources(fields: Fields, name: str) -> Resources:
    table = fields.object(name)
    given = _read(table, dict.fromkeys(Resources.__dataclass_fields__, _whole))
    table.done()
    return Resources(**given)


def _whole(fields: Fields, name: str) -> int:
    value = fields.raw(name)
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if not isinstance(value, int):
        raise _bad(fields, name, "a whole number without quotation marks or a unit", value)
    return value


def _variables(fields: Fields, name: str) -> dict[str, object]:
    given = fields.object(name).rest()
    return {key: _variable(value) for key, value in given.items()}


def _variable(value: object) -> object:
    if isinstance(value, bool):
        return str(value).lower()
    return str(value) if isinstance(value, int | float) else value


def _secrets(fields: Fields, name: str) -> dict[str, str | Path]:
    out: dict[str, str | Path] = {}
    for secret, source in fields.object(name).rest().items():
        match source:
            case {"env": str(variable), **rest} if not rest:
                out[secret] = variable
            case {"file": str(path), **rest} if not rest and path.isprintable():
                out[secret] = Path(os.path.expanduser(path))
            case _:  # the value may be the secret itself, so it is not shown
                raise _bad(
                    fields, f"{name}.{secret}", '{ env = "VARIABLE" } or { file = "PATH" }', type(source).__name__
                )
    return out


def _data(fields: Fields, name: str) -> dict[str, str]:
    out = {}
    for data_set, path in fields.object(name).rest().items():
        if not isinstance(path, str) or not path.startswith("/"):
            raise _bad(fields, f"{name}.{data_set}", 'a path such as "/data/NAME". Quote a name that has a dot', path)
        out[data_set] = path.rstrip("/")
    return out


def _egress(fields: Fields, name: str) -> tuple[str, ...]:
    table = fields.object(name)
    allowed = _words(table, "allow") if "allow" in table else ()
    table.done()
    return tuple(sorted({each.lower() for each in allowed}))


def _packages(fields: Fields, name: str) -> str | bool:
    value = fields.raw(name)
    if not isinstance(value, str | bool) or value == "":
        raise _bad(fields, name, "the path of a requirements file, a lock file or a folder of wheels, or false", value)
    return value


def _python(fields: Fields, name: str) -> str:
    value = fields.raw(name)
    if not isinstance(value, str) or not re.fullmatch(r"3\.[0-9]{1,2}", value):
        raise _bad(fields, name, 'a version in quotation marks, such as "3.12"', value)
    return value


def _architecture(fields: Fields, name: str) -> str:
    value = fields.text(name)
    if value not in (*ARCHITECTURES, *ARCHITECTURES.values()):
        raise _bad(fields, name, " or ".join(ARCHITECTURES.values()), value)
    return ARCHITECTURES.get(value, value)


_SETTINGS: _Readers = {
    "entrypoint": lambda fields, name: _words(fields, name, shlex.split),
    "secrets": _secrets,
    "data": _data,
    "allow_review": Fields.boolean,
    "private": Fields.boolean,
    "packages": _packages,
    "python": _python,
    "architecture": _architecture,
    "image": lambda fields, name: fields.text(name, max_length=4096),
    "classification": lambda fields, name: fields.text(name, max_length=32),
    "export_control": lambda fields, name: fields.text(name, max_length=64, allow_empty=True),
    "regions": _words,
    "evidence": lambda fields, name: tuple(word.lower() for word in _words(fields, name)),
    "purposes": _words,
    "resources": _resources,
}

_OPTIONS: _Readers = {
    # Each of these becomes the member of JobOptions with the same name.
    "env": _variables,
    "egress": _egress,
    "nodes": _whole,
    "stream": Fields.boolean,
    "worker_images": lambda fields, name: tuple(sorted(set(_words(fields, name)))),
}

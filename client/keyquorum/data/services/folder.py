"""Reads a service from a folder: ``service.toml``, its secrets, and the files of its entrypoint."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from keyquorum.jobs.attachments.secrets import secrets_file
from keyquorum.jobs.folder import JobFolder, check_bundle, walk
from keyquorum.jobs.settings import settings_from
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.job.service import ANYWHERE, Service
from keyquorum_protos.wire.files import parse_toml, read_bytes

__all__ = ["read_service"]

_FILE: Final = "service.toml"
_AS_FOR_JOBS: Final = (
    "entrypoint",
    "classification",
    "export_control",
    "regions",
    "evidence",
    "purposes",
    "secrets",
    "env",
)
_OWN: Final = ("shared", "logs", "lease_seconds", "stop_seconds")


def read_service(path: Path) -> JobFolder:
    """Raises :class:`MalformedError`, and the errors of :func:`keyquorum.jobs.folder.read_folder`."""
    fields = parse_toml(read_bytes(path / _FILE, _FILE), _FILE)
    given = {name: fields.raw(name) for name in _AS_FOR_JOBS if name in fields}
    try:
        settings = settings_from(Fields(given, _FILE))
    except MalformedError as error:
        message = error.message.replace("job.toml", _FILE)
        raise MalformedError(error.reason, message, expected=error.expected, actual=error.actual) from None
    own: dict[str, Any] = {name: fields.raw(name) for name in _OWN if name in fields}
    machines = tuple(map(_machine, fields.list("machines", min_items=1, max_items=16)))
    service = Service(name=fields.text("name"), machines=machines, secrets=tuple(sorted(settings.secrets)), **own)
    data = fields.texts("data", max_items=8) if "data" in fields else ()
    gpus = fields.integer("gpus", 0, 64) if "gpus" in fields else 0
    fields.done()
    common = set.intersection(*({name.partition(".")[0] for name in each} for each in machines))
    for wrong, what in (
        (service.shared == bool(settings.entrypoint), "either an entrypoint or `shared = true`"),
        (not (settings.classification and settings.regions), "a classification and regions"),
        (not common, "machines with the same type of evidence; create one service for each type"),
        (
            any(name.split("/")[0] in service.secrets for name in service.secrets if "/" in name),
            "different names for secrets and repositories",
        ),
    ):
        if wrong:
            raise MalformedError(Reason.MALFORMED, f"{_FILE} must have {what}")
    apart = [Path(_FILE), *(each for each in settings.secrets.values() if isinstance(each, Path))]
    files = [secrets_file(settings.secrets, path)]
    if not service.shared:
        files += walk(os.path.realpath(path), "", {os.path.realpath(path / each) for each in apart})
    check_bundle(files)
    settings = replace(
        settings,
        entrypoint=settings.entrypoint or ("*",),
        evidence_types=tuple(common.union(settings.evidence_types if "evidence" in given else ())),
        resources=replace(settings.resources, gpus=gpus),
        data={name: "/" + name.rpartition("/")[2] for name in data},
        options=replace(settings.options, service=service, egress=(ANYWHERE,)),
    )
    return JobFolder(path, tuple(sorted(files, key=lambda file: file.name.encode())), settings)


def _machine(table: object) -> dict[str, Any]:
    """TOML reads ``tpm2.pcr9`` as a table in a table."""
    kinds = Fields(table, f"{_FILE}: [[machines]]")
    return {f"{kind}.{name}": value for kind in kinds.names() for name, value in kinds.object(kind).rest().items()}

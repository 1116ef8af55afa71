"""Reads a service from a folder: ``service.toml``, its secrets, its packages, and the files of its entrypoint."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from keyquorum.jobs.folders.attachments.packages import Target, find_packages, wheels_for
from keyquorum.jobs.folders.attachments.secrets import secrets_file
from keyquorum.jobs.folders.folder import JobFolder, Wheels, check_bundle, walk
from keyquorum.jobs.folders.settings import WrittenFloat, settings_from
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.job.service import PACKAGES_MOUNT, Service
from keyquorum_core.job.shared_fields import ANYWHERE
from keyquorum_runtime.disk.files import read_bytes

SERVICE_FILE: Final = "service.toml"
_AS_FOR_JOBS: Final = (
    "entrypoint",
    "classification",
    "export_control",
    "regions",
    "evidence",
    "purposes",
    "secrets",
    "env",
    "packages",
    "python",
    "architecture",
    "stream",
    "private",
)
_OWN: Final = ("shared", "logs", "lease_seconds", "stop_seconds")


def read_service(path: Path, wheels_of: Wheels = wheels_for) -> JobFolder:
    """Raises :class:`MalformedError`, and the errors of :func:`keyquorum.jobs.folders.folder.read_folder`."""
    fields = parse_toml(read_bytes(path / SERVICE_FILE, SERVICE_FILE), SERVICE_FILE, WrittenFloat)
    given = {name: fields.raw(name) for name in _AS_FOR_JOBS if name in fields}
    try:
        settings = settings_from(Fields(given, SERVICE_FILE))
    except MalformedError as error:
        message = error.message.replace("job.toml", SERVICE_FILE)
        raise MalformedError(error.reason, message, expected=error.expected, actual=error.actual) from None
    own: dict[str, Any] = {name: fields.raw(name) for name in _OWN if name in fields}
    own["port"] = fields.integer("port", 1, 65535) if "port" in fields else 0
    machines = tuple(map(_machine, fields.list("machines", min_items=1, max_items=16)))
    _warn_of_any_guest(machines)
    service = Service(name=fields.text("name"), machines=machines, secrets=tuple(sorted(settings.secrets)), **own)
    data = fields.texts("data", max_items=8) if "data" in fields else ()
    gpus = fields.integer("gpus", 0, 64) if "gpus" in fields else 0
    fields.done()
    common = set.intersection(*({name.partition(".")[0] for name in each} for each in machines))
    for wrong, what in (
        (service.shared == bool(settings.entrypoint), "either an entrypoint or `shared = true`"),
        (not (settings.classification and settings.regions), "a classification and regions"),
        (service.shared and isinstance(settings.packages, str), "no `packages` with `shared = true`"),
        (any(f"/{name.rpartition('/')[2]}" == PACKAGES_MOUNT for name in data), "another name for its data set"),
        (not common, "machines with the same type of evidence; create one service for each type"),
        (
            any(name.split("/")[0] in service.secrets for name in service.secrets if "/" in name),
            "different names for secrets and repositories",
        ),
    ):
        if wrong:
            raise MalformedError(Reason.MALFORMED, f"{SERVICE_FILE} must have {what}")
    apart = [Path(SERVICE_FILE), *(each for each in settings.secrets.values() if isinstance(each, Path))]
    files = [secrets_file(settings.secrets, path)]
    options = replace(settings.options, service=service, egress=(ANYWHERE,))
    source = None if service.shared else find_packages(path, settings.packages)
    target = Target(settings.python, settings.architecture)
    if source is not None and (wheels := wheels_of(source, target)):
        files += wheels
        apart += [source.absolute()] if source.is_dir() else []
        options = replace(options, packages=f"python-{target.python}", architecture=target.architecture)
    if not service.shared:
        files += walk(os.path.realpath(path), "", {os.path.realpath(path / each) for each in apart})
    check_bundle(files)
    settings = replace(
        settings,
        entrypoint=settings.entrypoint or ("*",),
        evidence_types=tuple(common.union(settings.evidence_types if "evidence" in given else ())),
        resources=replace(settings.resources, gpus=gpus),
        data={name: "/" + name.rpartition("/")[2] for name in data},
        options=options,
    )
    return JobFolder(path, tuple(sorted(files, key=lambda file: file.name.encode())), settings)


def _machine(table: object) -> dict[str, Any]:
    """TOML reads ``tpm2.pcr9`` as a table in a table."""
    kinds = Fields(table, f"{SERVICE_FILE}: [[machines]]")
    return {f"{kind}.{name}": value for kind in kinds.names() for name, value in kinds.object(kind).rest().items()}


def _warn_of_any_guest(machines: Iterable[Iterable[str]]) -> None:
    for registers in machines:
        on_azure = [each for each in registers if each.startswith("az-")]
        if on_azure and not any(".pcr" in each for each in on_azure):
            logging.getLogger("keyquorum").warning(
                "warning: on Azure, only PCRs name the guest. Without them, any accepted guest can run this service"
            )

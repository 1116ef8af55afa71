"""Reads the section ``[workload]`` of a profile (docs/reference/configuration.md)."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

from keyquorum_core.encoding.names import PRINCIPAL, check
from keyquorum_core.encoding.setting_fields import TEXT, choice, path, take_given, take_required, text
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason

SOURCES: Final = {
    "github": (),
    "kubernetes": ("server", "folder"),
    "spiffe": ("socket", "spiffe_id"),
    "files": ("folder",),
}
"""Where tokens come from, each with its own optional settings."""
_FOLDERS: Final = {
    "kubernetes": "/var/run/secrets/kubernetes.io/serviceaccount",
    "files": "/var/run/secrets/keyquorum",
}


def _name(section: Fields, key: str) -> str:
    name = section.text(key, max_length=64)
    check(PRINCIPAL, name, f"{key} in the section [workload]")
    return name


def _source(section: Fields, key: str) -> str:
    source = section.text(key)
    if source not in SOURCES:
        raise MalformedError(
            Reason.MALFORMED, "unknown source of tokens", expected=", ".join(SOURCES), actual=ascii(source)
        )
    return source


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadSettings:
    """The settings in the section ``[workload]``."""

    acts_for: Annotated[str, TEXT.read_by(_name)]
    """The team for which the workload acts."""
    name: Annotated[str, TEXT.read_by(_name)]
    """The name of the team's delegation."""
    issuer: Annotated[str, TEXT.read_by(_name)]
    """The operators' name for the issuer."""
    source: Annotated[str, choice(*SOURCES).read_by(_source)]
    """Where tokens come from."""
    login: Annotated[str, TEXT]
    """host:port of the coordinator's ``workloads_listen``."""
    folder: Annotated[Path, path().if_absent(None)]
    """``kubernetes``: has ``token`` and ``ca.crt``. ``files``: has ``coordinator``, and ``custodian-ID`` for each
    custodian. Default: ``/var/run/secrets/kubernetes.io/serviceaccount``; ``/var/run/secrets/keyquorum``."""
    server: Annotated[str, text(4096)] = ""
    """``kubernetes``: the API server's URL. Default: from ``KUBERNETES_SERVICE_HOST`` and
    ``KUBERNETES_SERVICE_PORT``."""
    socket: Annotated[str, text(4096)] = ""
    """``spiffe``: the agent's ``unix:`` address. Default: ``SPIFFE_ENDPOINT_SOCKET``."""
    spiffe_id: Annotated[str, text(4096)] = ""
    """``spiffe``: one of several identities. Default: the first."""

    @staticmethod
    def read(section: Fields, base: Path) -> WorkloadSettings:
        """``base`` is the profile's folder. Raises :class:`MalformedError`."""
        values = take_required(WorkloadSettings, section)
        values |= take_given(WorkloadSettings, section, only=SOURCES[values["source"]])
        section.done()
        values["folder"] = base / values.get("folder", _FOLDERS.get(values["source"], ""))
        return WorkloadSettings(**values)

"""Reads the section ``[workload]`` of a profile (docs/reference/configuration.md)."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keyquorum_core.encoding.names import PRINCIPAL, check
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


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadSettings:
    """The workload acts for the owner ``acts_for``, under its delegation ``name``. ``login`` is ``host:port``."""

    acts_for: str
    name: str
    issuer: str
    source: str
    login: str
    folder: Path
    server: str = ""
    socket: str = ""
    spiffe_id: str = ""

    @staticmethod
    def read(section: Fields, base: Path) -> WorkloadSettings:
        """``base`` is the profile's folder. Raises :class:`MalformedError`."""
        names = {each: section.text(each, max_length=64) for each in ("acts_for", "name", "issuer")}
        for member, name in names.items():
            check(PRINCIPAL, name, f"{member} in the section [workload]")
        source = section.text("source")
        if source not in SOURCES:
            raise MalformedError(
                Reason.MALFORMED, "unknown source of tokens", expected=", ".join(SOURCES), actual=ascii(source)
            )
        own = {each: section.text(each, max_length=4096) for each in SOURCES[source] if each in section}
        settings = WorkloadSettings(
            source=source,
            login=section.text("login"),
            folder=base / own.pop("folder", _FOLDERS.get(source, "")),
            **names,
            **own,
        )
        section.done()
        return settings

"""The settings in a profile's file, before the files that they name are read and verified."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from keyquorum_core.encoding.setting_fields import (
    TABLE,
    TEXT,
    ManualTable,
    SettingsTable,
    hex_bytes,
    path,
    section,
    text,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_runtime.caller.other_coordinators import OTHER_COORDINATORS


class OperatorSection(SettingsTable):
    """The section ``[operator]``."""

    name: Annotated[str, text(64)]
    """Your name in the cluster."""
    key: Annotated[Path, path()]
    """Your encrypted key file."""
    tls_certificate: Annotated[Path, path()]
    """Your identity at the coordinator."""
    tls_key: Annotated[Path, path()]
    """Your identity at the coordinator."""


class OwnerSection(OperatorSection):
    """The section ``[owner]``."""

    acts_for: Annotated[str, text(64)] = ""
    """The [team](../guides/owner/teams.md) for which you act. ``KEYQUORUM_FOR`` overrides it. Default: yourself."""


def _workload_section() -> type:
    """Only a workload's profile needs this module."""
    from keyquorum.cluster.workloads.settings import WorkloadSettings

    return WorkloadSettings


class ProfileFile(SettingsTable):
    """The top level of the file. Paths are absolute, and the sections are unread."""

    cluster: Annotated[str, text(64)]
    """The cluster's name."""
    coordinator: Annotated[str, TEXT]
    """The coordinator's host:port."""
    coordinator_name: Annotated[str, text(64)]
    """The coordinator's name."""
    roster: Annotated[Path, path()]
    """The signed list of the cluster's custodians."""
    roster_sha256: Annotated[str, hex_bytes(32).then(bytes.hex)]
    """Pins that roster."""
    operators: Annotated[Path, path()]
    """Who may sign rosters."""
    state_dir: Annotated[Path | None, path()] = None
    """A folder for what the client has verified, and for its jobs' encrypted keys. You can delete its folders
    ``verified`` and ``certificates`` at any time. Only a workload can leave it out. Default: a temporary folder."""
    other_coordinators: Annotated[tuple[tuple[str, str], ...], OTHER_COORDINATORS] = ()
    """``NAME=HOST:PORT`` of coordinators with another address. Calls [go
    there](../guides/coordinator/coordinator.md#several-coordinators) if the first is unreachable or not ready."""
    default_key: Annotated[str, text(64)] = ""
    """The key that commands use without ``--key`` and ``KEYQUORUM_KEY``."""
    drill: Annotated[Path | None, path()] = None
    """``drill.pub.json``; only to run drills."""
    owner: Annotated[Fields | None, section(OwnerSection)] = None
    operator: Annotated[Fields | None, section(OperatorSection)] = None
    workload: Annotated[Fields | None, TABLE.with_settings(_workload_section), ManualTable("workloads")] = None

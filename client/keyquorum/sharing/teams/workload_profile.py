"""Writes the profile of a workload: a folder without any secret."""

from __future__ import annotations

import json
from pathlib import Path

from keyquorum.cluster.profile import ROSTERS, Profile
from keyquorum.cluster.workloads.settings import WorkloadSettings
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_core.operators.roster import operators_file
from keyquorum_runtime.disk.files import read_bytes


def write_profile(own: Profile, folder: Path, section: dict[str, str]) -> Path:
    """Write into the new ``folder``, with the pins of ``own``. ``section`` is ``[workload]``. Returns the profile."""
    WorkloadSettings.read(Fields(dict(section), "the section [workload]"), folder)
    roster = own.roster
    top = {
        "cluster": own.cluster,
        "coordinator": own.coordinator,
        "coordinator_name": own.coordinator_name,
        "roster": "roster.json",
        "roster_sha256": roster.digest,
        "operators": "operators.json",
    }
    files = {
        "roster.json": own.roster_envelope,
        "operators.json": operators_file(roster.operator_identities(), roster.operator_threshold),
        "profile.toml": f"{_toml(top)}\n[workload]\n{_toml(section)}".encode(),
    }
    if own.path is not None:  # keys that were made under earlier rosters need them
        pinned = parse_toml(read_bytes(own.path, "profile"), "profile").text("roster", max_length=4096)
        for path in ((own.path.parent / pinned).parent / ROSTERS).glob("*.json"):
            files[f"{ROSTERS}/{path.name}"] = read_bytes(path, "earlier roster", 16 << 20)
    try:
        folder.mkdir(parents=True)
        for name, data in files.items():
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_bytes(data)
    except FileExistsError:
        raise StateError(Reason.EXISTS, f"{folder} already exists", expected="a new folder") from None
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"can't write to {folder}", actual=error.strerror) from None
    return folder / "profile.toml"


def _toml(members: dict[str, str]) -> str:
    return "".join(f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in members.items())

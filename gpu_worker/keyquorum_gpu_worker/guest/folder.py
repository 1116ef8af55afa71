"""Makes the worker's folder from the image's measured settings and the configuration volume."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.operators.roster import open_roster, parse_operators, peek_roster
from keyquorum_gpu_worker.config import CONFIG_NAME
from keyquorum_gpu_worker.guest.scratch_disk import SCRATCH
from keyquorum_gpu_worker.guest.volume import FILES, Volume

CLUSTER_ID = "cluster_id"
"""A measured setting, unless the image was bound with a roster that has no cluster id."""
MEASURED_SETTINGS = "settings.json"
OPERATORS = "operators.json"
ROLES = "roles"
"""A measured setting: whether the image may be a worker, an agent, or both."""
SCRATCH_DISK = "scratch_disk"
"""A measured setting, so that the host does not decide whether it sees the jobs' accesses to their files."""
_CACHE_MIB = 256  # the cache is in memory


def needs_scratch_disk(measured: Path) -> bool:
    """Raises :class:`StateError` if there are no measured settings."""
    return SCRATCH_DISK in _settings(measured)


def make_folder(folder: Path, measured: Path, volume: Volume, now: int, scratch_mib: int = 0) -> None:
    """``scratch_mib`` is the size of the scratch disk, if the image needs one.

    Raises :class:`StateError` if there are no measured settings, :class:`RefusedError` (``ROSTER``) for another
    cluster's roster, and the errors of :func:`open_roster`."""
    settings = _settings(measured)
    # Reference values can give an image one role. The host writes the volume, and must not choose the other.
    role = "agent" if volume.service else "worker"
    if role not in settings.pop(ROLES):
        raise StateError(
            Reason.STATE,
            f"this image does not have the role {role}",
            next_step=f"Bind an image with --role {role}, or change --service of the volume.",
        )
    # The volume keeps its first roster. If that has ended, the worker fetches the next one before it takes any work.
    envelope = volume.files[FILES["roster"]]
    roster = open_roster(
        envelope,
        *parse_operators((measured / OPERATORS).read_bytes()),
        min(now, peek_roster(envelope).expires_at - 1),
        minimum_version=settings.pop("minimum_roster"),
        cluster=settings["cluster"],
    )
    # The host could bring a roster of a pilot cluster with the same name and operators, or one from before the upgrade.
    cluster_id = settings.pop(CLUSTER_ID, "")
    if cluster_id and roster.cluster_id != cluster_id:
        raise RefusedError(
            Reason.ROSTER,
            "the volume's roster does not have the cluster id of this image",
            expected=cluster_id,
            actual=roster.cluster_id or "no cluster id",
            next_step="Make the volume again, with the present roster of the image's cluster.",
        )
    folder.mkdir(mode=0o700)
    for name, data in volume.files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(mode=0o600)
        path.write_bytes(data)
    storage: dict[str, object] = {"cache_mib": _CACHE_MIB}
    if settings.pop(SCRATCH_DISK, False):
        storage = {"scratch": str(SCRATCH), "cache": str(SCRATCH / "cache"), "cache_mib": scratch_mib // 4}
    members = {**storage, **volume.settings, **settings}
    members |= {**FILES, "operators": str(measured / OPERATORS)}
    (folder / CONFIG_NAME).write_text("".join(f"{name} = {_toml(value)}\n" for name, value in members.items()))


def _settings(measured: Path) -> dict[str, Any]:
    if not measured.is_dir():
        raise StateError(
            Reason.NOT_FOUND,
            "this image does not belong to a cluster yet",
            next_step="Boot the image that `python -m deploy.guest bind` writes.",
        )
    return dict(json.loads((measured / MEASURED_SETTINGS).read_bytes()))


def _toml(value: object) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_toml(name)} = {_toml(each)}" for name, each in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_toml, value)) + "]"
    return json.dumps(value, ensure_ascii=False)

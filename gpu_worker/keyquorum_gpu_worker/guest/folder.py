"""Makes the worker's folder from the image's measured settings and the configuration volume."""

from __future__ import annotations

import json
from pathlib import Path

from keyquorum_core.errors import Reason, StateError
from keyquorum_core.operators.roster import open_roster, parse_operators
from keyquorum_gpu_worker.config import CONFIG_NAME
from keyquorum_gpu_worker.guest.volume import FILES, Volume

__all__ = ["MEASURED_SETTINGS", "OPERATORS", "make_folder"]

MEASURED_SETTINGS = "settings.json"
OPERATORS = "operators.json"
_CACHE_MIB = 256  # the cache is in memory


def make_folder(folder: Path, measured: Path, volume: Volume, now: int) -> None:
    """Raises :class:`StateError` if there are no measured settings, and the errors of :func:`open_roster`."""
    if not measured.is_dir():
        raise StateError(
            Reason.NOT_FOUND,
            "this image does not belong to a cluster yet",
            next_step="Boot the image that `python -m deploy.guest bind` writes.",
        )
    settings = json.loads((measured / MEASURED_SETTINGS).read_bytes())
    open_roster(
        volume.files[FILES["roster"]],
        *parse_operators((measured / OPERATORS).read_bytes()),
        now,
        minimum_version=settings.pop("minimum_roster"),
        cluster=settings["cluster"],
    )
    folder.mkdir(mode=0o700)
    for name, data in volume.files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(mode=0o600)
        path.write_bytes(data)
    members = {"cache_mib": _CACHE_MIB, **volume.settings, **settings}
    members |= {**FILES, "operators": str(measured / OPERATORS)}
    (folder / CONFIG_NAME).write_text("".join(f"{name} = {_toml(value)}\n" for name, value in members.items()))


def _toml(value: object) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_toml(name)} = {_toml(each)}" for name, each in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_toml, value)) + "]"
    return json.dumps(value, ensure_ascii=False)

"""The part ``peers``. Each row is the time of keyquorum divided by that of its peer, so lower is better."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from benchmarks.peers import tasks
from tests.support.outside.programs import PATH

TARGETS: Final = {
    "version, to vault version": 1,
    "--help, to vault version": 1,
    "key list, to vault list": 2.5,
    "seal 1 KiB unlocked, to vault list": 3,
    "decrypt 1 KiB unlocked, to vault list": 3,
    "seal 2 GiB, to age": 0.75,
    "decrypt 2 GiB, to age": 0.75,
    "submit 1 GiB, to cp and sync": 2.5,
    "result 1 GiB, to cp and sync": 2.5,
    "submit again, to the first time": 0.1,
    "empty job, to python -c pass": 12,
}


def measure(scratch: Path) -> dict[str, object]:
    """Takes about five minutes, and needs 8 GiB in /dev/shm."""
    if not all(shutil.which(each, path=PATH) for each in ("vault", "age")):
        return {"skipped": "needs Vault and age: scripts/interop_programs.sh vault age"}
    found = dict(tasks.measure(scratch))
    return {name: _row(*found[name], target) for name, target in TARGETS.items()}


def _row(ours: float, peer: float, target: float) -> dict[str, float]:
    return {"ms": ours * 1e3, "peer_ms": peer * 1e3, "ratio": ours / peer, "target": target}

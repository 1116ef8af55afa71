"""A local cluster without a worker, with two coordinators that share PostgreSQL and the object stores."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from keyquorum_coordinator.config import load_config
from keyquorum_local.cluster import Cluster, Process
from keyquorum_local.layout import program
from keyquorum_runtime.listeners.ports import choose_port
from tests.support.outside.postgres import postgres
from tests.support.processes.aging import configure


@dataclass(frozen=True, slots=True)
class Door:
    """One coordinator, with the owner's profile for it."""

    process: Process
    address: str
    metrics: str
    profile: Path
    database_pid: int


@contextmanager
def two_coordinators(cluster: Cluster, folder: Path) -> Iterator[tuple[Door, Door]]:
    """Start the custodians of a cluster that has not run yet, and both coordinators."""
    layout, first = cluster.layout, cluster.coordinator
    with postgres() as server:
        shared = {name: server.database() for name in ("database", "ledger_database", "ledger_checkpoint")}
        shared |= {name: str(folder / name) for name in ("store", "ledger_tiles")}
        address, metrics, other_metrics = (f"127.0.0.1:{choose_port()}" for _ in range(3))
        configure(layout.coordinator / "coordinator.toml", **shared, metrics_listen=metrics)
        command = [*program("keyquorum-coordinator"), "ledger", "init", "--dir", str(layout.coordinator)]
        with first.spawn(command, stdout=subprocess.DEVNULL, env=first.environment) as init:
            assert init.wait() == 0
        other = shutil.copytree(layout.coordinator, folder / "second")
        configure(
            other / "coordinator.toml",
            listen=address,
            metrics_listen=other_metrics,
            ledger_listen="",
            channels_listen="",
        )
        second = replace(first, command=[*first.command[:-1], str(other)], log=folder / "second.log")
        own, profile = load_config(layout.coordinator).listen, layout.profile.with_name("second.toml")
        profile.write_text(layout.profile.read_text().replace(own, address))
        try:
            cluster.start([*cluster.custodians.values(), first, second])
            pid = server.pid()
            yield Door(first, own, metrics, layout.profile, pid), Door(second, address, other_metrics, profile, pid)
        finally:
            cluster.stop()
            second.stop()

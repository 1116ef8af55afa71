"""A local cluster whose processes run different releases, and whose operators upgrade them one by one."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from keyquorum import Client, connect
from keyquorum_local.cluster import Cluster, Process
from keyquorum_local.layout import REGION, open_layout, program
from tests.support import forked, releases
from tests.support.cluster import eventually, make_quick_to_open
from tests.support.json_members import write_job
from tests.support.processes.two_owners import KEY

__all__ = ["KEY", "MixedCluster", "mixed_cluster", "release_source"]

_CREATE = """
import sys
from pathlib import Path
from keyquorum_local.layout import create
create(Path(sys.argv[1]), custodians=(("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS")), quorum={"at_least": 2})
"""


def release_source(release: str, folder: Path) -> str:
    """A release's source in ``folder``; returns what its programs need as ``PYTHONPATH``."""
    try:
        return releases.python_path(releases.extract(release, folder))
    except LookupError as error:
        pytest.skip(f"this clone lacks release {release}: {error}")


@dataclass
class MixedCluster:
    """Three custodians, any two of which are a quorum. ``old`` is the older release's ``PYTHONPATH``."""

    cluster: Cluster
    old: str
    folder: Path

    def process(self, name: str) -> Process:
        return next(each for each in self.cluster.processes if each.name == name)

    def upgrade(self, *names: str) -> None:
        """Stop these processes, and start them with today's code."""
        chosen = [self.process(name) for name in names]
        for process in chosen:
            process.stop()
            process.spawn = forked.Popen
            _set_path(process.environment, os.environ.get("PYTHONPATH"))
        self.cluster.start(chosen)
        with self.connect() as client:
            eventually(
                lambda: all(each.reachable and each.circuit != "open" for each in client.status().custodians),
                "the coordinator reaches every custodian again",
            )

    @contextmanager
    def connect(self) -> Iterator[Client]:
        """Today's client."""
        layout = self.cluster.layout
        with connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client:
            yield client

    def ask(self, *arguments: str | Path, old: bool) -> Any:
        """Run ``keyquorum`` of today's or the older release as alice, and return its JSON."""
        layout = self.cluster.layout
        environment = {
            **os.environ,
            "KEYQUORUM_PROFILE": str(layout.profile),
            "KEYQUORUM_PASSPHRASE": layout.owner_passphrase.read_text(),
            **({"PYTHONPATH": self.old} if old else {}),
        }
        line, run = [*program("keyquorum"), *map(str, arguments), "--json"], subprocess.run if old else forked.run
        done = run(line, env=environment, capture_output=True, text=True, timeout=180, check=False)
        assert done.returncode == 0, (arguments, done.stdout[-2000:], done.stderr[-2000:])
        return json.loads(done.stdout)

    def run_job(self, *, old: bool) -> None:
        """A client submits a job and opens its result."""
        folder, out = self._new("job"), self._new("result")
        write_job(folder)
        self.ask("job", "submit", folder, "--key", KEY, "--region", REGION, "--wait", "--out", out, old=old)
        assert (out / "out.txt").read_text() == "done"

    def exchange_secret(self, *, old_encrypts: bool) -> None:
        """One release's client encrypts a secret, and the other release's client decrypts it."""
        plain = self._new("plain")
        plain.write_text("hunter2")
        encrypted, decrypted = plain.with_suffix(".encrypted"), plain.with_suffix(".decrypted")
        about = "--key", KEY, "--classification", "research"
        self.ask("secret", "encrypt", plain, encrypted, *about, old=old_encrypts)
        self.ask("secret", "decrypt", encrypted, decrypted, *about, old=not old_encrypts)
        assert decrypted.read_text() == "hunter2"

    def _new(self, name: str) -> Path:
        return self.folder / f"{name}-{len(list(self.folder.iterdir()))}"


def _set_path(environment: dict[str, str], path: str | None) -> None:
    environment.pop("PYTHONPATH", None)
    if path is not None:
        environment["PYTHONPATH"] = path


@contextmanager
def mixed_cluster(folder: Path, release: str) -> Iterator[MixedCluster]:
    """A cluster that an earlier release set up and runs."""
    old, root = release_source(release, folder / "source"), folder / "cluster"
    python = Path(program("keyquorum")[0]).parent / "python"
    subprocess.run([python, "-c", _CREATE, root], env={**os.environ, "PYTHONPATH": old}, timeout=180, check=True)
    files = folder / "files"
    files.mkdir()
    cluster = Cluster(open_layout(root))
    for name in ("alice", "ops"):
        make_quick_to_open(root / f"{name}.key.json", cluster.layout.owner_passphrase.read_text())
    for process in cluster.processes:
        process.environment["PYTHONPATH"] = old
    with cluster:
        mixed = MixedCluster(cluster, old, files)
        mixed.ask("key", "create", KEY, old=True)
        yield mixed

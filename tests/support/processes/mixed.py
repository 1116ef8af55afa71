"""A local cluster whose processes run different releases, and whose operators upgrade them one by one."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from keyquorum import Client, KeyquorumError, Reason, connect
from keyquorum_local.cluster import Cluster, Process
from keyquorum_local.layout import REGION, open_layout, program
from tests.support import forked, releases
from tests.support.cluster import eventually, make_quick_to_open
from tests.support.json_members import write_job
from tests.support.processes.two_owners import KEY

__all__ = ["KEY", "MixedCluster", "first_release", "mixed_cluster"]

_CREATE = """
import sys
from pathlib import Path
from keyquorum_local.layout import create
create(Path(sys.argv[1]), custodians=(("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS")), quorum={"at_least": 2})
"""


def first_release(folder: Path) -> str:
    return _source(releases.FIRST, folder)


def _source(release: str, folder: Path) -> str:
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
    outdated: list[str] = field(default_factory=list)
    """The processes that still run the older release."""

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
        self.outdated = [name for name in self.outdated if name not in names]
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

    def ask(self, *command: str | Path, old: bool = False, passphrase: str = "") -> Any:
        """Run a command of today's or the older release, and return its JSON. The default profile is alice's."""
        layout = self.cluster.layout
        environment = {
            **os.environ,
            "KEYQUORUM_PROFILE": str(layout.profile),
            **({"PYTHONPATH": self.old} if old else {}),
        }
        for name in ("KEYQUORUM_PASSPHRASE", "KEYQUORUM_RECIPIENT_PASSPHRASE"):
            environment[name] = passphrase or layout.owner_passphrase.read_text()
        line, run = [*program(str(command[0])), *map(str, command[1:]), "--json"], subprocess.run if old else forked.run
        done = run(line, env=environment, capture_output=True, text=True, timeout=180, check=False)
        assert done.returncode == 0, (command, done.stdout[-2000:], done.stderr[-2000:])
        return json.loads(done.stdout)

    def ask_old(self, *arguments: str | Path, passphrase: str = "") -> Any:
        """The older release's ``keyquorum``."""
        return self.ask("keyquorum", *arguments, old=True, passphrase=passphrase)

    def run_old(self, script: str, *arguments: Path) -> Any:
        """Run one of today's scripts with the older release's packages, and return the JSON that it prints."""
        environment = {**os.environ, "PYTHONPATH": self.old}
        line = [sys.executable, "-P", script, *arguments]
        return json.loads(subprocess.run(line, env=environment, stdout=subprocess.PIPE, timeout=300, check=True).stdout)

    # -- both clients ------------------------------------------------------------------------------------------------

    def run_job(self, *, old: bool = False) -> None:
        """A client submits a job and opens its result."""
        folder, out = self._new("job"), self._new("result")
        write_job(folder)
        if old:
            self.ask_old("job", "submit", folder, "--key", KEY, "--region", REGION, "--wait", "--out", out)
            assert (out / "out.txt").read_text() == "done"
            return
        with self.connect() as client, client.result(client.submit(folder, key=KEY, regions=[REGION]).id) as result:
            assert result.files["out.txt"] == b"done"

    def encrypt(self, *, old: bool = False) -> Path:
        source, out = self._new("plain"), self._new("data")
        source.write_text("stays at home")
        if old:
            self.ask_old("data", "encrypt", source, out, "--key", KEY, "--classification", "research")
            return out
        with self.connect() as client:
            try:
                client.encrypt(KEY, source, out, classification="research")
            except KeyquorumError as error:  # the nodes of the first release take no data notices
                if not self.outdated or "was written, but is not registered" not in error.message:
                    raise
        return out

    def decrypt(self, file: Path, *, old: bool = False) -> None:
        out = self._new("decrypted")
        if old:
            self.ask_old("data", "decrypt", file, out)
        else:
            with self.connect() as client:
                client.decrypt(file, out)
        assert out.read_text() == "stays at home"

    def refused(self, ceremony: Callable[[Client], object]) -> None:
        """A ceremony that waits for upgrades is refused, and the error names a process to upgrade."""
        with self.connect() as client, pytest.raises(KeyquorumError) as caught:
            ceremony(client)
        assert caught.value.reason is Reason.UNSUPPORTED
        assert any(f"Upgrade {each}" in caught.value.next_step for each in ("the coordinator", *self.outdated)), caught

    def _new(self, name: str) -> Path:
        return self.folder / f"{name}-{len(list(self.folder.iterdir()))}"


def _set_path(environment: dict[str, str], path: str | None) -> None:
    environment.pop("PYTHONPATH", None)
    if path is not None:
        environment["PYTHONPATH"] = path


@contextmanager
def mixed_cluster(folder: Path, release: str = releases.FIRST, *, with_key: bool = True) -> Iterator[MixedCluster]:
    """A cluster that an earlier release set up and runs."""
    old, root = _source(release, folder / "source"), folder / "cluster"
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
        mixed = MixedCluster(cluster, old, files, [each.name for each in cluster.processes])
        if with_key:
            mixed.ask_old("key", "create", KEY)
        yield mixed

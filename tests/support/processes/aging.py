"""A local cluster whose date a test moves, also while it runs. It is used only through its commands."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import struct
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from keyquorum_local.cluster import Cluster, Process
from keyquorum_local.layout import CLUSTER, REGION, Layout, program
from keyquorum_runtime.tls.pairs import DAY
from tests.support.cluster import eventually, lay_out
from tests.support.json_members import write_job
from tests.support.outside.softhsm import MODULE, PIN

THREE = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))
KEY = "demo"


def configure(file: Path, **members: object) -> None:
    """Set members at the top of a TOML file."""
    kept = [line for line in file.read_text().splitlines() if line.partition(" = ")[0] not in members]
    file.write_text("\n".join([*(f"{name} = {json.dumps(value)}" for name, value in members.items()), *kept, ""]))


class MovedClock:
    """The clock of all processes that have :attr:`environment`."""

    def __init__(self, folder: Path) -> None:
        compiler = shutil.which("cc") or pytest.skip("moving the clock of TLS needs a C compiler")
        source, library = Path(__file__).parent / "moved_clock", folder / "tls_time.so"
        folder.mkdir()
        subprocess.run([compiler, "-shared", "-fPIC", "-o", library, source / "tls_time.c"], check=True)
        self._file = folder / "ahead"
        self.environment = {"MOVED_CLOCK": str(self._file), "LD_PRELOAD": str(library), "PYTHONPATH": str(source)}
        self.move(0)

    def move(self, ahead: int) -> None:
        """From now on, the clock is this many seconds ahead."""
        partial = self._file.with_suffix(".partial")
        partial.write_bytes(struct.pack("q", ahead))
        partial.replace(self._file)


class Aging:
    """The cluster of ``layout``, with methods for the actions of its operators and its owner."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.day = 0
        self.clock = MovedClock(layout.root / "clock")
        self.cluster = Cluster(layout)
        configure(layout.coordinator / "coordinator.toml", cosign_interval=5)  # after a step, cosignatures are too old
        self.signed = ("--operator-key", layout.root / "ops.key.json")
        for process in self.cluster.processes:
            process.environment |= self.clock.environment

    def go_to(self, day: int) -> None:
        self.day = day
        self.clock.move(day * DAY)

    def new_path(self) -> Path:
        return self.layout.root / f"file-{secrets.token_hex(4)}"

    # -- commands -----------------------------------------------------------------------------------------------------

    def run(self, name: str, *arguments: object, status: int | None = 0, **variables: str) -> Any:
        """The JSON that a command prints. With None for ``status``, it may fail."""
        environment = {
            **os.environ,
            **self.clock.environment,
            "KEYQUORUM_PROFILE": str(self.layout.profile),
            "KEYQUORUM_PASSPHRASE": self.layout.owner_passphrase.read_text(),
            **variables,
        }
        command = [*program(name), *map(str, arguments), "--json"]
        done = subprocess.run(
            command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=300, check=False
        )
        assert status in (None, done.returncode), f"{command}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
        return json.loads(done.stdout)

    def client(self, *arguments: object, **options: Any) -> Any:
        return self.run("keyquorum", *arguments, **options)

    def coordinator(self, *arguments: object, **options: Any) -> Any:
        return self.run("keyquorum-coordinator", *arguments, "--dir", self.layout.coordinator, **options)

    def custodian(self, name: str, *arguments: object, **options: Any) -> Any:
        options["KEYQUORUM_PASSPHRASE"] = self.cluster.custodians[name].environment["KEYQUORUM_PASSPHRASE"]
        return self.run("keyquorum-custodian", *arguments, "--dir", self.layout.custodian(name), **options)

    def findings(self, about: str) -> str:
        found = self.client("cluster", "status", status=None).get("findings", ())
        return "\n".join(each["text"] for each in found if each["about"] == about)

    # -- the owner ----------------------------------------------------------------------------------------------------

    def run_job(self, key: str = KEY) -> None:
        folder, out = write_job(self.new_path()), self.new_path()
        self.client("job", "submit", folder, "--key", key, "--region", REGION, "--wait", "--out", out)
        assert (out / "out.txt").read_text() == "done"

    def encrypt(self, key: str = KEY) -> Path:
        """A new data file. It contains its own name."""
        plain, file = self.new_path(), self.new_path()
        plain.write_text(file.name)
        self.client("data", "encrypt", plain, file, "--key", key, "--classification", "research")
        plain.unlink()
        return file

    def read(self, file: Path) -> None:
        out = self.new_path()
        self.client("data", "decrypt", file, out)
        assert out.read_text() == file.name

    # -- the operators ------------------------------------------------------------------------------------------------

    def restart(self, *processes: Process) -> None:
        for process in processes:
            process.stop()
        self.cluster.start(processes)

    def settle(self) -> None:
        """Wait until all running custodians serve, and have cosigned the ledger."""
        running = {name for name, process in self.cluster.custodians.items() if process.alive}
        deadline = time.monotonic() + 120
        while True:
            found = self.client("cluster", "status", status=None)
            serving = {each["custodian"] for each in found.get("custodians", ()) if each["serving"]}
            if serving == running and not any(each["about"] == "ledger" for each in found["findings"]):
                return
            assert time.monotonic() < deadline, found.get("findings", found)
            time.sleep(2)

    def change_roster(self, *arguments: object) -> None:
        """Sign the next roster and copy it to all folders but the worker's. Services use it after a restart."""
        made = self.new_path()
        self.client(
            "roster", "change", self.layout.coordinator / "roster.json", *self.signed, "--out", made, *arguments
        )
        for place in self._services():
            shutil.copy(made, place / "roster.json")
        self.client("roster", "follow", made)

    def renew_bulletins(self, *options: object, days: int = 365) -> None:
        """Sign policies, reference values and the inventory again."""
        trusted = "--operators", self.layout.root / "operators.json", "--cluster", CLUSTER
        renewed: dict[bytes, Path] = {}
        for file in [file for place in self._services() for file in place.glob("bulletins/*.json")]:
            old = file.read_bytes()
            if old not in renewed:
                renewed[old] = self.new_path()
                signing = *trusted, *self.signed, "--expires", days, *options
                self.client("bulletin", "renew", file, *signing, "--out", renewed[old])
            Path(shutil.copy(renewed[old], self.new_path())).replace(file)

    def issue_certificate(self, role: str, name: str, *options: object) -> None:
        """A new key and certificate for an owner or operator, through a signing request."""
        new, answer = self.new_path(), self.new_path()
        self.client("identity", "request", name, "--role", role, "--out", new)
        asked = "--role", role, "--name", name, "--request", new / f"{name}.csr"
        self.coordinator("issue-cert", *asked, "--out", answer, *options)
        for file in (new / f"{name}-key.pem", answer / f"{name}-cert.pem"):
            file.replace(self.layout.root / file.name)

    def approve(self, name: str) -> None:
        """The custodian's admin waits for a request, and approves it."""
        eventually(lambda: self.approve_pending(name), f"{name} is asked", 120)

    def approve_pending(self, name: str) -> bool:
        """Returns whether there was a request."""
        pending = self.custodian(name, "approve")["pending"]
        return bool([self.custodian(name, "approve", each["request_id"], "--yes") for each in pending])

    def move_into_token(self, name: str, label: str) -> None:
        """The stopped custodian keeps its seeds in this token from now on."""
        configure(self.layout.custodian(name) / "custodian.toml", pkcs11_module=MODULE)
        pin = self.new_path()
        pin.touch(0o600)
        pin.write_text(PIN)
        self.custodian(name, "change-lock", "--to", "pkcs11-seeds", "--token", label, "--pin-file", pin)
        environment = self.cluster.custodians[name].environment
        environment |= {"KEYQUORUM_PASSPHRASE": PIN, "SOFTHSM2_CONF": os.environ["SOFTHSM2_CONF"]}

    def _services(self) -> list[Path]:
        return [self.layout.coordinator, *map(self.layout.custodian, self.cluster.custodians)]


@contextmanager
def aging(folder: Path, **committee: object) -> Iterator[Aging]:
    """A running cluster of "2 of 3", with the key :data:`KEY`."""
    made = Aging(lay_out(folder / "cluster", custodians=THREE, quorum={"at_least": 2}, **committee))
    with made.cluster:
        made.client("key", "create", KEY)
        yield made

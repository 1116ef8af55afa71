"""A cluster of real processes that was set up with a link, for tests that follow a guide and may break it.

Each party has a home folder: the coordinator ``main``, the custodians, the worker ``gpu-1``, the operators ``olga`` and
``per``, and the owner ``alice``. A node's folder is ``~/NAME``, which ``DIR`` stands for in its commands. People have
the default profile. The key ``demo`` exists, and the classification ``research`` permits data sets and services.

    def test_the_guide(linked):
        guide = Guide("incidents/sanctions-change.md")
        linked.run("ch-1", guide("keyquorum-custodian documents"))
        assert not guide.unused()
"""

import json
import os
import pty
import re
import secrets
import shlex
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

import keyquorum
from tests.support import forked
from tests.support.cluster import make_quick_to_open
from tests.support.samples.snapshots import snapshot

COORDINATOR = "main"
CUSTODIANS = ("ch-1", "de-1", "is-1")
WORKER = "gpu-1"
OPERATORS = ("olga", "per")
PASSPHRASE = "correct horse"
LABELS = "--key demo --classification research"
WORDS = r"(?m)^  ((?:[a-z]+ ){15}[a-z]+)$"
LINK = r"keyquorum://\S+"
_PROGRAMS = Path(sys.executable).parent
_PATIENCE = 120


class Command:
    """A command that was started. ``output`` has both of its streams."""

    def __init__(self, line, process, log):
        self.line = line
        self.process = process
        self._log = log

    @property
    def output(self):
        return self._log.read_text(errors="replace")

    def hear(self, pattern):
        """Waits until the output matches. Returns the last group, or the match."""
        deadline = time.monotonic() + _PATIENCE
        while True:
            has_ended = self.process.poll() is not None
            if found := re.search(pattern, self.output):
                return found[found.re.groups]
            assert not has_ended, f"`{self.line}` ended without {pattern!r}:\n{self.output[-3000:]}"
            assert time.monotonic() < deadline, f"`{self.line}` did not show {pattern!r}:\n{self.output[-3000:]}"
            time.sleep(0.05)

    def finish(self, status=0):
        """Waits for the end, and returns the output. With None for ``status``, the command may fail."""
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(_PATIENCE)
        ended_with = self.process.returncode
        assert ended_with is not None, f"`{self.line}` did not end:\n{self.output[-3000:]}"
        assert status in (None, ended_with), f"`{self.line}` ended with {ended_with}:\n{self.output[-3000:]}"
        return self.output

    def stop(self):
        self.process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(30)
        self.process.kill()
        self.process.wait()


class LinkedCluster:
    """``host`` is the loopback address of all nodes. ``environment`` is added to that of each later command."""

    pause = 1
    """The seconds between the attempts of :meth:`until`."""

    def __init__(self, root, host=""):
        self.root = root
        self.host = host or f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}.{1 + secrets.randbelow(250)}"
        self.environment = {}
        self.servers = {}
        self._commands = []
        self._terminals = []

    def __enter__(self):
        return self

    def __exit__(self, *error):
        for command in self._commands:
            command.process.kill()
            command.process.wait()
        for terminal in self._terminals:
            os.close(terminal)

    # -- places

    def home(self, party):
        folder = self.root / party
        folder.mkdir(exist_ok=True)
        return folder

    def folder(self, party):
        """A node's folder, or that of a person's profile."""
        profiles = self.home(party) / ".config/keyquorum"
        return profiles if profiles.exists() else self.home(party) / party

    def connect(self, person):
        return keyquorum.connect(self.folder(person) / "profile.toml", passphrase=PASSPHRASE)

    # -- commands

    def environment_of(self, party):
        inherited = {name: os.environ[name] for name in ("PYTHONPATH", "LD_PRELOAD") if name in os.environ}
        own = {"HOME": str(self.home(party)), "PATH": f"{_PROGRAMS}:{os.defpath}", "COLUMNS": "200", "LANG": "C.UTF-8"}
        return own | {"KEYQUORUM_PASSPHRASE": PASSPHRASE, **inherited, **self.environment}

    def start(self, party, line, typed="", terminal=False):
        """Starts a command in the party's home. It reads ``typed``, from a ``terminal`` or from a file."""
        home = self.home(party)
        line = re.sub(r"\bDIR\b", str(home / party), line).replace("~/", f"{home}/")
        program, *arguments = shlex.split(line)
        environment = self.environment_of(party)
        spawn = subprocess.Popen if self.environment.keys() & {"PYTHONPATH", "LD_PRELOAD"} else forked.Popen
        log = self.root / f"{len(self._commands):03}-{party}.log"
        keyboard = log.with_suffix(".typed")
        keyboard.write_text(typed)
        if terminal:
            ours, keyboard = pty.openpty()
            self._terminals.append(ours)
            os.write(ours, typed.encode())
        with log.open("w") as screen, open(keyboard, "rb") as keys:
            process = spawn(
                [_PROGRAMS / program, *arguments], stdin=keys, stdout=screen, stderr=screen, cwd=home, env=environment
            )
        self._commands.append(Command(f"{party}: {line}", process, log))
        return self._commands[-1]

    def run(self, party, line, status=0, typed="", terminal=False):
        """Runs a command to its end, and returns its output. With None for ``status``, it may fail."""
        return self.start(party, line, typed, terminal).finish(status)

    def json(self, party, line, status=0):
        """The JSON that the command prints with ``--json``, after any notes."""
        output = self.run(party, f"{line} --json", status)
        return json.JSONDecoder().raw_decode(output, re.search(r"(?m)^[{\[]", output).start())[0]

    def until(self, party, line, pattern=""):
        """Repeats a command until its output matches. Without a pattern: until it succeeds."""
        deadline = time.monotonic() + _PATIENCE
        while True:
            command = self.start(party, line)
            output = command.finish(None)
            if re.search(pattern, output) if pattern else command.process.returncode == 0:
                return output
            assert time.monotonic() < deadline, f"`{line}` still prints:\n{output[-3000:]}"
            time.sleep(self.pause)

    # -- nodes

    def serve(self, *nodes):
        for node in nodes:
            program = "custodian" if (self.folder(node) / "custodian.toml").exists() else "coordinator"
            line = "keyquorum-worker run" if node == WORKER else f"keyquorum-{program} serve"
            self.servers[node] = self.start(node, f"{line} --dir DIR")
        for node in set(nodes) - {WORKER}:
            self.servers[node].hear('"ready"')

    def stop(self, *nodes):
        for node in nodes:
            self.servers.pop(node).stop()

    # -- what people do

    def sign_all(self, operator):
        """The operator signs everything that waits. Returns how many documents that were."""
        waiting = self.json(operator, "keyquorum sign")["items"]
        digests = [item["digest"] for item in waiting if item["kind"] != "request"]
        if digests:
            self.run(operator, f"keyquorum sign {' '.join(digests)}")
        return len(digests)

    def approve_all(self, custodian):
        """The custodian's admin approves everything that waits. Returns how many requests that were."""
        pending = self.json(custodian, "keyquorum-custodian approve --dir DIR", None).get("pending", ())
        for request in pending:
            self.run(custodian, f"keyquorum-custodian approve {request['request_id']} --yes --dir DIR")
        return len(pending)

    def declare(self, **members):
        """Changes members of Olga's cluster.yaml."""
        file = self.home("olga") / "cluster.yaml"
        before = json.loads(file.read_text()) if file.exists() else {}
        file.write_text(json.dumps(before | members))

    def set_up(self, *start_options):
        """Follows docs/guides/setup/new-cluster.md. The custodians and the coordinator then serve."""
        start = f"keyquorum-coordinator start --dir DIR --cluster demo --address {self.host}:7443"
        main = self.servers[COORDINATOR] = self.start(COORDINATOR, shlex.join([*start.split(), *start_options]))
        join = f"join {main.hear(LINK)}"
        olga = self.start("olga", f"keyquorum {join} --role operator --name olga --first")
        olga.finish()
        self.run(COORDINATOR, f"keyquorum-coordinator trust '{olga.hear(WORDS)}' --dir DIR")
        join += f" --words '{olga.hear(WORDS)}'"
        for port, name in enumerate(CUSTODIANS, 7450):
            options = f"--id {name} --jurisdiction {name[:2].upper()} --address {self.host}:{port} --accept automatic"
            self.servers[name] = self.start(name, f"keyquorum-custodian {join} --dir DIR {options}")
        worker = self.start(WORKER, f"keyquorum-worker {join} --dir DIR --name gpu-1 --evidence development --no-start")
        per = self.start("per", f"keyquorum {join} --role operator --name per")
        alice = self.start("alice", f"keyquorum {join} --name alice")
        self.declare(
            cluster="demo",
            coordinator=main.hear(WORDS),
            operators={"olga": olga.hear(WORDS), "per": per.hear(WORDS)},
            custodians={name: self.servers[name].hear(WORDS) for name in CUSTODIANS},
            quorum=2,
            classifications={"research": {"data_sets": True, "services": True, "maximum_lifetime": "90d"}},
            regions=["eu"],
            evidence="development",
            workers={WORKER: worker.hear(WORDS)},
            owners={"alice": alice.hear(WORDS)},
        )
        for person in (*OPERATORS, "alice"):
            make_quick_to_open(self.folder(person) / f"{person}.key.json", PASSPHRASE)
        applying = self.start("olga", "keyquorum cluster apply --yes --wait")
        applying.hear("Waiting: the other operators")
        self.sign_all("per")
        for command in (applying, worker, per, alice):
            command.finish()
        self.run("olga", "keyquorum key create demo")


@pytest.fixture
def linked(tmp_path):
    """A cluster of its own for each test. All nodes serve but the worker: ``linked.serve(WORKER)`` starts it."""
    saved = snapshot(LinkedCluster, may_age=True)
    if not saved.is_built:
        with LinkedCluster(saved.folder) as first:
            first.set_up()
            first.stop(COORDINATOR, *CUSTODIANS)
        saved.value = first.host
    for log in saved.folder.glob("*.*"):
        log.unlink()
    with LinkedCluster(saved.copy_to(tmp_path), saved.value) as cluster:
        cluster.serve(*CUSTODIANS, COORDINATOR)
        cluster.until("olga", "keyquorum status", r"(?s)(\bserving\b.*){3}")
        yield cluster

"""Real agents next to a local cluster."""

import json
import os
import shutil
import signal
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

import keyquorum
from keyquorum_local.cluster import program
from tests.support.cluster import eventually
from tests.support.software import write

MACHINE = 'sev-snp.image = "development platform"'


def describe(folder, name, more="shared = true", machine=MACHINE, files=None):
    """A service's folder. Its secrets are ``TOKEN`` and ``default/key/1``."""
    settings = f"""
        name = "{name}"
        classification = "research"
        regions = ["eu"]
        {more}
        secrets.TOKEN.file = "token"
        secrets."default/key/1".file = "key"
        [[machines]]
        {machine}
    """
    return write(folder, {"service.toml": settings, "token": f"token of {name}", "key": b"\0\xff", **(files or {})})


def push(running, client, source, name):
    sealed = source.with_name(f"{name}.kqs")
    owner = {
        "identity": running.layout.root / "alice.key.json",
        "passphrase": running.layout.owner_passphrase.read_text(),
    }
    keyquorum.seal(source, sealed, to=client.key_export(running.key), name=name, classification="research", **owner)
    client.data_push(sealed)


class Agent:
    """``keyquorum-worker agent VERB`` with a copy of the worker's folder."""

    def __init__(self, layout, verb, service, *arguments, settings="", instance="", under=(), **environment):
        self.home = Path(tempfile.mkdtemp(prefix="agent-test-", dir="/dev/shm"))
        self.config = Path(tempfile.mkdtemp(dir=layout.root.parent))
        self.files, self.socket = self.home / "files", self.home / "agent.sock"
        shutil.copytree(layout.worker, self.config, dirs_exist_ok=True)
        own = f'folder = "{self.home}"\ninstance = "{instance or self.home.name}"\n'
        write(self.config, {"agent.toml": own + settings})
        self._command = [*program("keyquorum-worker"), "agent", verb, "--dir", self.config, "--service", service]
        self._command = [*under, *self._command, *arguments]
        self._environment = os.environ | environment
        self.start()

    def start(self):
        with open(self.config / "output", "wb") as out:
            self.process = subprocess.Popen(self._command, stdout=out, stderr=out, env=self._environment)

    @property
    def output(self):
        return (self.config / "output").read_text()

    def line(self, text):
        """Wait for the line with this text."""
        eventually(lambda: text in self.output or self.process.poll() is not None, text, 90)
        assert text in self.output, self.output
        return next(line for line in self.output.splitlines() if text in line)

    def ready(self):
        return json.loads(self.line('"ready"'))

    def ends(self, status, text=""):
        assert self.process.wait(90) == status, self.output
        assert text in self.output, self.output
        assert not list(self.home.iterdir())

    def keeper(self):
        """The id of the other process with this agent's command line."""
        others = set(processes_with(str(self.config))) - {self.process.pid}
        if len(others) > 1:  # one copies the command's output, outside of the keeper's namespace
            others = {pid for pid in others if not os.path.samefile(f"/proc/{pid}/ns/pid", "/proc/self/ns/pid")}
        (found,) = others
        return found

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.send_signal(signal.SIGCONT)
        self.process.terminate()
        self.process.wait(90)
        shutil.rmtree(self.home)


def processes_with(argument):
    found = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            if argument.encode() in Path("/proc", name, "cmdline").read_bytes().split(b"\0"):
                found.append(int(name))
    return found

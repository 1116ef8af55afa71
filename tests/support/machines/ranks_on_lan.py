"""The part of a worker that has a job's network and its jail, without a cluster. Each is this file, run as a program,
because a process runs only one jail at a time. It answers lines of JSON."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.jobs.network.private import Network, NetworkPeer
from keyquorum_gpu_worker.jobs.network.settings import NetworkSettings
from keyquorum_gpu_worker.sandbox.runner import run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, choose_base
from keyquorum_gpu_worker.sandbox.specification import Setup, choose_user


class Rank:
    def __init__(self, prefix: Sequence[str], address: str, rank: int, nodes: int, silence: float = 600) -> None:
        command = [*prefix, sys.executable, "-I", __file__, address, str(rank), str(nodes), str(silence)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def tell(self, step: str, *arguments: Any) -> None:
        print(json.dumps([step, *arguments]), file=self.process.stdin, flush=True)

    def answer(self) -> Any:
        return json.loads(self.process.stdout.readline())

    def ask(self, step: str, *arguments: Any) -> Any:
        self.tell(step, *arguments)
        return self.answer()

    def close(self) -> None:
        self.process.terminate()
        with self.process:
            pass


def ask_all(ranks: Sequence[Rank], step: str, *arguments: Any) -> list[Any]:
    for rank in ranks:
        rank.tell(step, *arguments)
    return [rank.answer() for rank in ranks]


@contextlib.contextmanager
def started(machines: Sequence[Any], prefix: Sequence[str] = (), silence: float = 600) -> Iterator[list[Rank]]:
    with contextlib.ExitStack() as stack:
        yield [
            stack.enter_context(
                contextlib.closing(Rank((*machine.prefix, *prefix), machine.address, rank, len(machines), silence))
            )
            for rank, machine in enumerate(machines)
        ]


def connect(ranks: Sequence[Rank], key: str = "") -> list[Any]:
    """Returns the list of peers."""
    peers, nothing = ask_all(ranks, "open"), [None] * len(ranks)
    assert (said := ask_all(ranks, "join", peers, key or secrets.token_hex(32))) == nothing, (peers, said)
    assert (said := ask_all(ranks, "wait", 30)) == nothing, said
    return peers


def run_all(ranks: Sequence[Rank], command: Sequence[str], files: dict[str, str], **options: Any) -> list[Any]:
    """Run a job that must complete. Returns each rank's ``log``, ``layers`` and ``output``."""
    ends = ask_all(ranks, "run", command, {name: textwrap.dedent(text) for name, text in files.items()}, options)
    assert [end.get("outcome") for end in ends] == ["completed"] * len(ranks), ends
    return ends


class _Worker:
    def __init__(self, address: str, rank: str, nodes: str, silence: str) -> None:
        self._settings = NetworkSettings(address=address, silence_seconds=float(silence))
        self._rank, self._nodes = int(rank), int(nodes)

    def open(self) -> object:
        self._network = Network(self._settings, self._rank, self._nodes)
        return self._rank, self._network.public_key.hex(), self._network.endpoint

    def implementation(self) -> str:
        return self._network.implementation

    def join(self, peers: list[Any], key: str) -> None:
        self._network.join(
            [NetworkPeer(rank, bytes.fromhex(own), place) for rank, own, place in peers], bytes.fromhex(key)
        )

    def wait(self, seconds: float) -> None:
        self._network.wait(seconds)

    def broken(self) -> str:
        return self._network.broken()

    def close(self) -> None:
        self._network.close()

    def run(self, command: list[str], files: dict[str, str], options: dict[str, Any]) -> object:
        base = choose_base(None)
        user, more = choose_user(base), {}
        if packages := options.pop("packages", ""):
            more = {"python": Path(packages, "bin", "python"), "readable": (Path(packages),)}
        if egress := options.pop("egress", ""):
            more["egress"] = {egress: lambda listener: threading.Thread(target=_greet, args=[listener]).start()}
        setup = self._network.complete(Setup(variables=options.pop("variables", {}), **more))
        with ScratchFolder(base, user) as folder:
            for name, text in files.items():
                (folder.work / name).write_text(text)
                if user is not None:
                    shutil.chown(folder.work / name, user)
            resources = Resources(**{"wall_seconds": 150, "cpus": 1, "memory_mib": 2048, **options})
            run = run_job(tuple(command), folder, resources, user=user, cancelled=threading.Event(), setup=setup)
            output = {path.name: path.read_bytes().decode("latin-1") for path in folder.output.iterdir()}
        said = {"outcome": run.outcome, "code": run.exit_code, "log": run.log.decode(errors="replace")}
        return {**said, "layers": run.layers, "output": output}


def _greet(listener: Any) -> None:
    with listener, listener.accept()[0] as caller:
        caller.sendall(b"hello")


if __name__ == "__main__":
    worker = _Worker(*sys.argv[1:])
    for line in sys.stdin:
        name, *values = json.loads(line)
        try:
            result = getattr(worker, name)(*values)
        except KeyquorumError as error:
            result = error.as_dict()
        print(json.dumps(result), flush=True)
    os._exit(0)

"""Measures an all-reduce in a job on two machines, against WireGuard without keyquorum and against a plain link.

The machines are network namespaces, so this needs root, and ``wg`` of wireguard-tools. Each round has a new job and a
new bare link. Their programs stay alive and take short turns in changing order, so that other load on the machine hits
all alike. The workers are stopped during the turns without keyquorum; so their work counts only against the job.
On both sides, each program and each ``wireguard-go`` has its own session, because Linux shares the CPUs by sessions.

Each ratio is the median over all turns, and comes with its 95 % confidence interval. ``ready_seconds`` runs from the
last rank's release to the start of the last rank's program, so it also contains the download and the jail.
"""

from __future__ import annotations

import json
import math
import os
import secrets
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from pathlib import Path

from benchmarks.support.all_reduce import CONTROL
from keyquorum_gpu_worker.sandbox import kernel
from keyquorum_gpu_worker.sandbox.processes import descendants
from keyquorum_local.layout import REGION
from tests.support.machines.cluster_on_lan import KEY, cluster_on
from tests.support.machines.lan import Lan, lacking

_PROGRAM = Path(__file__).parent / "support" / "all_reduce.py"
_PORT = "51000"
_PATIENCE = 300
_REPEATS = 3  # all-reduces in a turn
_WAYS = ("job", "wireguard", "plain")


def _wg(*arguments: str, text: str = "") -> str:
    return subprocess.check_output(["wg", *arguments], input=text, text=True).strip()  # noqa: S607


def _bare_wireguard(stack: ExitStack, lan: Lan) -> str:
    """Sets up the link as an admin would. Returns the first machine's address in it."""
    keys, shared = [_wg("genkey") for _ in lan.machines], _wg("genpsk")
    for number, machine in enumerate(lan.machines):
        name, other = f"wg{secrets.token_hex(4)}", 1 - number
        add = [*machine.prefix, "ip", "link", "add", name, "type", "wireguard"]
        if subprocess.run(add, capture_output=True, check=False).returncode:
            command = [*machine.prefix, "wireguard-go", "-f", name]
            process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL, start_new_session=True))
            stack.callback(process.terminate)
            while process.poll() is None and not Path(f"/var/run/wireguard/{name}.sock").exists():
                time.sleep(0.01)
        else:
            stack.callback(machine.ip, f"link delete {name}")
        config = (
            f"[Interface]\nPrivateKey={keys[number]}\nListenPort={_PORT}\n"
            f"[Peer]\nPublicKey={_wg('pubkey', text=keys[other])}\nPresharedKey={shared}\n"
            f"AllowedIPs=10.78.0.{other + 1}\nEndpoint={lan.machines[other].address}:{_PORT}\n"
        )
        subprocess.run([*machine.prefix, "wg", "setconf", name, "/dev/stdin"], input=config, text=True, check=True)
        machine.ip(f"address add 10.78.0.{number + 1}/24 dev {name}", f"link set {name} up")
    return "10.78.0.1"


def _connect(pid: int) -> socket.socket:
    """Connects to the program in the network namespace of this process. Call it in a thread of its own."""
    with open(f"/proc/{pid}/ns/net", "rb") as namespace:
        kernel.enter_namespace(namespace.fileno(), kernel.CLONE_NEWNET)
    return socket.create_connection(CONTROL, _PATIENCE)


def _control(stack: ExitStack, parent: int) -> socket.socket:
    """Waits for the program that this process is, or has started."""
    deadline = time.monotonic() + _PATIENCE
    while time.monotonic() < deadline:
        for pid in (parent, *descendants(parent)):
            with suppress(OSError), ThreadPoolExecutor(1) as thread:
                if _PROGRAM.name.encode() in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[1:2]:
                    return stack.enter_context(thread.submit(_connect, pid).result())
        time.sleep(0.1)
    raise TimeoutError("the program of the all-reduce has not started")


def _outside(stack: ExitStack, lan: Lan, first: str, mib: int) -> list[socket.socket]:
    programs = []
    for rank, machine in enumerate(lan.machines):
        command = [*machine.prefix, sys.executable, _PROGRAM.name, first, str(mib), str(rank)]
        programs.append(stack.enter_context(subprocess.Popen(command, cwd=_PROGRAM.parent, start_new_session=True)))
        stack.callback(programs[-1].kill)
    return [_control(stack, each.pid) for each in programs]


def _turn(controls: Sequence[socket.socket]) -> float:
    """The mean time of an all-reduce, on the slower machine."""
    for each in controls:
        each.sendall(bytes(_REPEATS))
    times = []
    for each in controls:
        with each.makefile() as lines:
            times.append(statistics.fmean(float(lines.readline()) for _ in range(_REPEATS)))
    return max(times)


@contextmanager
def _stopped(pids: Sequence[int]) -> Iterator[None]:
    with ExitStack() as stack:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
            stack.callback(os.kill, pid, signal.SIGCONT)
        yield


def _turns(lan: Lan, workers: Sequence[int], turns: int, mib: int) -> list[dict[str, float]]:
    """Measures the job that these workers are about to run, and lets it end."""
    found = []
    with ExitStack() as stack:
        controls = {"job": [_control(stack, pid) for pid in workers]}
        controls["wireguard"] = _outside(stack, lan, _bare_wireguard(stack, lan), mib)
        controls["plain"] = _outside(stack, lan, lan.machines[0].address, mib)
        for turn in range(turns + 1):
            times = {}
            for way in _WAYS if turn % 2 else _WAYS[::-1]:
                with _stopped(() if way == "job" else workers):
                    times[way] = _turn(controls[way])
            found.append(times)
    return found[1:]  # the first turn lets TCP find its window


def _median(values: Sequence[float]) -> dict[str, float]:
    """The interval comes from the order of the values, and assumes no distribution."""
    ordered, outside = sorted(values), max(0, math.floor(len(values) / 2 - 0.98 * math.sqrt(len(values))))
    return {"median": statistics.median(ordered), "at_least": ordered[outside], "at_most": ordered[-1 - outside]}


def _last(logs: list[Path], job: str, event: str) -> float:
    """When the last worker logged this event of the job for the first time."""
    times = []
    for log in logs:
        lines = (json.loads(line) for line in log.read_text().splitlines() if line.startswith("{"))
        times.append(next(each["time"] for each in lines if (each.get("job"), each["event"]) == (job[:32], event)))
    return max(datetime.fromisoformat(each).timestamp() for each in times)


def measure(scratch: Path, *, rounds: int = 6, turns: int = 20, mib: int = 8) -> dict[str, object]:
    if why := lacking() or ("" if shutil.which("wg") else "this needs wireguard-tools"):
        return {"skipped": why}
    folder = scratch / "job"
    folder.mkdir()
    shutil.copy(_PROGRAM, folder)
    (folder / "job.toml").write_text(
        f'entrypoint = "python {_PROGRAM.name} rank-0 {mib}"\nclassification = "research"\nnodes = 2\n'
        f"[resources]\ncpus = {min(2, len(os.sched_getaffinity(0)))}\nmemory_mib = 1024\nwall_seconds = 3600\n"
    )
    found, ready = [], []
    with Lan(2) as lan, cluster_on(lan, scratch / "cluster") as (client, workers):
        logs = [each.log for each in workers]
        for _ in range(rounds):
            job = client.submit(folder, key=KEY, regions=REGION)
            found += _turns(lan, [each.pid for each in workers], turns, mib)
            client.result(job, timeout=_PATIENCE).close()
            ready.append(_last(logs, job.id, "job confined") - _last(logs, job.id, "key combined"))
    return {
        "mib": mib,
        "all_reduce_ms": {way: 1000 * statistics.median(each[way] for each in found) for way in _WAYS},
        **{f"job_over_{way}": _median([each["job"] / each[way] for each in found]) for way in _WAYS[1:]},
        "ready_seconds": {"median": statistics.median(ready), "longest": max(ready)},
    }

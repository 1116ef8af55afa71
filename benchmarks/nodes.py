"""Measures an all-reduce in a job on two machines, against WireGuard without keyquorum and against a plain link.

The machines are network namespaces, so this needs root, and ``wg`` of wireguard-tools. The three ways are measured in
turns; each ratio is the median of the ratios within single rounds. ``ready_seconds`` runs from the last rank's release
to the start of the last rank's program, so it also contains the download and the jail.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path

from keyquorum_local.layout import REGION
from tests.support.machines.cluster_on_lan import KEY, cluster_on
from tests.support.machines.lan import Lan, lacking

_PROGRAM = Path(__file__).parent / "support" / "all_reduce.py"
_PORT = "51000"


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
            process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
            stack.callback(process.terminate)
            while process.poll() is None and not Path(f"/var/run/wireguard/{name}.sock").exists():
                time.sleep(0.01)
        config = (
            f"[Interface]\nPrivateKey={keys[number]}\nListenPort={_PORT}\n"
            f"[Peer]\nPublicKey={_wg('pubkey', text=keys[other])}\nPresharedKey={shared}\n"
            f"AllowedIPs=10.78.0.{other + 1}\nEndpoint={lan.machines[other].address}:{_PORT}\n"
        )
        subprocess.run([*machine.prefix, "wg", "setconf", name, "/dev/stdin"], input=config, text=True, check=True)
        machine.ip(f"address add 10.78.0.{number + 1}/24 dev {name}", f"link set {name} up")
    return "10.78.0.1"


def _outside(lan: Lan, first: str, mib: int) -> float:
    commands = [
        [*machine.prefix, sys.executable, str(_PROGRAM), first, str(mib), str(rank)]
        for rank, machine in enumerate(lan.machines)
    ]
    with subprocess.Popen(commands[1]) as second:
        try:
            return float(subprocess.check_output(commands[0], timeout=300).split()[-1])
        except subprocess.SubprocessError:
            second.kill()
            raise


def _last(logs: list[Path], job: str, event: str) -> float:
    """When the last worker logged this event of the job for the first time."""
    times = []
    for log in logs:
        lines = (json.loads(line) for line in log.read_text().splitlines() if line.startswith("{"))
        times.append(next(each["time"] for each in lines if (each.get("job"), each["event"]) == (job[:32], event)))
    return max(datetime.fromisoformat(each).timestamp() for each in times)


def measure(scratch: Path, *, rounds: int = 7, mib: int = 16) -> dict[str, object]:
    if why := lacking() or ("" if shutil.which("wg") else "this needs wireguard-tools"):
        return {"skipped": why}
    folder = scratch / "job"
    folder.mkdir()
    shutil.copy(_PROGRAM, folder / "main.py")
    (folder / "job.toml").write_text(
        f'entrypoint = "python main.py rank-0 {mib}"\nclassification = "research"\nnodes = 2\n'
        f"[resources]\ncpus = {min(2, len(os.sched_getaffinity(0)))}\nmemory_mib = 1024\n"
    )
    found = []
    with ExitStack() as stack:
        lan = stack.enter_context(Lan(2))
        client, workers = stack.enter_context(cluster_on(lan, scratch / "cluster"))
        tunnel, logs = _bare_wireguard(stack, lan), [each.log for each in workers]
        for _ in range(rounds):
            job = client.submit(folder, key=KEY, regions=REGION)
            with client.result(job, timeout=300) as result:
                times = {"job": float(result.log.split()[-1])}
            times["wireguard"] = _outside(lan, tunnel, mib)
            times["plain"] = _outside(lan, lan.machines[0].address, mib)
            found.append({**times, "ready": _last(logs, job.id, "job confined") - _last(logs, job.id, "key combined")})
    ways = ("job", "wireguard", "plain")
    return {
        "mib": mib,
        "all_reduce_ms": {way: 1000 * statistics.median(each[way] for each in found) for way in ways},
        **{f"job_over_{way}": statistics.median(each["job"] / each[way] for each in found) for way in ways[1:]},
        "ready_seconds": {
            "median": statistics.median(each["ready"] for each in found),
            "longest": max(each["ready"] for each in found),
        },
    }

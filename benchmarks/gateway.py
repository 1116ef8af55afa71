"""Measures the gateway beside a real Vault with a file audit device. Both write each call to a file.

The same callers send the same requests to both, in alternating rounds: 32 bytes, on connections that stay open. Vault
keeps its keys in memory, and the gateway asks a "3 of 5" cluster on the same machine. Memory is the peak since the
start, and includes a flood of large requests.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any
from urllib.parse import urlsplit

from benchmarks.release import lift_quota
from keyquorum.addons.gateway.http import MAX_BODY, MAX_CONNECTIONS
from keyquorum_local.layout import Layout, create
from tests.support.outside.programs import PATH
from tests.support.outside.vault import limited_token, real_vault
from tests.support.processes.gateway import Gateway, allow, b64, key_service

CALLERS = 16
MANY_CALLERS = 128
BATCH = 1000
PLAINTEXT = {"plaintext": b64(os.urandom(32))}


class Call:
    """One request as bytes, so that the callers take little of the machine."""

    def __init__(self, url: str, token: str, route: str, body: object) -> None:
        self._place = urlsplit(url)
        data = json.dumps(body).encode()
        head = f"PUT /v1/transit/{route} HTTP/1.1\r\nHost: {self._place.netloc}\r\nX-Vault-Token: {token}\r\n"
        self._request = f"{head}Content-Length: {len(data)}\r\n\r\n".encode() + data
        self.answer = b""

    async def repeat(self, seconds: float) -> list[float]:
        """Makes the call at least once, and returns the time of each. Raises unless all succeed."""
        reader, writer = await asyncio.open_connection(self._place.hostname, self._place.port)
        times: list[float] = []
        end = time.perf_counter() + seconds
        try:
            while (began := time.perf_counter()) < end or not times:
                writer.write(self._request)
                head = await reader.readuntil(b"\r\n\r\n")
                self.answer = await reader.readexactly(int(head.partition(b"Content-Length: ")[2].split()[0]))
                times.append(time.perf_counter() - began)
                if not head.startswith(b"HTTP/1.1 200"):
                    raise ConnectionError(head[9:12].decode(), self.answer[:500])
        finally:
            writer.close()
        return times

    async def data(self) -> Any:
        await self.repeat(0)
        return json.loads(self.answer)["data"]


async def _rate(calls: Sequence[Call], seconds: float) -> float:
    """Each call is one caller's."""
    began = time.perf_counter()
    times = await asyncio.gather(*(each.repeat(seconds) for each in calls))
    return sum(map(len, times)) / (time.perf_counter() - began)


async def _compare(operation: str, vault: tuple[str, str], gateway: tuple[str, str], rounds: int) -> dict[str, float]:
    async def items(server: tuple[str, str], key: str, count: int) -> list[object]:
        """Each ciphertext is another one, so without ``reuse`` it has its own slot."""
        if operation == "encrypt":
            return [PLAINTEXT] * count
        if count == BATCH:
            made = (await Call(*server, f"encrypt/{key}", {"batch_input": [PLAINTEXT] * count}).data())["batch_results"]
        else:  # Vault answers a batch in chunks, which a call cannot read
            made = await asyncio.gather(*(Call(*server, f"encrypt/{key}", PLAINTEXT).data() for _ in range(count)))
        return [{"ciphertext": each["ciphertext"]} for each in made]

    callers = {}
    for name, server, key in (("vault", vault, "app"), ("reuse", gateway, "reused"), ("quorum", gateway, "app")):
        callers[name] = [Call(*server, f"{operation}/{key}", each) for each in await items(server, key, MANY_CALLERS)]
    batch = Call(*gateway, f"{operation}/app", {"batch_input": await items(gateway, "app", BATCH)})
    samples: dict[str, list[float]] = defaultdict(list)
    for _ in range(rounds):
        for name, calls in callers.items():
            samples[f"{name}_median_ms"].append(1000 * median(await calls[0].repeat(0.5)))
            samples[f"{name}_per_second"].append(await _rate(calls[:CALLERS], 1))
            if name != "reuse":
                samples[f"{name}_many_per_second"].append(await _rate(calls, 2))
        samples["batch_keys_per_second"].append(BATCH * await _rate([batch], 1))

    def ratio(ours: str, vaults: str) -> float:
        return median(a / b for a, b in zip(samples[ours], samples[vaults], strict=True))

    return {name: median(values) for name, values in samples.items()} | {
        "latency_ratio": ratio("reuse_median_ms", "vault_median_ms"),
        "rate_ratio": ratio("reuse_per_second", "vault_per_second"),
        "quorum_ratio": ratio("quorum_per_second", "vault_per_second"),
        "quorum_many_ratio": ratio("quorum_many_per_second", "vault_many_per_second"),
        "batch_ratio": ratio("batch_keys_per_second", "vault_per_second"),
    }


async def _flood(gateway: tuple[str, str]) -> dict[str, int]:
    """As many callers as fit send the largest requests at once. Returns how often each status came."""
    large = {"plaintext": b64(bytes(MAX_BODY * 3 // 4 - 100))}
    bodies = large, {"batch_input": [PLAINTEXT] * BATCH}, PLAINTEXT
    calls = [Call(*gateway, "encrypt/app", body) for body in bodies]
    statuses: Counter[str] = Counter()

    async def one(call: Call) -> None:
        status = "200"
        try:
            await call.repeat(0)
        except (ConnectionError, EOFError) as error:
            status = error.args[0] if len(str(error.args[0])) == 3 else "closed"
        statuses[str(status)] += 1

    for call in calls:
        await asyncio.gather(*(one(call) for _ in range(MAX_CONNECTIONS - 12)))
    await asyncio.gather(*(one(calls[each % 3]) for each in range(MAX_CONNECTIONS - 12)))
    return dict(statuses)


def _mib(pid: int, name: str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{name}:")[2].split()[0]) / 1024


def _without_quota(folder: Path) -> Layout:
    layout = create(folder)
    for name, _ in layout.custodians:
        lift_quota(layout.custodian(name) / "custodian.toml")
    return layout


def measure(scratch: Path, rounds: int = 5) -> dict[str, object]:
    if shutil.which("vault", path=PATH) is None:
        return {"skipped": "needs Vault: scripts/interop_programs.sh vault"}
    config = scratch / "gateway.toml"
    config.write_text('[keys.reused]\nkey = "app"\nclassification = "research"\nreuse = "1h"\n')
    token = allow(config, "bench", "app", "reused")
    found: dict[str, object] = {
        "target": "latency_ratio at most 1; quorum_ratio at least 0.25; the other ratios at least 1; peak_mib under 150"
    }
    with (
        key_service(scratch, "app", spawn=subprocess.Popen, make=_without_quota) as running,
        Gateway(running, config, "--timeout=60s", spawn=subprocess.Popen) as gateway,
        real_vault(scratch, "app") as root,
    ):
        own, real = (gateway.url, token), (str(root.base_url), limited_token(root, "app"))
        pid = gateway.process.pid
        memory = {"idle_mib": _mib(pid, "VmRSS"), "peak_of_start_mib": _mib(pid, "VmHWM")}
        for operation in ("encrypt", "decrypt"):
            found[operation] = asyncio.run(_compare(operation, real, own, rounds))
        memory |= {"after_rounds_mib": _mib(pid, "VmRSS"), "vault_mib": _mib(root.pid, "VmRSS")}
        found["flood"] = asyncio.run(_flood(own))
        found["memory"] = memory | {"after_flood_mib": _mib(pid, "VmRSS"), "peak_mib": _mib(pid, "VmHWM")}
    return found

"""Counts the round trips that each everyday call waits for in sequence, under "3 of 5".

One link at a time is delayed: first the one from the caller to the coordinator, and then those from the coordinator to
all custodians. Each call is timed with a round trip of 100 ms and with one of 300 ms, and the difference divided by
200 ms is the number of round trips. A comparison with no delay would count too few, because the time that a call spends
computing while it waits would cancel out part of the delay. The worker stays beside the coordinator.
"""

from __future__ import annotations

import itertools
import logging
import statistics
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import keyquorum
from benchmarks.support.distance import Distance, move_away
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import Layout, create
from keyquorum_runtime.listeners.ports import choose_port

KEY, CLASSIFICATION = "bench", "research"
NEAR_SECONDS, FAR_SECONDS = 0.1, 0.3
SETTLING_SECONDS = 0.4
"""The pause before each call, in which the worker cleans up after the previous job."""
AIMS = {
    "decrypt": (1, 1),
    "decrypt_in_new_client": (3, 1),
    "job": (2.5, 2.4),
    "job_in_new_client": (5, 3),
    "executor": (7, 3),
    "encrypt_and_push": (7, 5),
    "grant": (4, 3),
}
"""For each call, the round trips to the coordinator and those to the custodians."""


class EverydayCalls:
    """Has a method for each name in :data:`AIMS`."""

    def __init__(self, connect: Callable[[], keyquorum.Client], client: keyquorum.Client, folder: Path) -> None:
        self._connect = connect
        self._client = client
        self._folder = folder
        self._numbers = itertools.count()
        self._job = folder / "job"
        self._job.mkdir()
        (self._job / "main.py").write_text("pass")
        client.key_create(KEY)
        self._secret = client.encrypt(KEY, b"secret", classification=CLASSIFICATION)
        self.encrypt_and_push()

    def decrypt(self, client: keyquorum.Client | None = None) -> None:
        (client or self._client).decrypt(self._secret, key=KEY, classification=CLASSIFICATION)

    def decrypt_in_new_client(self) -> None:
        with self._connect() as client:
            self.decrypt(client)

    def job(self, client: keyquorum.Client | None = None) -> None:
        client = client or self._client
        job = client.submit(
            self._job, key=KEY, classification=CLASSIFICATION, regions="eu", entrypoint="python main.py"
        )
        client.result(job).close()

    def job_in_new_client(self) -> None:
        with self._connect() as client:
            self.job(client)

    def executor(self) -> None:
        with self._client.executor(key=KEY, classification=CLASSIFICATION, regions="eu") as executor:
            executor.submit(int).result()

    def encrypt_and_push(self) -> None:
        name = f"data-{next(self._numbers)}"
        file = self._folder / f"{name}.kqs"
        self._client.encrypt(KEY, self._job / "main.py", file, classification=CLASSIFICATION, name=name)
        self._client.data_push(file)

    def grant(self) -> None:
        self._client.grant_create("data-0", to="alice", until="1h", unrestricted=True)


def _relays(stack: ExitStack, layout: Layout) -> dict[str, list[Distance]]:
    """Put a relay on each link of a cluster that has not started yet."""
    address, port = keyquorum.load_profile(layout.profile).coordinator, choose_port()
    layout.profile.write_text(layout.profile.read_text().replace(address, f"127.0.0.1:{port}"))
    return {
        "to_coordinator": [stack.enter_context(Distance(port, int(address.rpartition(":")[2])))],
        "to_custodians": [stack.enter_context(Distance(*move_away(layout, name))) for name, _ in layout.custodians],
    }


def _median_seconds(call: Callable[[], object], delayed: Sequence[Distance], round_trip: float, repeats: int) -> float:
    """The first call does not count, because the coordinator adapts its timeouts to the custodians' latency."""
    for relay in delayed:
        relay.set(round_trip * 1000 / 2)
    seconds = []
    for _ in range(repeats + 1):
        time.sleep(SETTLING_SECONDS)
        started = time.perf_counter()
        call()
        seconds.append(time.perf_counter() - started)
    for relay in delayed:
        relay.set(0)
    return statistics.median(seconds[1:])


def _round_trips(call: Callable[[], object], delayed: Sequence[Distance], repeats: int) -> float:
    near = _median_seconds(call, delayed, NEAR_SECONDS, repeats)
    far = _median_seconds(call, delayed, FAR_SECONDS, repeats)
    return round((far - near) / (FAR_SECONDS - NEAR_SECONDS), 1)


def measure(scratch: Path, *, repeats: int = 3) -> dict[str, object]:
    logging.getLogger("keyquorum").setLevel(logging.ERROR)  # each grant warns that it replaces the previous one
    layout = create(scratch / "cluster", temporary=True)
    connect = partial(keyquorum.connect, layout.profile, passphrase=layout.owner_passphrase.read_text())
    results: dict[str, object] = {}
    with ExitStack() as stack:
        links = _relays(stack, layout)
        stack.enter_context(Cluster(layout))
        calls = EverydayCalls(connect, stack.enter_context(connect()), scratch)
        for name, aim in AIMS.items():
            call = getattr(calls, name)
            counts = {link: _round_trips(call, relays, repeats) for link, relays in links.items()}
            results[name] = {**counts, "target": aim}
    return results

"""Measures what callers notice when one of two coordinators is cut off.

Two clients decrypt secrets ten times a second at the coordinator that is cut off. One has the other coordinator's
address, and one has only a load balancer without health checks. Relays on loopback end the connections or drop their
data. Each figure is that of the worse client.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import keyquorum
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import create
from tests.support.processes.aging import THREE
from tests.support.processes.cut_off import CutOffPair, cut_off_pair

WATCHED_SECONDS = 18.0
PAUSE_SECONDS = 0.1


def _watch(call: Callable[[], object], began: float) -> tuple[float, float]:
    """The time of the last error after ``began``, and the longest call."""
    last_error = longest = 0.0
    while (called := time.monotonic()) - began < WATCHED_SECONDS:
        try:
            call()
        except keyquorum.KeyquorumError:
            last_error = time.monotonic() - began
        longest = max(longest, time.monotonic() - called)
        time.sleep(PAUSE_SECONDS)
    return last_error, longest


def _measure(pair: CutOffPair, fail: Callable[[], None]) -> dict[str, float]:
    pair.heal()
    with pair.connect(**pair.two_addresses()) as listing, pair.connect(coordinator=pair.balancer()[0]) as balanced:
        calls = []
        for client in (listing, balanced):
            cipher = client.cipher("demo", classification="research", stock=1)
            calls.append(partial(cipher.decrypt, cipher.encrypt(b"secret")))
            calls[-1]()
        fail()
        with ThreadPoolExecutor() as callers:
            errors, stalls = zip(*callers.map(partial(_watch, began=time.monotonic()), calls), strict=True)
    return {"last_error_s": max(errors), "longest_call_s": max(stalls)}


def measure(scratch: Path) -> dict[str, object]:
    layout = create(scratch / "cluster", custodians=THREE, quorum={"at_least": 2})
    with cut_off_pair(Cluster(layout), scratch) as pair:
        failures = {
            "custodians_cut": partial(pair.cut, "custodians"),
            "custodians_silent": partial(pair.silence, "custodians"),
            "database_cut": partial(pair.cut, "database"),
            "database_silent": partial(pair.silence, "database"),
            "callers_silent": partial(pair.silence, "callers"),
            "requests_lost": partial(pair.silence, "callers", ("up",)),
            "answers_lost": partial(pair.silence, "callers", ("down",)),
        }
        return {name: _measure(pair, fail) for name, fail in failures.items()}

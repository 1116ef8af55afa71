"""Measures small secrets in the library, on a "3 of 5" cluster on the same machine. The gateway's part has Vault."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

from keyquorum_core.errors import KeyquorumError
from keyquorum_local.layout import create
from tests.support.processes.gateway import key_service

BATCH = 1000
PLAINTEXT = os.urandom(32)


def _seconds(call: Callable[[], object], times: int) -> float:
    """The median time of a call."""
    found = []
    for _ in range(times):
        began = time.perf_counter()
        call()
        found.append(time.perf_counter() - began)
    return median(found)


def _all(call: Callable[[list[bytes]], list[bytes | KeyquorumError]], items: list[bytes]) -> list[bytes]:
    outcomes = call(items)
    for each in outcomes:
        if isinstance(each, KeyquorumError):
            raise each
    return [each for each in outcomes if isinstance(each, bytes)]


def measure(scratch: Path, rounds: int = 9) -> dict[str, object]:
    with key_service(scratch, "app", spawn=subprocess.Popen, make=create) as running, running.connect() as client:
        single, reused = (client.cipher("app", classification="research", reuse=each) for each in (0, "1h"))
        made, batch = reused.encrypt(PLAINTEXT), _all(single.encrypt_many, [PLAINTEXT] * BATCH)
        encrypt, decrypt = single.encrypt_many, single.decrypt_many
        return {
            "reused_encrypt_us": 1e6 * _seconds(partial(reused.encrypt, PLAINTEXT), 1000 * rounds),
            "reused_decrypt_us": 1e6 * _seconds(partial(reused.decrypt, made), 1000 * rounds),
            "single_encrypt_ms": 1e3 * _seconds(partial(single.encrypt, PLAINTEXT), 5 * rounds),
            "single_decrypt_ms": 1e3 * _seconds(partial(single.decrypt, made), 5 * rounds),
            "batch_encrypt_per_second": BATCH / _seconds(partial(_all, encrypt, [PLAINTEXT] * BATCH), rounds),
            "batch_decrypt_per_second": BATCH / _seconds(partial(_all, decrypt, batch), rounds),
        }

"""Measures ceremonies with real processes: repairs, and how much rotations slow down releases.

- ``releases``: an owner's requests for a key while that key is rotated again and again, and the same requests without
  rotations, in turns.
- ``repair``: 16 custodians restore one that lost 10 000 seeds, the maximum for a custodian. The floor is the necessary
  work in one process: seal and open a blob for each giver, compute a commitment for each seed, and seal and store each
  seed durably.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import sqlite3
import time
from collections.abc import Callable
from pathlib import Path

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

import keyquorum
from benchmarks.release import JURISDICTIONS, lift_quota
from benchmarks.support.floor import percentile
from keyquorum.aio import AsyncClient, connect
from keyquorum_core.ceremony.make import commitment
from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import create

KEY = "bench"
FIVE = tuple((f"c-{i + 1}", JURISDICTIONS[i]) for i in range(5))
TARGET_P99 = 2.0
TARGET_REPAIR_S = 10.0


SEVENTEEN = tuple((f"c-{i + 1:02}", JURISDICTIONS[i % len(JURISDICTIONS)]) for i in range(17))
_IDS = [name for name, _ in SEVENTEEN]
LOST = _IDS[0]
TEN_THOUSAND = {
    "any_of": [
        {"at_least": 8},
        *({"at_least": 3, "of": _IDS[i : i + 3]} for i in (0, 3, 6)),
        {"at_least": 6, "of": _IDS[9:15]},
        {"at_least": 6, "of": [*_IDS[9:13], *_IDS[15:17]]},
    ]
}
"""With a plain 8 of 17, each custodian would hold 11 440 seeds. The other ways to qualify reduce this to 10 000 for the
first nine custodians."""


def _ms(seconds: float) -> float:
    return round(seconds * 1e3, 1)


def _summary(samples: list[float]) -> dict[str, float]:
    return {"p50_ms": _ms(percentile(samples, 0.5)), "p99_ms": _ms(percentile(samples, 0.99))}


def _keep(found: list[float], started: float) -> None:
    found.append(time.perf_counter() - started)


# -- releases meanwhile ------------------------------------------------------------------------------------------------


async def _releases(client: AsyncClient, epoch: Callable[[], int], count: int) -> tuple[list[float], int]:
    """Returns the seconds of each successful call, and the number of failed ones."""
    found: list[float] = []
    failed = 0
    for number in range(count):
        started = time.perf_counter()
        try:
            await client.derive_key("data", f"d{number}", key=KEY, classification="research", epoch=epoch())
            _keep(found, started)
        except keyquorum.KeyquorumError:
            failed += 1
        await asyncio.sleep(0.004)
    return found, failed


async def _releases_meanwhile(client: AsyncClient, turns: int, count: int) -> dict[str, object]:
    newest = (await client.key_rotate(KEY)).epoch
    rotations: list[float] = []

    async def rotate_for_ever() -> None:
        nonlocal newest
        while True:
            started = time.perf_counter()
            newest = (await client.key_rotate(KEY)).epoch
            _keep(rotations, started)

    quiet: list[float] = []
    busy: list[float] = []
    failed = {"quiet": 0, "rotating": 0}
    await _releases(client, lambda: newest, 20)
    for _ in range(turns):
        found, lost = await _releases(client, lambda: newest, count)
        quiet += found
        failed["quiet"] += lost
        rotating = asyncio.create_task(rotate_for_ever())
        found, lost = await _releases(client, lambda: newest, count)
        busy += found
        failed["rotating"] += lost
        rotating.cancel()
        await asyncio.gather(rotating, return_exceptions=True)
        await asyncio.sleep(0.5)
    return {
        "releases": turns * count,
        "quiet": _summary(quiet) | {"failed": failed["quiet"]},
        "rotating": _summary(busy) | {"failed": failed["rotating"], "rotations": len(rotations)},
        "rotation_p50_ms": _ms(percentile(rotations, 0.5)),
        "p50_ratio": round(percentile(busy, 0.5) / percentile(quiet, 0.5), 2),
        "p99_ratio": round(percentile(busy, 0.99) / percentile(quiet, 0.99), 2),
        "target": f"p99 at most {TARGET_P99:g} times, none failed",
    }


def _small(scratch: Path, *, turns: int, releases: int) -> dict[str, object]:
    layout = create(scratch, custodians=FIVE, quorum={"at_least": 3})
    for name, _ in FIVE:
        lift_quota(layout.custodian(name) / "custodian.toml")

    async def run() -> dict[str, object]:
        async with connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client:
            await client.key_create(KEY)
            return await _releases_meanwhile(client, turns, releases)

    cluster = Cluster(layout)
    try:
        cluster.start([*cluster.custodians.values(), cluster.coordinator])
        return asyncio.run(run())
    finally:
        cluster.stop()


# -- repair ------------------------------------------------------------------------------------------------------------


def _repair_floor(quorum: Quorum, scratch: Path) -> float:
    """Returns the seconds for the necessary work of a repair in one process."""
    mine = quorum.indices_of(LOST)
    seeds = {index: os.urandom(32) for index in mine}
    recipient, kek = RecipientKey.generate(), AESGCM(AESGCM.generate_key(256))
    ceremony_id = "00" * 16
    db = sqlite3.connect(scratch / "floor.db", isolation_level=None)
    db.execute("PRAGMA journal_mode=WAL")
    db.execute("PRAGMA synchronous=FULL")
    db.execute("CREATE TABLE seeds (ceremony_id TEXT, idx INTEGER, sealed BLOB, PRIMARY KEY (ceremony_id, idx))")
    started = time.perf_counter()
    for name in quorum.ids:
        if name != LOST:
            shared = set(quorum.indices_of(name))
            blob = b"".join(index.to_bytes(4, "big") + seeds[index] for index in mine if index in shared)
            hashlib.sha256(recipient.open(seal(recipient.public, blob, b"floor"), b"floor")).digest()
    for index, seed in seeds.items():
        commitment(ceremony_id, index, seed)
    db.execute("BEGIN")
    for index, seed in seeds.items():
        nonce = os.urandom(12)
        db.execute("INSERT INTO seeds VALUES (?, ?, ?)", (ceremony_id, index, nonce + kek.encrypt(nonce, seed, b"")))
    db.execute("COMMIT")
    elapsed = time.perf_counter() - started
    db.close()
    return elapsed


def _repair(scratch: Path) -> dict[str, object]:
    quorum = Quorum(dict(TEN_THOUSAND), [Custodian(*each) for each in SEVENTEEN])
    count = len(quorum.indices_of(LOST))
    layout = create(scratch, custodians=SEVENTEEN, quorum=TEN_THOUSAND)
    lost = layout.custodian(LOST)
    shutil.copy(lost / "keystore.db", lost / "keystore.new")
    cluster = Cluster(layout)
    try:
        cluster.start([*cluster.custodians.values(), cluster.coordinator])
        with keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client:
            started = time.perf_counter()
            client.key_create(KEY)
            generated = time.perf_counter() - started
            cluster.custodians[LOST].stop()
            for path in lost.glob("keystore.db*"):
                path.unlink()
            (lost / "keystore.new").rename(lost / "keystore.db")
            cluster.start([cluster.custodians[LOST]])
            started = time.perf_counter()
            client.key_repair(KEY, LOST)
            repaired = time.perf_counter() - started
    finally:
        cluster.stop()
    floor = _repair_floor(quorum, scratch)
    return {
        "seeds": count,
        "custodians": len(SEVENTEEN),
        "repair_s": round(repaired, 2),
        "floor_s": round(floor, 2),
        "over_floor": round(repaired / floor, 1),
        "target": f"at most {TARGET_REPAIR_S:g} s",
        "generated_in_s": round(generated, 1),
    }


def measure(scratch: Path, *, turns: int = 5, releases: int = 200) -> dict[str, object]:
    """Takes about three minutes."""
    return {
        "releases": _small(scratch / "five", turns=turns, releases=releases),
        "repair": _repair(scratch / "seventeen"),
    }

"""Measures what old releases cost a custodian: its disk, its backups, and the start of a new one.

A new custodian's start is the time from the coordinator's readiness until it has read the ledger and copied the newest
entries. Its process starts earlier, and that constant time is left out. The ledger has 100,000 releases, and then
a million.
"""

from __future__ import annotations

import io
import sqlite3
import time
from contextlib import closing, suppress
from pathlib import Path

from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.ledger.setup import open_log
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.ledger.merkle import leaf_hash
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_custodian.backup.create import write_backup
from keyquorum_custodian.keystore.store import StoredRelease
from keyquorum_custodian.ledger.copies import FILE
from keyquorum_custodian.node import open_node
from keyquorum_custodian.release.pruning import prune_releases
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import Layout, create

ENTRIES = 100_000
RELEASES = 50_000
DIGEST = "0" * 64


def _leaf(at: int) -> bytes:
    return ReleaseEntry("a" * 26, DIGEST, DIGEST, ReleaseEntry.NO_EVIDENCE, "demo", 1, at, "owner").to_bytes()


def _fill(layout: Layout, size: int) -> None:
    leaf = _leaf(1)
    with closing(open_log(load_config(layout.coordinator))) as log:
        while (at := log.latest.checkpoint.size) < size:
            log.add([(b"fill%d" % number, leaf) for number in range(at, at + 1024)])
            log.seal()


def _wait_for_reading(layout: Layout, name: str, size: int) -> None:
    """A custodian keeps copies of the newest leaves after it has read them."""
    query, deadline = "SELECT 1 FROM leaves WHERE number = ?", time.monotonic() + 300
    while time.monotonic() < deadline:
        address = f"file:{layout.custodian(name) / FILE}?mode=ro"
        with suppress(sqlite3.OperationalError), closing(sqlite3.connect(address, uri=True)) as database:
            if database.execute(query, (size - 1,)).fetchone():
                return
        time.sleep(0.05)
    raise TimeoutError(f"{name} has not read the ledger")


def _start_seconds(folder: Path, size: int) -> float:
    """A quorum reads the whole ledger first. The result is the shorter time of the two other custodians."""
    layout = create(folder)
    _fill(layout, size)
    cluster, names, seconds = Cluster(layout), [name for name, _ in layout.custodians], []
    try:
        for starting in (names[:3], names[3:4], names[4:]):
            cluster.start([cluster.custodians[name] for name in starting])
            cluster.start([cluster.coordinator])
            began = time.perf_counter()
            for name in starting:
                _wait_for_reading(layout, name, size)
            seconds.append(time.perf_counter() - began)
            cluster.coordinator.stop()
    finally:
        cluster.stop()
    return min(seconds[1:])


def _bytes_per_release(folder: Path) -> dict[str, float]:
    layout = create(folder)
    directory, now = layout.custodian(layout.custodians[0][0]), int(time.time())
    with closing(open_node(directory, (directory / "passphrase").read_text().strip())) as node:
        keystore, recipient = node.keystore, RecipientKey.generate().public

        def sizes() -> tuple[int, int]:
            write_backup(backup := io.BytesIO(), keystore, node.config, [recipient], now)
            keystore.scrub()
            return keystore.path.stat().st_size, backup.tell()

        empty = sizes()
        with keystore.transaction(durable=False):
            for at in range(now - 86400 - RELEASES, now - 86400):
                leaf = _leaf(at)
                keystore.record_release(
                    StoredRelease(leaf_hash(leaf), leaf, "alice", at, 1, False, DIGEST, 1, DIGEST, 0)
                )
        recent = sizes()
        list(prune_releases(keystore, now))
        old = sizes()
    return {
        f"{part}_bytes_per_{age}_release": (measured[place] - empty[place]) / RELEASES
        for age, measured in (("recent", recent), ("old", old))
        for place, part in enumerate(("keystore", "backup"))
    }


def measure(scratch: Path) -> dict[str, object]:
    short, long = _start_seconds(scratch / "short", ENTRIES), _start_seconds(scratch / "long", 10 * ENTRIES)
    return {
        "target": "under a byte for each old release; ten times the releases delay a new custodian 1.2 times",
        **_bytes_per_release(scratch / "pruned"),
        "start_seconds": short,
        "start_seconds_with_ten_times": long,
        "start_ratio": long / short,
    }

"""Measures how a coordinator rebuilds an empty job database from the records of many data sets.

Each figure is from the start of the process until an owner's first list of jobs. ``start`` has the database, and is the
floor. The memory is the process's highest resident size. The data sets have real headers, but no blocks and no leaves.
"""

from __future__ import annotations

import re
import sqlite3
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import keyquorum
from keyquorum.data.sealed.file import read_sealed
from keyquorum_coordinator.config import load_config
from keyquorum_core.crypto.keywrap import load_keys
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import UnavailableError
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import Layout, create
from keyquorum_runtime.blocks.records import RecordName, Row, StoreRecord

AMOUNTS = 1000, 10_000
_FIRST_NUMBER = 1000


def measure(scratch: Path) -> dict[str, object]:
    layout = create(scratch / "cluster")
    cluster = Cluster(layout)
    figures: dict[str, object] = {}
    try:
        cluster.start([*cluster.custodians.values(), cluster.coordinator])
        with _connect(layout) as client:
            client.key_create("bench")
        written = 0
        for amount in AMOUNTS:
            _write_records(layout, scratch, range(written, amount))
            written = amount
            figures[str(amount)] = {
                "rebuild": _restart(cluster, amount, with_database=False),
                "start": _restart(cluster, amount, with_database=True),
            }
    finally:
        cluster.stop()
    return figures


def _connect(layout: Layout) -> keyquorum.Client:
    return keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text())


def _write_records(layout: Layout, scratch: Path, numbers: range) -> None:
    plain = scratch / "plain"
    plain.write_text("x")
    sealed = scratch / f"{numbers.start}.kqs"
    with _connect(layout) as client:
        client.encrypt("bench", plain, sealed, classification="research", name="model")
        sealing_key = client.key_export("bench")
    owner = load_keys((layout.root / "alice.key.json").read_bytes(), layout.owner_passphrase.read_text()).identity
    about = read_sealed(sealed).description
    store = Path(load_config(layout.coordinator).store_place)
    for number in numbers:
        header = make_header(replace(about, name=f"set-{number}"), bytes(32), sealing_key, owner)
        row: Row = {
            "digest": header.digest, "owner": about.owner, "name": header.description.name, "key_id": header.key_id,
            "epoch": header.epoch, "size": about.body_size, "complete": True, "created_at": 1, "header": header.encoded,
        }  # fmt: skip
        file = store / RecordName(_FIRST_NUMBER + 2 * number, "data-set", header.digest).path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(StoreRecord("", {"data_sets": [row]}).encode())


def _restart(cluster: Cluster, amount: int, *, with_database: bool) -> dict[str, float]:
    cluster.coordinator.stop()
    if not with_database:
        for file in cluster.layout.coordinator.glob("coordinator.db*"):
            file.unlink()
    with _connect(cluster.layout) as client:
        began = time.perf_counter()
        cluster.start([cluster.coordinator])
        while True:
            try:
                client.jobs()
            except UnavailableError:
                time.sleep(0.1)
            else:
                break
        seconds = time.perf_counter() - began
    with closing(sqlite3.connect(cluster.layout.coordinator / "coordinator.db")) as database:
        if database.execute("SELECT count(*) FROM data_sets").fetchone() != (amount,):
            raise RuntimeError("the coordinator has answered without all data sets")
    peak = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{cluster.coordinator.pid}/status").read_text())[0]
    return {"seconds": round(seconds, 1), "memory_mib": round(int(peak) / 1024)}

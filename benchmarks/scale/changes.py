"""Measures changes in the ledger: how long their commands take, and how fast a custodian catches up.

A revocation must be in force within two round trips and 100 ms. Each figure is the time until the method has verified
the statement of every custodian. It is measured without distance, with distant custodians, and with a distant caller;
the round trips are the added time, divided by one round trip. Lists keep their lifts, so a revocation is also
measured after one.

The floor of a change is one question to all custodians, with their signed statements. The floor of reading is hashing
the same leaves into a tree. The time for reading begins when the coordinator is ready, and so includes connecting.
The processor time for reading is that of custodian and coordinator together. Other work on the machine changes it less.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import sqlite3
import statistics
import time
from collections import defaultdict
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from benchmarks.release import cpu_seconds
from benchmarks.support.distance import Distance, move_away
from keyquorum.admin.revocations.lists import successor
from keyquorum.aio import AsyncClient
from keyquorum.cluster.profile import load_profile
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.ledger.setup import open_log
from keyquorum_core.revocations import Revocation
from keyquorum_custodian.ledger.copies import FILE
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import CLUSTER, Layout, create
from keyquorum_runtime.listeners.ports import choose_port
from tests.support.agents import push
from tests.support.cluster import Running

LEAVES = 500_000
LEAF = b"x" * 400
"""About the size of a release's leaf."""
ROUNDS = 15
ROUND_TRIP_MS = 100


async def _ms(call: Awaitable[object]) -> float:
    began = time.perf_counter()
    await call
    return 1000 * (time.perf_counter() - began)


async def _revoke(client: AsyncClient, subject: str, *, lift: bool = False) -> float:
    """The time for an operator's signed list, once the list before it is in force."""
    for _ in range(100):
        if (held := await client.revocations()).document is None or held.is_confirmed:
            break
        await asyncio.sleep(0.05)
    now, signer = int(time.time()), await client._session.unlocked("operator")
    entry, signers = Revocation("worker", subject, "bench", now), [signer.identity]
    _, envelope = successor(
        held.document, CLUSTER, entry, lift=lift, now=now, expires_at=now + 3600, signers=signers, lineage=held.lineage
    )
    began = time.perf_counter()
    if not (await client.revoke(envelope, after=held)).is_confirmed:
        raise SystemExit("a list of revocations is not in force")
    return 1000 * (time.perf_counter() - began)


async def _changes(layout: Layout, places: Mapping[str, Sequence[Distance]]) -> dict[str, dict[str, float]]:
    """The median of each step with the distance at each place. The places take turns."""
    found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    def turns() -> Iterator[str]:
        for _ in range(ROUNDS):
            for place, relays in places.items():
                for each in relays:
                    each.set(ROUND_TRIP_MS / 2)
                yield place
                for each in relays:
                    each.set(0)

    async with AsyncClient(load_profile(layout.profile), passphrase=layout.owner_passphrase.read_text()) as client:
        changes = client._session.changes("owner")
        if changes is None:
            raise SystemExit("the local cluster's roster names no oldest release")
        for place in turns():
            found["floor"][place].append(await _ms(changes.ask()))
            found["grant"][place].append(
                await _ms(client.grant_create("bench", to="alice", until="1h", unrestricted=True))
            )
            (active,) = (each for each in await client.grants() if each.state == "active")
            found["grant_revoke"][place].append(await _ms(client.grant_revoke(active.id)))
            found["revoke"][place].append(await _revoke(client, subject := secrets.token_hex(32)))
        await _revoke(client, subject, lift=True)
        for place in turns():
            found["revoke_after_a_lift"][place].append(await _revoke(client, secrets.token_hex(32)))
    return {step: {place: statistics.median(each) for place, each in times.items()} for step, times in found.items()}


def _over_distance(layout: Layout, data: Path) -> dict[str, dict[str, float]]:
    """All traffic passes the relays, also without distance."""
    text, port = layout.profile.read_text(), choose_port()
    address = load_profile(layout.profile).coordinator
    layout.profile.write_text(text.replace(address, f"127.0.0.1:{port}"))
    files = [layout.custodian(name) / "custodian.toml" for name, _ in layout.custodians]
    with ExitStack() as stack:
        for file in files:  # reading is measured without relays
            stack.callback(file.write_text, file.read_text())
        caller = stack.enter_context(Distance(port, int(address.rpartition(":")[2])))
        custodians = [stack.enter_context(Distance(*move_away(layout, name))) for name, _ in layout.custodians]
        running = Running(layout, stack.enter_context(Cluster(layout)))
        with running.connect() as client:
            client.key_create(running.key)
            push(running, client, data, "bench")
        return asyncio.run(_changes(layout, {"near": [], "far_custodians": custodians, "far_caller": [caller]}))


def _figures(times: Mapping[str, float]) -> dict[str, float]:
    figures = {f"{place}_ms": each for place, each in times.items()}
    for place in ("far_custodians", "far_caller"):
        figures[f"{place}_round_trips"] = (times[place] - times["near"]) / ROUND_TRIP_MS
    return figures


def _fill(layout: Layout) -> None:
    with closing(open_log(load_config(layout.coordinator))) as log:
        while (at := log.latest.checkpoint.size) < LEAVES:
            log.add([(b"fill%d" % number, LEAF) for number in range(at, at + 1024)])
            log.seal()


def _wait_for_reading(layout: Layout, name: str) -> None:
    """A custodian keeps copies of the newest leaves after it has read them."""
    with closing(sqlite3.connect(layout.custodian(name) / FILE)) as database:
        while not database.execute("SELECT 1 FROM leaves WHERE number >= ?", (LEAVES - 1,)).fetchone():
            time.sleep(0.05)


def _peak_mib(pid: int) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) / 1024


def _hashing_rate() -> float:
    began = time.process_time()
    for _ in range(LEAVES):
        hashlib.sha256(b"\1" + 2 * hashlib.sha256(b"\0" + LEAF).digest()).digest()
    return LEAVES / (time.process_time() - began)


def measure(scratch: Path) -> dict[str, object]:
    layout = create(scratch / "cluster")
    (scratch / "data").write_text("a record")
    found = _over_distance(layout, scratch / "data")
    _fill(layout)
    late = (cluster := Cluster(layout)).custodians["ch-1"]
    try:
        cluster.start([each for each in (*cluster.custodians.values(), cluster.coordinator) if each is not late])
        for name, _ in layout.custodians[1:]:
            _wait_for_reading(layout, name)
        cluster.coordinator.stop()
        cluster.start([late])
        before = _peak_mib(late.pid)
        cluster.start([cluster.coordinator])
        began, spent = time.perf_counter(), cpu_seconds([late.pid, cluster.coordinator.pid])
        _wait_for_reading(layout, "ch-1")
        spent = cpu_seconds([late.pid, cluster.coordinator.pid]) - spent
        rate, grown = LEAVES / (time.perf_counter() - began), _peak_mib(late.pid) - before
    finally:
        cluster.stop()
    return {
        "target": "a revocation in two round trips and 100 ms; 100,000 leaves_per_second, in constant memory",
        "round_trip_ms": ROUND_TRIP_MS,
        **{step: _figures(times) for step, times in found.items()},
        "revocations_meet_target": all(
            each <= 100 + 2 * ROUND_TRIP_MS * (place != "near")
            for step in ("grant_revoke", "revoke", "revoke_after_a_lift")
            for place, each in found[step].items()
        ),
        "revoke_over_floor": found["grant_revoke"]["near"] / found["floor"]["near"],
        "leaves_per_second": rate,
        "leaves_per_second_of_cpu": LEAVES / spent,
        "floor_leaves_per_second": _hashing_rate(),
        "memory_growth_mib": grown,
    }

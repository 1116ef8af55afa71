"""Measures changes in the ledger: how long their commands take.

A revocation must be in force within two round trips and 100 ms. Each figure is the time until the method has verified
the statement of every custodian. It is measured without distance, with distant custodians, and with a distant caller;
the round trips are the added time, divided by one round trip. Lists keep their lifts, so a revocation is also
measured after one.

The floor of a change is one question to all custodians, with their signed statements.
"""

from __future__ import annotations

import asyncio
import secrets
import statistics
import time
from collections import defaultdict
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from benchmarks.support.distance import Distance, move_away
from keyquorum.admin.revocations.lists import successor
from keyquorum.aio import AsyncClient
from keyquorum.cluster.profile import load_profile
from keyquorum_core.revocations import Revocation
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import CLUSTER, Layout, create
from keyquorum_runtime.listeners.ports import choose_port
from tests.support.agents import push
from tests.support.cluster import Running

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


def measure(scratch: Path) -> dict[str, object]:
    layout = create(scratch / "cluster")
    (scratch / "data").write_text("a record")
    found = _over_distance(layout, scratch / "data")
    return {
        "target": "a revocation in two round trips and 100 ms",
        "round_trip_ms": ROUND_TRIP_MS,
        **{step: _figures(times) for step, times in found.items()},
        "revocations_meet_target": all(
            each <= 100 + 2 * ROUND_TRIP_MS * (place != "near")
            for step in ("grant_revoke", "revoke", "revoke_after_a_lift")
            for place, each in found[step].items()
        ),
        "revoke_over_floor": found["grant_revoke"]["near"] / found["floor"]["near"],
    }

"""Measures an operator's status with 10,000 grants and services, each judged by three custodians.

The grants and services are real: signed, and listed in the ledger. Only the coordinator's tables are filled directly.
``first_answer_s`` is the time of the first status, and ``first_s`` the time until the custodians have read and judged
them all, as after a start. The floor is one question to all custodians, with their signed statements. ``checked_ms`` is
a status for which the coordinator repeats the checks of its storage.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import statistics
import time
from collections import defaultdict
from collections.abc import Awaitable, Iterator
from dataclasses import replace
from pathlib import Path

from sqlalchemy import create_engine, select
from sqlalchemy.orm import Session

from benchmarks.release import cpu_seconds
from keyquorum.aio import AsyncClient
from keyquorum.cluster.profile import load_profile
from keyquorum_coordinator.data.sealing_tables import GrantRow
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.services.tables import ServiceRow
from keyquorum_core.changes.owner_value import OwnerValue
from keyquorum_core.changes.owners import DataSetValue, ListedGrant, ListedService, ServiceValue
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetHeader, SealedBodyKey, sign_header
from keyquorum_core.job import manifest
from keyquorum_core.job.service import revocation_id
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import Layout, create
from tests.support.agents import describe, push
from tests.support.cluster import Running

MEMBERS = (("c-1", "CH"), ("c-2", "DE"), ("c-3", "IS"))
SUBJECTS = int(os.environ.get("KEYQUORUM_BENCH_SUBJECTS", "10000"))
GROUP = 100
"""The grants of one data set, and the services of one name."""
ROUNDS = 7
KEY = "bench"
DAY = 86400
CHECKS_KEPT_SECONDS = 3.2
_Made = tuple[OwnerValue, list[GrantRow] | list[ServiceRow]]


def _grants(owner: Identity, data: DataSetRow, now: int) -> _Made:
    fixed = {"owner": "alice", "grantee": "alice", "data_sha256": data.digest, "revoked": False}
    grant = Grant(data.digest, "alice", now, now, "0" * 32, to_identity=owner.public.fingerprint, listed=True)
    grants = [replace(grant, not_after=now + 20 * DAY + each, nonce=secrets.token_hex(16)) for each in range(GROUP)]
    listed = tuple(map(ListedGrant.of, grants))
    return DataSetValue(owner="alice", identity=owner.public, name=data.name, digest=data.digest, grants=listed), [
        GrantRow(grant_id=each.id, envelope=each.sign(owner), not_after=each.not_after, **fixed) for each in grants
    ]


def _services(owner: Identity, model: ServiceRow, group: int) -> _Made:
    signed, name = manifest.peek_manifest(model.manifest), f"model-{group}"
    options, listed, rows = replace(signed.options, service=replace(signed.service, name=name)), [], []
    header = DataSetHeader.open(options.sealed_key)
    sealed = SealedBodyKey(
        header.key_id, header.epoch, len(header.entries), header.wrapped_key, b"".join(header.entries)
    )
    for number in range(GROUP * (group + 1), GROUP * (group + 2)):
        one = replace(signed, options=options, not_after=signed.not_after - number, nonce=secrets.token_hex(16))
        about = replace(header.description, body_sha256=manifest.sealed_for(one))  # a status opens no parts
        one = replace(one, options=replace(options, sealed_key=sign_header(about, sealed, owner).encoded))
        payload, envelope = manifest.payload(one), manifest.sign_manifest(one, owner)
        listed.append(ListedService(revocation_id(manifest.subject(payload)), one.not_after))
        row = ServiceRow(service_id=manifest.job_id(payload), owner="alice", number=number, name=name, key_id=KEY)
        row.epoch, row.not_after, row.revoked, row.problem = one.epoch, one.not_after, False, ""
        row.manifest, row.bundle = envelope, model.bundle
        rows.append(row)
    return ServiceValue(owner="alice", identity=owner.public, name=name, services=tuple(listed)), rows


def _made(owner: Identity, session: Session) -> Iterator[_Made]:
    model = session.scalars(select(ServiceRow)).one()
    for group, data in enumerate(session.scalars(select(DataSetRow).where(DataSetRow.name != "other")).all()):
        yield _grants(owner, data, int(time.time()))
        yield _services(owner, model, group)


async def _fill(client: AsyncClient, layout: Layout) -> None:
    owner, changes = (await client._session.unlocked("owner")).identity, client._session.changes("owner")
    assert changes is not None
    engine = create_engine(f"sqlite:///{layout.coordinator / 'coordinator.db'}", connect_args={"timeout": 60})
    with Session(engine, expire_on_commit=False) as session:
        rows: list[object] = []
        for value, made in _made(owner, session):
            before = (await changes.read([value.topic])).statements.newest(value.topic).digest
            await changes.enter(value.signed(owner, client.profile.roster, int(time.time()), before))
            rows += made
        session.add_all(rows)
        session.commit()
    engine.dispose()


async def _ms(call: Awaitable[object]) -> float:
    began = time.perf_counter()
    await call
    return 1000 * (time.perf_counter() - began)


async def _measure(layout: Layout, servers: list[int]) -> dict[str, object]:
    async with AsyncClient(load_profile(layout.profile), passphrase=layout.owner_passphrase.read_text()) as client:
        await _fill(client, layout)
        began = time.perf_counter()
        async with asyncio.timeout(1800):
            prospects = (await client.status()).prospects
            first_answer = time.perf_counter() - began
            while any(each.losses < 1 for each in prospects if each.not_after):
                await asyncio.sleep(1)
                prospects = (await client.status()).prospects
        first, changes = time.perf_counter() - began, client._session.changes()
        assert changes is not None
        found: dict[str, list[float]] = defaultdict(list)
        for _ in range(ROUNDS):
            found["floor_ms"].append(await _ms(changes.ask()))
            own, theirs = time.process_time(), cpu_seconds(servers)
            found["status_ms"].append(await _ms(client.status()))
            found["client_cpu_ms"].append(1000 * (time.process_time() - own))
            found["servers_cpu_ms"].append(1000 * (cpu_seconds(servers) - theirs))
        for _ in range(ROUNDS):
            await asyncio.sleep(CHECKS_KEPT_SECONDS)
            found["checked_ms"].append(await _ms(client.status()))
        for _ in range(3):
            await client.grant_create("other", to="alice", until="1d", unrestricted=True)
            found["after_a_new_grant_ms"].append(await _ms(client.status()))
        working = sum(each.works for each in (await client.status()).prospects if each.not_after)
    medians = {name: statistics.median(each) for name, each in found.items()}
    first_times = {"first_answer_s": first_answer, "first_s": first}
    return {"target": "status under 1 s", "working_grants_and_services": working, **first_times, **medians}


def measure(scratch: Path) -> dict[str, object]:
    """Returns the median times of ``client.status()``."""
    layout = create(scratch / "cluster", custodians=MEMBERS, quorum={"at_least": 2})
    with Cluster(layout) as cluster:
        running = Running(layout, cluster, KEY)
        with running.connect() as client:
            client.key_create(KEY)
            (scratch / "plain").write_text("some data")
            for name in ("other", *(f"data-{each}" for each in range(SUBJECTS // 2 // GROUP))):
                push(running, client, scratch / "plain", name)
            folder = describe(scratch / "service", "model", 'shared = true\ndata = ["other"]')
            client.service_create(folder, key=KEY, until="10d")
        return asyncio.run(_measure(layout, [each.pid for each in (*cluster.custodians.values(), cluster.coordinator)]))

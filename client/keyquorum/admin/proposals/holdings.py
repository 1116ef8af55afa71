"""Collects what exists in a cluster, so that a change can be judged against it.

Data sets, grants and services are the prospects of ``keyquorum status``. The coordinator adds the unfinished jobs and
the registered files, and what services need.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from keyquorum.admin.keys.dependents import Dependent, list_dependents
from keyquorum.admin.status.cluster import ClusterStatus, cluster_status
from keyquorum.admin.status.health import KeyHealth
from keyquorum.admin.status.verified_epochs import VerifiedEpochs
from keyquorum.cluster.changes import ClusterChanges
from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.inheritance import steps_of
from keyquorum.cluster.profile import Profile
from keyquorum.data.uses import label_of
from keyquorum_core.changes.statement import MAX_ASKED
from keyquorum_core.changes.transfers import transferred
from keyquorum_core.encoding.strict_json import loads
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.provenance import Provenance
from keyquorum_core.policy.facts import DataFacts, JobFacts
from keyquorum_protos.v1 import data_notices_pb2 as pb
from keyquorum_protos.v1.data_notices_pb2_grpc import DataNoticesStub
from keyquorum_runtime.readiness.verdicts import Prospect
from keyquorum_runtime.rpc.unverified import shown


@dataclass(frozen=True, slots=True)
class Holding:
    """A stored data set (``data``), a ``grant``, a ``service``, an unfinished ``job``, or an owner's ``files`` or
    small ``secrets`` under one epoch."""

    kind: str
    id: str
    label: str
    owners: tuple[str, ...]
    """All owners without whom it cannot be used."""
    key_id: str
    epochs: tuple[int, ...]
    data: tuple[DataFacts, ...] = ()
    job: JobFacts | None = None
    """What policies see. Of a grant, only its grantee and what the data set decides."""
    images: tuple[str, ...] = ()
    """It needs one of them, if there are any."""
    workers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Holdings:
    """``unknown`` says why the rest may be incomplete. ``keys`` has the epochs of all keys but those for drills."""

    keys: tuple[KeyHealth, ...] = ()
    things: tuple[Holding, ...] = ()
    holds: Mapping[str, frozenset[tuple[str, int]]] = field(default_factory=dict)
    """The epochs of each custodian that serves."""
    unknown: str = ""
    heirs: Mapping[str, str] = field(default_factory=dict)
    """The owner that acts for each name that was transferred."""
    absent: frozenset[str] = frozenset()
    """The custodians that are known not to serve. Without a status, that is known of none."""


async def status_now(connection: ClientConnection, profile: Profile, *, patient: bool = False) -> ClusterStatus:
    certificates = await asyncio.to_thread(VerifiedEpochs, profile)
    now = int(time.time())
    return await cluster_status(
        connection, profile, now=now, certificates=certificates, max_skew=5.0, patient=patient, thorough=True
    )


async def collect(connection: ClientConnection, profile: Profile) -> Holdings:
    """Raises the errors of :func:`cluster_status`."""
    status = await status_now(connection, profile, patient=True)
    keys = tuple(each for each in status.keys if not each.canary)
    unknown, uses, dependents, heirs = "", pb.ListUsesResponse(), list[Dependent](), dict[str, str]()
    prepared = dict[str, Provenance]()
    if not status.quorum_reachable:
        unknown = "no quorum of custodians has judged the stored data sets and grants"
    try:
        uses = shown(await connection.unary(DataNoticesStub(connection.channel).ListUses, pb.ListUsesRequest()))
        prepared = {digest: Provenance.read(loads(entry, "provenance")) for digest, entry in uses.prepared.items()}
        for key_id in sorted({each.key_id for each in keys}):
            dependents += await list_dependents(connection, key_id, status.now, patient=False)
        if not unknown:
            owners = {each.owner for each in status.prospects if each.owner}
            owners |= {each.owner for each in uses.uses} | {each.owner for each in dependents}
            heirs = await _heirs(ClusterChanges(connection, profile), sorted(owners))
    except KeyquorumError as error:
        unknown = error.message
    if uses.more:
        unknown = "there are too many jobs and services to list"
    prospects = [prospect for prospect in status.prospects if prospect.state != "ended"]
    things = tuple(_things(prospects, uses.uses, dependents, prepared))
    absent = frozenset(custodian.custodian for custodian in status.custodians if not custodian.serving)
    return Holdings(keys, things, holds_of(status), unknown, heirs, absent)


async def _heirs(changes: ClusterChanges, names: Sequence[str]) -> dict[str, str]:
    found = {}
    for first in range(0, len(names), MAX_ASKED):
        some = names[first : first + MAX_ASKED]
        statements = (await changes.read(map(transferred, some))).statements
        for name in some:
            if statements.newest(transferred(name)).digest and (steps := await steps_of(changes, name)):
                found[name] = steps[-1][1].heir
    return found


def holds_of(status: ClusterStatus) -> dict[str, frozenset[tuple[str, int]]]:
    """As :attr:`Holdings.holds`."""
    return {each.custodian: frozenset(each.holds) for each in status.custodians if each.serving}


def _things(
    prospects: list[Prospect],
    uses: Iterable[pb.Use],
    dependents: Iterable[Dependent],
    prepared: Mapping[str, Provenance],
) -> Iterator[Holding]:
    sets = {each.id: each for each in prospects if each.kind == "data"}
    facts = {digest: _facts(data, prepared.get(digest)) for digest, data in sets.items() if data.classification}
    stated = {each.id: _of_readiness(each, facts) for each in prospects if each.kind in ("data", "grant", "service")}
    for use in uses:
        claimed = _of_use(use, sets, facts)
        known = stated.get(claimed.id, claimed)
        stated[claimed.id] = replace(known, job=claimed.job, workers=claimed.workers)
    yield from stated.values()
    in_store = Counter((each.key_id, each.epoch, each.owner) for each in sets.values())
    for each in dependents:
        if (files := each.data_files - in_store[each.key_id, each.epoch, each.owner]) > 0:
            label = f"{files} registered file{'s' * (files > 1)} of {each.owner} ({each.key_id} epoch {each.epoch})"
            yield Holding("files", "", label, (each.owner,), each.key_id, (each.epoch,))
        if each.keys:
            label = f"{each.keys} derived key{'s' * (each.keys > 1)} of {each.owner} ({each.key_id} epoch {each.epoch})"
            yield Holding("keys", "", label, (each.owner,), each.key_id, (each.epoch,))
        if each.secrets:
            label = f"small secrets of {each.owner} ({each.key_id} epoch {each.epoch})"
            yield Holding("secrets", "", label, (each.owner,), each.key_id, (each.epoch,))


def _of_readiness(prospect: Prospect, facts: Mapping[str, DataFacts]) -> Holding:
    data, job = tuple(facts[digest] for digest in prospect.data if digest in facts), None
    if prospect.kind == "grant" and data:
        job = data[0].applied_to(JobFacts("", prospect.grantee, data[0].classification, key=prospect.key_id))
        job = replace(job, regions=prospect.regions)
    owners = {prospect.owner, prospect.grantee, *(each.owner for each in data)} - {""}
    about = prospect.kind, prospect.id, prospect.label, tuple(sorted(owners))
    return Holding(*about, prospect.key_id, prospect.epochs, data, job, prospect.images)


def _of_use(use: pb.Use, sets: Mapping[str, Prospect], facts: Mapping[str, DataFacts]) -> Holding:
    data = tuple(facts[digest] for digest in use.data if digest in facts)
    job = JobFacts(
        "",
        use.owner,
        use.classification or "?",
        use.export_control,
        regions=tuple(use.regions),
        evidence_types=tuple(use.evidence_types),
        purposes=tuple(use.purposes),
        key=use.key_id,
        epoch=use.epoch,
        lifetime_seconds=use.lifetime_seconds,
        wall_seconds=use.wall_seconds,
        cpus=use.cpus,
        gpus=use.gpus,
        memory_mib=use.memory_mib,
        egress=tuple(use.egress),
    )
    owners = tuple(sorted({use.owner, *(each.owner for each in data)}))
    epochs = tuple(sorted({use.epoch, *(sets[each].epoch for each in use.data if each in sets)}))
    about = use.kind[:16], use.id[:64], label_of(use), owners
    return Holding(*about, use.key_id, epochs, data, job, tuple(use.images), tuple(use.workers))


def _facts(data: Prospect, provenance: Provenance | None) -> DataFacts:
    labels = data.classification, data.export_control, data.regions
    return DataFacts(data.name, data.owner, *labels, provenance=provenance)

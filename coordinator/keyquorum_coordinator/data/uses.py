"""Lists the unfinished jobs and the services, so that a command can say what a change would stop."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.data.sealing_tables import GrantRow
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.services.tables import ReplicaRow, ServiceRow
from keyquorum_coordinator.storage.database import JobRow
from keyquorum_core.datasets.header import peek_description
from keyquorum_core.encoding import jcs
from keyquorum_core.errors import MalformedError
from keyquorum_core.job.manifest import Manifest, lifetime, peek_manifest
from keyquorum_protos.v1 import data_notices_pb2 as pb

_MOST: Final = 20_000


def of_cluster(unfinished: tuple[str, ...], now: int, session: Session) -> pb.ListUsesResponse:
    """For operators. ``unfinished`` are the states of jobs that count."""
    page = _page(_programs(unfinished, None, now, session))
    for digest, header in session.execute(select(DataSetRow.digest, DataSetRow.header).where(DataSetRow.complete)):
        with suppress(MalformedError):  # the status reports a damaged header
            if (provenance := peek_description(header).provenance) is not None:
                page.prepared[digest] = jcs.dumps(provenance.as_json())
    return page


def of_data_set(owner: str, name: str, unfinished: tuple[str, ...], now: int, session: Session) -> pb.ListUsesResponse:
    """For the data's owner, who learns only the names of what others run. Raises ``NOT_FOUND``."""
    digest = catalogue.layout_of(owner, name, session).data_set
    granted = select(GrantRow.grant_id, GrantRow.grantee).filter_by(data_sha256=digest, revoked=False)
    grants = session.execute(granted.where(GrantRow.not_after > now)).all()
    programs = _programs(unfinished, {owner, *(each.grantee for each in grants)}, now, session)
    uses = [pb.Use(kind=use.kind, id=use.id, owner=use.owner, name=use.name) for use in programs if digest in use.data]
    return _page(iter([*uses, *(pb.Use(kind="grant", id=each.grant_id, owner=each.grantee) for each in grants)]))


def _page(uses: Iterator[pb.Use]) -> pb.ListUsesResponse:
    return pb.ListUsesResponse(uses=list(islice(uses, _MOST)), more=next(uses, None) is not None)


def _programs(unfinished: tuple[str, ...], owners: set[str] | None, now: int, session: Session) -> Iterator[pb.Use]:
    services = select(ServiceRow.service_id, ServiceRow.manifest).where(~ServiceRow.revoked, ServiceRow.not_after > now)
    jobs = select(JobRow.job_id, JobRow.manifest, JobRow.worker).where(JobRow.state.in_(unfinished))
    if owners is not None:
        services, jobs = services.where(ServiceRow.owner.in_(owners)), jobs.where(JobRow.owner.in_(owners))
    workers: dict[str, set[str]] = {}
    places = select(ReplicaRow.service_id, ReplicaRow.agent).where(ReplicaRow.leased, ReplicaRow.until >= now)
    for service_id, agent in session.execute(places):
        workers.setdefault(service_id, set()).add(agent.partition("/")[0])
    for service_id, manifest in session.execute(services):
        yield _use(service_id, peek_manifest(manifest), sorted(workers.get(service_id, ())))
    for job_id, manifest, worker in session.execute(jobs):
        yield _use(job_id, peek_manifest(manifest), [worker] if worker else [])


def _use(own_id: str, manifest: Manifest, workers: list[str]) -> pb.Use:
    """Commands, variables and the names of files are not the operators' business."""
    service, images = manifest.options.service, manifest.options.worker_images
    if service is not None:
        named = [[value for name, value in each.items() if name.endswith(".image")] for each in service.machines]
        images = tuple(sorted({image for each in named for image in each})) if all(named) else ()
    return pb.Use(
        kind="job" if service is None else "service",
        id=own_id,
        owner=manifest.owner,
        name="" if service is None else service.name,
        key_id=manifest.key_id,
        epoch=manifest.epoch,
        data=manifest.options.data_sets,
        workers=workers,
        images=images,
        classification=manifest.classification,
        export_control=manifest.export_control,
        regions=manifest.regions,
        evidence_types=manifest.evidence_types,
        purposes=manifest.purposes,
        egress=manifest.options.egress,
        lifetime_seconds=lifetime(manifest),
        wall_seconds=manifest.resources.wall_seconds,
        cpus=manifest.resources.cpus,
        gpus=manifest.resources.gpus,
        memory_mib=manifest.resources.memory_mib,
    )

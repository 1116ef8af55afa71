"""The headers that services and jobs keep when their data sets are rewrapped.

Only the custodians of its own epoch answer an agent or a worker. They may be no quorum for a later epoch's header."""

from __future__ import annotations

from functools import cache

from sqlalchemy import delete, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.storage.data_tables import DataSetRow
from keyquorum_coordinator.storage.database import CeremonyRow, Database, JobRow, KeyRow
from keyquorum_coordinator.storage.service_tables import ServiceHeaderRow, ServiceRow
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.key_request import peek_request

__all__ = ["find", "forget_ended", "keep"]


def keep(data: DataSetRow, new_epoch: int, unfinished: tuple[str, ...], session: Session) -> None:
    """Keep the present header for the services of its epoch. If the rule changes, keep it for that rule's jobs too.

    ``unfinished`` are the states of jobs that count."""

    @cache
    def rule_of(epoch: int) -> Quorum | None:
        certificate = session.scalar(select(KeyRow.certificate).filter_by(key_id=data.key_id, epoch=epoch))
        return peek_certificate(certificate).plan.quorum if certificate else None

    open_jobs = JobRow.key_id == data.key_id, JobRow.state.in_(unfinished)
    epochs = session.scalars(select(JobRow.epoch).where(*open_jobs).distinct()).all()
    alike = [each for each in epochs if rule_of(each) == rule_of(data.epoch) != rule_of(new_epoch)]
    jobs = select(JobRow.job_id, JobRow.manifest).where(*open_jobs, JobRow.epoch.in_(alike))
    services = select(ServiceRow.service_id, ServiceRow.manifest).filter_by(key_id=data.key_id, epoch=data.epoch)
    candidates = session.execute(services.filter_by(revoked=False).union_all(jobs))
    for user in [user for user, manifest in candidates if _names(manifest, data.digest)]:
        session.merge(ServiceHeaderRow(service_id=user, digest=data.digest, header=data.header))


def _names(manifest: bytes, digest: str) -> bool:
    signed = peek_request(manifest).document
    return isinstance(signed, Manifest) and digest in signed.options.data_sets


def find(manifest: Manifest, digest: str, session: Session) -> bytes | None:
    """The header of this data set that is kept for the manifest's epoch, unless its own epoch may be erased."""
    kept = select(ServiceHeaderRow.header).filter_by(digest=digest)
    if manifest.options.service is None:
        kept = kept.join(JobRow, JobRow.job_id == ServiceHeaderRow.service_id)
    else:
        kept = kept.join(ServiceRow, ServiceRow.service_id == ServiceHeaderRow.service_id)
    found = session.scalar(kept.filter_by(key_id=manifest.key_id, epoch=manifest.epoch).limit(1))
    if found is None or manifest.options.service is not None:
        return found
    epoch = DataSetHeader.open(found).epoch
    if epoch != manifest.epoch and _may_be_erased(manifest.key_id, epoch, session):
        return None
    return found


def _may_be_erased(key_id: str, epoch: int, session: Session) -> bool:
    if session.scalar(select(KeyRow.state).filter_by(key_id=key_id, epoch=epoch)) == "destroyed":
        return True
    # After the others have erased, a liar can withhold its receipt or have the ceremony abandoned.
    erasures = select(CeremonyRow.number).filter_by(kind="destroy", key_id=key_id, epoch=epoch)
    all_consented = CeremonyRow.present != ""
    return session.scalar(erasures.where(all_consented).limit(1)) is not None


async def forget_ended(database: Database, unfinished: tuple[str, ...]) -> None:
    """Delete the headers of jobs that have ended. The earlier custodians could open them."""
    state = select(JobRow.state).filter_by(job_id=ServiceHeaderRow.service_id).scalar_subquery()
    some = select(ServiceHeaderRow.service_id).where(state.not_in(unfinished)).limit(500)
    if ended := await database.read(lambda session: session.scalars(some).all()):
        query = delete(ServiceHeaderRow).where(ServiceHeaderRow.service_id.in_(ended))
        await database.write(lambda session: session.execute(query))

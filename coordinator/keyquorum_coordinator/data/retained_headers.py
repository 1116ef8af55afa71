"""The headers that services and jobs keep when their data sets are rewrapped.

Only the custodians of its own epoch answer an agent or a worker. They may be no quorum for a later epoch's header."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import cache, partial
from typing import Final

from sqlalchemy import delete, func, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.services.tables import ServiceHeaderRow, ServiceRow
from keyquorum_coordinator.storage.database import CeremonyRow, Database, JobRow, KeyRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.key_request import peek_request

# After the others have erased, a liar can withhold its receipt or have the ceremony abandoned.
_CONSENTED: Final = (CeremonyRow.kind == "destroy") & (CeremonyRow.present != "")


def keep(data: DataSetRow, new_epoch: int, unfinished: tuple[str, ...], session: Session) -> None:
    """Keep the present header for the services of its epoch. If the rule changes, also keep it for that rule's other
    services and its jobs, and for those whose custodians can open only this header.

    ``unfinished`` are the states of jobs that count."""

    @cache
    def rule_of(epoch: int) -> Quorum | None:
        return _rule_of(data.key_id, epoch, session)

    def needs_it(epoch: int) -> bool:
        own, old, new = rule_of(epoch), rule_of(data.epoch), rule_of(new_epoch)
        if own is None or old is None or new is None or own == old:
            return own == old != new
        return _can_open(own, old) and not _can_open(own, new)

    def has_better(user: str, epoch: int) -> bool:
        header = session.scalar(select(ServiceHeaderRow.header).filter_by(service_id=user, digest=data.digest))
        if header is None:
            return False
        kept = DataSetHeader.open(header).epoch
        if kept == epoch:  # it lasts as long as its job or service
            return True
        return rule_of(epoch) != rule_of(data.epoch) and not may_be_erased(data.key_id, kept, session)

    open_jobs = JobRow.key_id == data.key_id, JobRow.state.in_(unfinished)
    running = ServiceRow.key_id == data.key_id, ~ServiceRow.revoked
    epochs = session.scalars(select(JobRow.epoch).where(*open_jobs).union(select(ServiceRow.epoch).where(*running)))
    needing = [each for each in epochs.all() if needs_it(each)]
    jobs = select(JobRow.job_id, JobRow.epoch, JobRow.manifest).where(*open_jobs, JobRow.epoch.in_(needing))
    services = select(ServiceRow.service_id, ServiceRow.epoch, ServiceRow.manifest)
    candidates = session.execute(services.where(*running, ServiceRow.epoch.in_([data.epoch, *needing])).union_all(jobs))
    for user, epoch in [(user, epoch) for user, epoch, manifest in candidates if _names(manifest, data.digest)]:
        if not has_better(user, epoch):
            session.merge(ServiceHeaderRow(service_id=user, digest=data.digest, header=data.header))


def _rule_of(key_id: str, epoch: int, session: Session) -> Quorum | None:
    certificate = session.scalar(select(KeyRow.certificate).filter_by(key_id=key_id, epoch=epoch))
    return peek_certificate(certificate).plan.quorum if certificate else None


def _can_open(answering: Quorum, of_header: Quorum) -> bool:
    return of_header.is_qualified(set(answering.ids) & set(of_header.ids))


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
    if found is None:
        return None
    epoch = DataSetHeader.open(found).epoch
    if epoch != manifest.epoch and may_be_erased(manifest.key_id, epoch, session):
        return None
    return found


def is_needed_by_a_service(key_id: str, epoch: int, now: int, session: Session) -> bool:
    """Whether a running service needs a kept header of this epoch, because its custodians cannot open the present one.

    The schedule must not erase the epoch then."""

    @cache
    def rule_of(number: int) -> Quorum | None:
        return _rule_of(key_id, number, session)

    kept = (
        select(ServiceHeaderRow.header, ServiceRow.epoch, DataSetRow.epoch)
        .join(ServiceRow, ServiceRow.service_id == ServiceHeaderRow.service_id)
        .join(DataSetRow, DataSetRow.digest == ServiceHeaderRow.digest)
        .where(ServiceRow.key_id == key_id, ~ServiceRow.revoked, ServiceRow.not_after > now)
    )
    for header, service_epoch, present_epoch in session.execute(kept).all():
        own, present = rule_of(service_epoch), rule_of(present_epoch)
        if own and present and not _can_open(own, present) and DataSetHeader.open(header).epoch == epoch:
            return True
    return False


def may_be_erased(key_id: str, epoch: int, session: Session) -> bool:
    """Whether the epoch is destroyed, or all custodians have consented to that."""
    if session.scalar(select(KeyRow.state).filter_by(key_id=key_id, epoch=epoch)) == "destroyed":
        return True
    ceremonies = select(CeremonyRow.number).filter_by(key_id=key_id, epoch=epoch)
    return session.scalar(ceremonies.where(_CONSENTED).limit(1)) is not None


def erasures(session: Session) -> Counter[str]:
    """For each key, a number that rises whenever :func:`find` may begin to leave out one of its headers."""
    destroyed = select(KeyRow.key_id, func.count()).filter_by(state="destroyed").group_by(KeyRow.key_id)
    consented = select(CeremonyRow.key_id, func.count()).where(_CONSENTED).group_by(CeremonyRow.key_id)
    found = Counter[str]()
    for key_id, count in session.execute(destroyed.union_all(consented)):
        found[key_id] += count
    return found


async def forget_ended(database: Database, unfinished: tuple[str, ...]) -> None:
    """Delete the headers of jobs that have ended. The earlier custodians could open them."""
    state = select(JobRow.state).filter_by(job_id=ServiceHeaderRow.service_id).scalar_subquery()
    some = select(ServiceHeaderRow.service_id).where(state.not_in(unfinished)).limit(500)
    if ended := await database.read(lambda session: session.scalars(some).all()):
        await database.write(partial(forget, ended))


def forget(users: Sequence[str], session: Session) -> None:
    """Delete the headers that are kept for these jobs or services."""
    theirs = ServiceHeaderRow.service_id.in_(users)
    for digest in session.scalars(select(ServiceHeaderRow.digest).where(theirs).distinct()).all():
        durable_objects.changed(session, durable_objects.DATA_SET, digest)
    session.execute(delete(ServiceHeaderRow).where(theirs))

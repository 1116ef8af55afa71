"""The names and headers of stored data sets. Each function is one transaction."""

from __future__ import annotations

from typing import Final

from sqlalchemy import ColumnElement, func, select, true, update
from sqlalchemy.orm import Session

from keyquorum_coordinator.data import retained_headers, versions
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.services.tables import ServiceRow
from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_core.datasets.header import DataSetDescription, DataSetHeader
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_protos.v1 import data_store_pb2 as pb
from keyquorum_runtime.blocks.layout import BlockLayout

_MAX_SETS: Final = 10_000  # of one owner
_PAGE: Final = 64  # 16 MiB with the largest headers


def announce(
    header: DataSetHeader,
    quota: int,
    now: int,
    session: Session,
    *,
    replaces: bool = False,
    new_version: bool = False,
    may_replace: bool,
    unfinished: tuple[str, ...],
) -> pb.StoredDataSet:
    """Enter a data set, or replace its header by one of a later epoch. ``quota`` is in bytes for each owner.
    With ``replaces``, the header can have the same epoch. ``unfinished`` is as for :func:`kept_headers.keep`.
    Without ``may_replace``, a replacement raises ``DELEGATION``. With ``new_version``, the name may be in use.

    Raises ``EXISTS``, ``QUOTA``, ``UNKNOWN_KEY``, ``EPOCH`` and ``KEY_STATE``."""
    about = header.description
    row = session.get(DataSetRow, header.digest)
    if row is None or row.name != about.name:
        versions.require_room(header, session, new_version=new_version)
    if row is not None and row.key_id != header.key_id:
        step = f"Use the file that was sealed, or first run `keyquorum data remove {row.digest}`."
        message = f"{about.owner} has another data set named {about.name}"
        raise StateError(Reason.EXISTS, message, actual=row.digest, next_step=step)
    if row is not None and row.name != about.name:
        row.name = about.name
        durable_objects.changed(session, durable_objects.DATA_SET, row.digest)
    if row is not None and not _is_later(header, row, replaces):
        return _message(row)
    # With a TLS key of the team, a former member could overwrite the only copy of the data's key.
    if row is not None and not may_replace and row.header != header.encoded:
        raise _may_not_replace(header)
    _check_epoch(session, header)
    if row is None:
        _check_quota(session, about.owner, about.body_size, quota)
        row = DataSetRow(
            digest=header.digest,
            owner=about.owner,
            name=about.name,
            size=about.body_size,
            complete=False,
            created_at=now,
        )
    elif row.epoch < header.epoch:
        retained_headers.keep(row, header.epoch, unfinished, session)
    row.key_id, row.epoch, row.header = header.key_id, header.epoch, header.encoded
    session.add(row)
    durable_objects.changed(session, durable_objects.DATA_SET, row.digest)
    return _message(row)


def _may_not_replace(header: DataSetHeader) -> RefusedError:
    name = header.description.name
    return RefusedError(
        Reason.DELEGATION,
        f"the signer of this header may no longer change {name}",
        actual=header.signer.fingerprint,
        next_step=f"To move the stored data set to the newest epoch, run `keyquorum data rewrap {name}`.",
    )


def would_replace(header: DataSetHeader, replaces: bool, session: Session) -> bool:
    """Whether :func:`announce` would put this header in place of another. Raises ``EPOCH`` and ``KEY_STATE``."""
    row = session.get(DataSetRow, header.digest)
    if row is None or row.key_id != header.key_id or row.header == header.encoded:
        return False
    if is_later := _is_later(header, row, replaces):
        _check_epoch(session, header)
    return is_later


def _is_later(header: DataSetHeader, row: DataSetRow, replaces: bool) -> bool:
    return header.epoch > row.epoch or (header.epoch == row.epoch and replaces)


def _check_epoch(session: Session, header: DataSetHeader) -> None:
    of_key = select(KeyRow.state).filter_by(key_id=header.key_id).limit(1)
    state = session.scalar(of_key.filter_by(epoch=header.epoch))
    if state in (None, "destroyed"):
        raise StateError(
            Reason.KEY_STATE if state else Reason.EPOCH if session.scalar(of_key) else Reason.UNKNOWN_KEY,
            f"the data set is sealed to key {header.key_id} epoch {header.epoch}, which is {state or 'unknown'}",
            expected="an epoch that is active or retired",
            next_step="Seal the data again, with a new file from `keyquorum key export`.",
        )


def _check_quota(session: Session, owner: str, size: int, quota: int) -> None:
    count, used = session.execute(
        select(func.count(), func.sum(DataSetRow.size)).where(DataSetRow.owner == owner)
    ).one()
    if count >= _MAX_SETS or (used or 0) + size > quota:
        raise RefusedError(
            Reason.QUOTA,
            f"{owner} would store too much data",
            expected=f"at most {quota} bytes in {_MAX_SETS} data sets",
            actual=f"{(used or 0) + size} bytes in {count + 1}",
            next_step="Remove data sets, or ask the coordinator's admin to raise max_data_gib_per_owner.",
        )


def named(owner: str, reference: str, session: Session) -> ColumnElement[bool]:
    """Selects an owner's data set by its name, ``NAME@N`` or its digest."""
    return (DataSetRow.owner == owner) & (DataSetRow.digest == versions.resolve(owner, reference, session))


def find(owner: str, name: str, session: Session) -> pb.StoredDataSet:
    """An owner's data set, as for :func:`named`. Raises ``NOT_FOUND``, also for the data set of another owner."""
    row = session.scalar(select(DataSetRow).where(named(owner, name, session)))
    if row is None:
        raise _missing(name)
    return _message(row)


def with_version(stored: pb.StoredDataSet, session: Session) -> pb.StoredDataSet:
    if not stored.listed_as:
        stored.version = versions.number_of(DataSetHeader.open(stored.header), session)
    return stored


def headers_named(owner: str, name: str, session: Session) -> list[DataSetHeader]:
    """The headers of all versions and unfinished uploads with this name."""
    return list(map(DataSetHeader.open, session.scalars(select(DataSetRow.header).filter_by(owner=owner, name=name))))


def headers_of_others(about: DataSetDescription, session: Session) -> list[DataSetHeader]:
    """The headers with this name, if the name now means the data of another identity of its owner."""
    newest = session.scalar(select(DataSetRow.header).where(named(about.owner, about.name, session)))
    if newest is not None and DataSetHeader.open(newest).description.owner_identity == about.owner_identity:
        return []
    headers = headers_named(about.owner, about.name, session)
    return [header for header in headers if header.description.owner_identity != about.owner_identity]


def layout_of(owner: str | None, name: str, session: Session) -> BlockLayout:
    """As :func:`find`. Without an owner, ``name`` is the digest of any data set."""
    where = DataSetRow.digest == name if owner is None else named(owner, name, session)
    row = session.execute(select(DataSetRow.digest, DataSetRow.size, DataSetRow.header).where(where)).first()
    if row is None:
        raise _missing(name)
    return BlockLayout(row.digest, row.size, DataSetHeader.open(row.header).description.block_hash)


def header_of(digest: str, session: Session) -> DataSetHeader:
    """The header of any owner's data set. Raises ``NOT_FOUND``."""
    header = session.scalar(select(DataSetRow.header).filter_by(digest=digest))
    if header is None:
        raise _missing(digest)
    return DataSetHeader.open(header)


def page(owner: str, after: str, after_digest: str, session: Session) -> pb.ListDataSetsResponse:
    is_later = DataSetRow.name > after
    if after_digest:
        is_later |= (DataSetRow.name == after) & (DataSetRow.digest > after_digest)
    later = select(DataSetRow).where(DataSetRow.owner == owner, DataSetRow.name >= after, is_later)
    rows = list(session.scalars(later.order_by(DataSetRow.name, DataSetRow.digest).limit(_PAGE + 1)))
    listed = [with_version(_message(row), session) for row in rows[:_PAGE]]
    return pb.ListDataSetsResponse(data_sets=listed, more=len(rows) > _PAGE)


def mark(digest: str, complete: bool, session: Session) -> None:
    session.execute(update(DataSetRow).filter_by(digest=digest).values(complete=complete))
    durable_objects.changed(session, durable_objects.DATA_SET, digest)


def is_taken(owner: str, name: str, session: Session) -> bool:
    return session.scalar(select(DataSetRow.digest).filter_by(owner=owner, name=name)) is not None


def unname(digest: str, session: Session) -> None:
    """Free a data set's name. Its digest takes the name's place."""
    # A thief of the TLS key could block this with a chain of data sets, each named with the digest of the last.
    chain, row = [], session.get(DataSetRow, digest)
    while row is not None and row.name != row.digest:
        chain.append(row.digest)
        row = session.scalar(select(DataSetRow).filter_by(owner=row.owner, name=row.digest))
    for each in reversed(chain):
        session.execute(update(DataSetRow).filter_by(digest=each).values(name=each))
        durable_objects.changed(session, durable_objects.DATA_SET, each)


def forget(digest: str, session: Session) -> None:
    durable_objects.delete_all(session, durable_objects.DATA_SET, DataSetRow.digest == digest)


def needs_epoch(key_id: str, epoch: int, session: Session) -> bool:
    """Whether a data set is under this epoch, or a service that is not revoked."""
    data_sets = select(DataSetRow.name).filter_by(key_id=key_id, epoch=epoch)
    services = select(ServiceRow.name).filter_by(key_id=key_id, epoch=epoch, revoked=False)
    return session.scalar(data_sets.union_all(services).limit(1)) is not None


def under_epochs(key_id: str, session: Session) -> list[tuple[str, int, str, str]]:
    """Key, epoch, owner and name of the data sets under one key's remaining epochs, or under all retired epochs."""
    return _under_epochs(DataSetRow, true(), key_id, session)


def services_under_epochs(key_id: str, session: Session) -> list[tuple[str, int, str, str]]:
    """As :func:`under_epochs`, for the services that are not revoked."""
    return _under_epochs(ServiceRow, ~ServiceRow.revoked, key_id, session)


def _under_epochs(
    table: type[DataSetRow | ServiceRow], which: ColumnElement[bool], key_id: str, session: Session
) -> list[tuple[str, int, str, str]]:
    same = (KeyRow.key_id == table.key_id) & (KeyRow.epoch == table.epoch)
    wanted = (KeyRow.key_id == key_id) & (KeyRow.state != "destroyed") if key_id else KeyRow.state == "retired"
    columns = select(table.key_id, table.epoch, table.owner, table.name)
    rows = session.execute(columns.join(KeyRow, same).where(wanted, which).order_by(table.name))
    return [(row.key_id, row.epoch, row.owner, row.name) for row in rows]


def _missing(name: str) -> StateError:
    return StateError(
        Reason.NOT_FOUND, "no such data set", actual=name[:64], next_step="`keyquorum data list` shows yours."
    )


def _message(row: DataSetRow) -> pb.StoredDataSet:
    listed_as = row.name if row.name == row.digest else ""
    return pb.StoredDataSet(header=row.header, complete=row.complete, created_at=row.created_at, listed_as=listed_as)

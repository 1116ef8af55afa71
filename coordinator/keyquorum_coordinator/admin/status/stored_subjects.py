"""Lists the stored data sets, grants and services for a status, and finds their documents (docs/spec/outlook.md)."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from operator import itemgetter
from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.data import retained_headers
from keyquorum_coordinator.data.sealing_tables import GrantRow
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.services.tables import ServiceRow
from keyquorum_coordinator.sharing.grants import Grants
from keyquorum_coordinator.storage.database import Database
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_protos.v1 import outlook_pb2 as pb
from keyquorum_runtime.readiness.subjects import HANDLE, MAX_SUBJECTS

_BATCH: Final = 100
_MAX_BYTES: Final = 2 << 20
_Columns = tuple[str, str, str, str, str, str, int, int]
"""The members of a ``Subject``, in their order."""


@dataclass(frozen=True, slots=True)
class ListedSubject:
    """A stored subject. Its ``handle`` changes whenever its documents do."""

    kind: str
    id: str
    owners: tuple[str, str]
    """Its owner, and a grant's grantee. Only they and the operators may learn of it."""
    subject: bytes
    handle: bytes


class Subjects:
    """What the database has in force. ``clock`` returns unix seconds."""

    def __init__(self, database: Database, clock: Callable[[], float]) -> None:
        self._database = database
        self._grants = Grants(database, clock)
        self._clock = clock
        self._listed: dict[tuple[_Columns, str], ListedSubject] = {}
        self._data_of: dict[str, tuple[str, ...]] = {}
        """The digests of the data sets of each service."""

    async def all(self) -> list[ListedSubject]:
        """Without what is revoked or has passed its own end. Only one call may run at a time."""
        rows, data_of_grants = await self._database.read(self._rows)
        services = [row[1] for row in rows if row[0] == "service"]
        known = {each: self._data_of[each] for each in services if each in self._data_of}
        new = [each for each in services if each not in known]
        for at in range(0, len(new), _BATCH):
            known |= await self._database.read(partial(_data_of, new[at : at + _BATCH]))
        self._data_of = known
        erasures = await self._database.read(retained_headers.erasures) if any(known.values()) else Counter[str]()
        stored = {row[1]: row for row in rows if row[0] == "data"}
        granted: dict[tuple[str, str], list[str]] = {}
        for row in (row for row in rows if row[0] == "grant"):
            granted.setdefault((data_of_grants[row[1]], row[4]), []).append(row[1])

        @cache
        def inputs(owner: str, digests: tuple[str, ...]) -> str:
            """A text that changes with the headers and grants that a service gets. Its own data needs no grant."""
            foreign = [each for each in digests if each in stored and stored[each][2] != owner]
            found = [stored.get(each) for each in digests], [granted.get((each, owner)) for each in foreign]
            erased = [erasures[stored[each][5]] for each in digests if each in stored]
            return hashlib.sha256(repr((found, erased)).encode()).hexdigest()

        keys = [(row, inputs(row[2], known[row[1]]) if row[0] == "service" else "") for row in rows[:MAX_SUBJECTS]]
        self._listed = {key: self._listed.get(key) or _listed(*key) for key in keys}
        return list(self._listed.values())

    def _rows(self, session: Session) -> tuple[list[_Columns], dict[str, str]]:
        """All subjects, and the digest of each grant's data set."""
        now, run = int(self._clock()), session.connection().execute
        data = select(DataSetRow.digest, DataSetRow.owner, DataSetRow.name, DataSetRow.key_id, DataSetRow.epoch)
        sets = {
            digest: (
                "data",
                digest,
                owner,
                _own_name(digest, session) if name == digest else name,
                "",
                key_id,
                epoch,
                0,
            )
            for digest, owner, name, key_id, epoch in run(data.where(DataSetRow.complete)).all()
        }
        rows: list[_Columns] = list(sets.values())
        services = select(ServiceRow.service_id, ServiceRow.owner, ServiceRow.name, ServiceRow.key_id, ServiceRow.epoch)
        services = services.where(~ServiceRow.revoked, ServiceRow.not_after > now)
        for service_id, owner, name, key_id, epoch, end in run(services.add_columns(ServiceRow.not_after)).all():
            rows.append(("service", service_id, owner, name, "", key_id, epoch, end))
        grants = select(GrantRow.grant_id, GrantRow.data_sha256, GrantRow.grantee, GrantRow.not_after)
        data_of = {}
        in_force = run(grants.where(~GrantRow.revoked, GrantRow.not_after > now)).all()
        for grant_id, digest, grantee, end in sorted(in_force, key=itemgetter(0)):
            if digest in sets:
                _, _, owner, name, _, key_id, epoch, _ = sets[digest]
                rows.append(("grant", grant_id, owner, name, grantee, key_id, epoch, end))
                data_of[grant_id] = digest
        return rows, data_of

    async def documents(self, wanted: Sequence[ListedSubject]) -> list[pb.SubjectDocuments]:
        """The documents of the first of these, as many as fit into one message. Those that are gone are left out."""

        def read(session: Session) -> list[pb.SubjectDocuments]:
            found, size = [], 0
            for each in wanted[:_BATCH]:
                if size < _MAX_BYTES and (documents := self._documents(each, session)) is not None:
                    found.append(documents)
                    size += documents.ByteSize()
            return found

        return await self._database.read(read)

    def _documents(self, listed: ListedSubject, session: Session) -> pb.SubjectDocuments | None:
        found = pb.SubjectDocuments(handle=listed.handle)
        if listed.kind == "service":
            found.manifest = session.scalar(select(ServiceRow.manifest).filter_by(service_id=listed.id)) or b""
            for header, grant in self._inputs(found.manifest, session) if found.manifest else ():
                found.headers.append(header)
                found.grants.append(grant)
            return found if found.manifest else None
        row = session.get(GrantRow, listed.id) if listed.kind == "grant" else None
        stored = _header(listed.id if row is None else row.data_sha256, session)
        found.MergeFrom(pb.SubjectDocuments(headers=[stored], grants=[b"" if row is None else row.envelope]))
        return found if stored else None

    def _inputs(self, envelope: bytes, session: Session) -> Iterator[tuple[bytes, bytes]]:
        """What an agent would get. If that is refused, the header alone lets custodians find the cause."""
        manifest = peek_manifest(envelope)
        for digest in manifest.options.data_sets:
            try:
                given = self._grants.input(session, manifest, digest)
                yield given.header, given.grant
            except KeyquorumError:
                if header := _header(digest, session):
                    yield header, b""


def _header(digest: str, session: Session) -> bytes:
    return session.scalar(select(DataSetRow.header).filter_by(digest=digest, complete=True)) or b""


def _own_name(digest: str, session: Session) -> str:
    """The name in the header of a data set that has left its name to a later one."""
    return DataSetHeader.open(_header(digest, session)).description.name


def _data_of(services: Sequence[str], session: Session) -> dict[str, tuple[str, ...]]:
    found = dict.fromkeys(services, tuple[str, ...]())
    query = select(ServiceRow.service_id, ServiceRow.manifest).where(ServiceRow.service_id.in_(services))
    for service_id, envelope in session.execute(query):
        with suppress(KeyquorumError):  # custodians will say that they cannot read it
            found[service_id] = peek_manifest(envelope).options.data_sets
    return found


def _listed(row: _Columns, inputs: str) -> ListedSubject:
    kind, own_id, owner, name, grantee, key_id, epoch, end = row
    subject = pb.Subject(
        kind=kind, id=own_id, owner=owner, name=name, grantee=grantee, key_id=key_id, epoch=epoch, not_after=end
    )
    handle = hashlib.sha256(repr((row, inputs)).encode()).digest()[:HANDLE]
    return ListedSubject(kind, own_id, (owner, grantee), subject.SerializeToString(), handle)

"""Stores grants, and finds the headers and grants that a job needs (docs/spec/grant.md).

Custodians check all of this again. The checks here tell an owner at submission why a job cannot run.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from sqlalchemy import func, or_, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.data import catalogue, retained_headers, versions
from keyquorum_coordinator.data.sealing_tables import GrantRow
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.grant import Grant, needs_grant, no_grant, require_usable
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.reference import DataReference
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.job.manifest import Manifest
from keyquorum_protos.v1 import custodian_pb2 as pb

_MAX_GRANTS: Final = 10_000  # of each owner
_KEPT_SECONDS: Final = 30 * 86400  # after a grant has ended
GRANTS_PER_PAGE: Final = 50
_CheckSigner = Callable[[PublicIdentity, PublicIdentity | None], Awaitable[None]]


def may_decrypt(caller: str, digest: str, now: int, session: Session) -> bool:
    """Whether a grant in force lets the caller decrypt this data set, and so download it."""
    query = select(GrantRow.envelope).filter_by(data_sha256=digest, grantee=caller, revoked=False)
    return any(Grant.peek(each).decrypt for each in session.scalars(query.where(GrantRow.not_after > now)))


def _explain_other_version(caller: str, owner: str, reference: str, session: Session) -> None:
    """Raises ``NOT_FOUND`` if the caller has a grant for another version of this name."""
    query = select(DataSetRow.digest).filter_by(owner=owner, name=DataReference.parse(reference).name, complete=True)
    granted = select(GrantRow.data_sha256).filter_by(grantee=caller, revoked=False)
    digest = session.scalar(query.where(DataSetRow.digest.in_(granted)).order_by(DataSetRow.created_at.desc()).limit(1))
    if digest is not None:
        usable = f"{owner}/{versions.reference_to(digest, session)}"
        raise StateError(
            Reason.NOT_FOUND,
            f"your grant is for {usable}, and {owner}/{reference} means another version",
            next_step=f'Write "{usable}", or ask {owner} for a grant for the other version.',
        )


class Grants:
    """The grants in the database. ``caller`` is always the name of an owner."""

    def __init__(self, database: Database, clock: Callable[[], float]) -> None:
        self._database = database
        self._clock = clock

    async def find(self, caller: str, owner: str, name: str) -> bytes:
        """The header of a data set that is the caller's or was granted to it. Raises ``NOT_FOUND``."""
        granted = DataSetRow.digest.in_(select(GrantRow.data_sha256).filter_by(grantee=caller))
        query = select(DataSetRow.header).filter_by(complete=True)
        query = query.where(or_(DataSetRow.owner == caller, granted))
        header = await self._database.read(
            lambda session: session.scalar(query.where(catalogue.named(owner, name, session)))
        )
        if header is None:
            await self._database.read(partial(_explain_other_version, caller, owner, name))
            raise StateError(
                Reason.NOT_FOUND,
                f"{owner} has no data set {name}" + ("" if owner == caller else " with a grant for you"),
                next_step='Push your own data with `keyquorum data push`. Name that of others as "OWNER/NAME"; '
                "`keyquorum grant list` shows it."
                if owner == caller
                else "Check the name, and ask with `keyquorum grant request`. `keyquorum grant review` shows the "
                "answer, and `keyquorum grant list` your grants. For a service, ask the data's owner to run "
                "`keyquorum grant create`.",
            )
        return header

    async def add(self, caller: str, envelope: bytes, check_signer: _CheckSigner | None = None) -> str:
        """Store a grant for the caller's data, and return its id. ``check_signer`` gets the data's owner and the
        grant's signer. Raises ``NOT_FOUND``, ``SIGNATURE…`` and ``QUOTA``."""
        header = DataSetHeader.open(await self.find(caller, caller, Grant.peek(envelope).data_sha256))
        grant = Grant.open(envelope, header)
        if check_signer is not None:
            await check_signer(header.description.owner_identity, grant.signer)

        def store(session: Session) -> None:
            own = GrantRow.owner == caller
            durable_objects.delete_all(
                session, durable_objects.GRANT, own, GrantRow.not_after < int(self._clock()) - _KEPT_SECONDS
            )
            if session.get(GrantRow, grant.id) is not None:
                return
            if session.execute(select(func.count()).where(own)).scalar_one() >= _MAX_GRANTS:
                raise RefusedError(Reason.QUOTA, "you have too many grants", expected=f"at most {_MAX_GRANTS}")
            session.add(
                GrantRow(
                    grant_id=grant.id,
                    data_sha256=grant.data_sha256,
                    owner=caller,
                    grantee=grant.to,
                    envelope=envelope,
                    not_after=grant.not_after,
                    revoked=False,
                )
            )
            durable_objects.changed(session, durable_objects.GRANT, grant.id)

        await self._database.write(store)
        return grant.id

    async def owner_of(self, caller: str, grant_id: str) -> PublicIdentity | None:
        """The identity that has sealed the data of the caller's grant. None if there is no such grant or data."""
        query = select(DataSetRow.header).join(GrantRow, GrantRow.data_sha256 == DataSetRow.digest)
        query = query.where(GrantRow.grant_id == grant_id, GrantRow.owner == caller)
        header = await self._database.read(lambda session: session.scalar(query))
        return None if header is None else DataSetHeader.open(header).description.owner_identity

    async def page(self, caller: str, after: str) -> list[tuple[bytes, str, str, bool]]:
        """The next grants from or to the caller, by id: envelope, owner, the data's name, whether it is revoked."""
        query = (
            select(GrantRow.envelope, GrantRow.owner, GrantRow.data_sha256, GrantRow.revoked)
            .where(or_(GrantRow.owner == caller, GrantRow.grantee == caller), GrantRow.grant_id > after)
            .order_by(GrantRow.grant_id)
            .limit(GRANTS_PER_PAGE)
        )

        def read(session: Session) -> list[tuple[bytes, str, str, bool]]:
            rows = session.execute(query).all()
            names = {digest: versions.reference_to(digest, session) for digest in {row.data_sha256 for row in rows}}
            return [(envelope, owner, names[digest], revoked) for envelope, owner, digest, revoked in rows]

        return await self._database.read(read)

    async def inputs(self, manifest: Manifest) -> list[pb.DataInput]:
        """The header of each data set of a job, with the newest grant that allows the job now.

        Raises ``NOT_FOUND``, or the reason why the header or a grant does not allow the job. That grant is the newest
        one with an unwanted review, or that was made for this job but has ended; otherwise it is the newest one.
        """
        digests = manifest.options.data_sets
        if not digests:
            return []
        return await self._database.read(lambda session: [self.input(session, manifest, each) for each in digests])

    def input(self, session: Session, manifest: Manifest, digest: str) -> pb.DataInput:
        """One of :meth:`inputs`, inside the caller's transaction."""
        stored = session.scalar(select(DataSetRow.header).filter_by(digest=digest, complete=True))
        if stored is None:
            path = next(mount for mount, each in manifest.options.data.items() if each == digest)
            raise StateError(
                Reason.NOT_FOUND,
                f"there is no data set {digest}: the data set for {path} was removed, or its upload did not finish",
                next_step="Push it with `keyquorum data push`."
                if manifest.options.service is None
                else "Push the same file again. For other data, run `keyquorum service update DIR` after the push.",
            )
        stored = retained_headers.find(manifest, digest, session) or stored
        header = DataSetHeader.open(stored)
        require_usable(header, manifest)
        is_foreign = needs_grant(header, manifest.owner, manifest.owner_identity, manifest.delegate)
        if header.description.owner_identity == manifest.owner_identity and not is_foreign:
            return pb.DataInput(header=stored)
        rows = session.scalars(select(GrantRow).filter_by(data_sha256=digest, grantee=manifest.owner))
        grants = [(Grant.peek(row.envelope), row) for row in rows]
        unwanted, ended, for_other_jobs = (list[RefusedError]() for _ in range(3))
        for grant, row in sorted(grants, key=lambda each: (-each[0].issued_at, each[1].grant_id)):
            try:
                grant.require_made_for(manifest)
            except RefusedError as error:
                for_other_jobs.append(error)
                continue
            try:
                grant.require_in_force(int(self._clock()), revoked=row.revoked)
            except RefusedError as error:
                ended.append(error)
                continue
            try:  # last, because a client also rules out the review of a grant that has ended
                grant.require_allowed_review(manifest)
            except RefusedError as error:
                unwanted.append(error)
                continue
            return pb.DataInput(header=stored, grant=row.envelope)
        if not is_foreign:  # custodians know whether the job's owner has inherited it
            return pb.DataInput(header=stored)
        raise [*unwanted, *ended, *for_other_jobs, no_grant(header)][0]

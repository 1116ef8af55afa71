"""Finds the data sets that a job names, and describes grants."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from keyquorum.cluster.inheritance import require_own, require_owners_header
from keyquorum.cluster.session import Session
from keyquorum.data.name_resolution import is_called, require_meant
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.reference import DataReference
from keyquorum_core.encoding.names import SHA256_HEX
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_protos.v1 import sealing_pb2 as pb
from keyquorum_runtime.rpc.unverified import shown, to_verify


@dataclass(frozen=True, slots=True)
class GrantRecord:
    """A grant for the data set ``owner/name``.

    ``state`` is ``active``, ``ended``, ``revoked``, ``not passed on`` in a transfer of the owner's name, or
    ``needs a new signature`` after a recovery of the cluster. A new grant is ``pending`` until it is committed to the
    ledger. ``replaces`` lists the ids of the grants that it replaced.
    """

    grant: Grant
    owner: str
    name: str
    state: str
    replaces: tuple[str, ...] = ()

    @property
    def id(self) -> str:
        """The grant's id, which you need to revoke it."""
        return self.grant.id

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        grant = self.grant
        about = {"id": self.id, "owner": self.owner, "name": self.name, "state": self.state}
        limits = {
            "to_identity": grant.to_identity,
            "images": list(grant.images),
            "runs": grant.runs,
            "nodes": grant.most_nodes,
            "decrypt": grant.decrypt,
            "review_outputs": bool(grant.review_outputs),
        }
        return {**about, **write_members(grant), **limits, "gaps": list(grant.gaps), "replaces": list(self.replaces)}


async def grants_after(session: Session, after: str) -> pb.ListGrantsResponse:
    """One page of the caller's grants, by id, NOT VERIFIED."""
    connection = session.connection("owner")
    return shown(await connection.unary(connection.sealing.ListGrants, pb.ListGrantsRequest(after=after)))


async def stored_grants(session: Session) -> list[pb.StoredGrant]:
    """The grants from the caller and to it, NOT VERIFIED."""
    found: list[pb.StoredGrant] = []
    after = ""
    while (page := await grants_after(session, after)).grants:
        found += page.grants
        last = Grant.peek(page.grants[-1].grant).id
        if page.is_last or last <= after:
            break
        after = last
    return found


async def find_data(session: Session, reference: str) -> DataSetHeader:
    """The verified header of ``OWNER/NAME``, or of the caller's own data set with this name or digest.
    A name means its newest version, and ``NAME@N`` an exact one.

    A name alone never means another owner's data, so another owner cannot put data into a job by granting it.
    """
    header = await fetch_header(session, reference)
    await confirm_name(session, reference, header)
    return header


async def fetch_header(session: Session, reference: str) -> DataSetHeader:
    """The first half of :func:`find_data`. The header may be that of an earlier data set with this name."""
    me, connection = await session.unlocked("owner"), session.connection("owner")
    owner, _, name = reference.rpartition("/")
    owner = owner or me.name
    answer = to_verify(await connection.unary(connection.sealing.FindData, pb.FindDataRequest(owner=owner, name=name)))
    header = await asyncio.to_thread(DataSetHeader.open, answer.header)
    about = header.description
    if about.owner != owner or not is_called(header, name):
        found = f"{about.owner}/{about.name}"
        raise RefusedError(Reason.DIGEST, "the coordinator sent another data set", expected=reference, actual=found)
    if owner == me.name:
        await require_own(session, header)
    elif not SHA256_HEX.fullmatch(name):  # the coordinator could invent an identity, and list the name under it
        await require_owners_header(session, header)
    return header


async def confirm_name(session: Session, reference: str, header: DataSetHeader) -> None:
    """The second half of :func:`find_data`: a quorum must state that the name means this data set now."""
    if not SHA256_HEX.fullmatch(name := reference.rpartition("/")[2]):
        version = DataReference.parse(name).version
        await require_meant(session, header, version=version, is_newest=not version)


async def resolve(session: Session, settings: JobSettings, known: Mapping[str, str] | None = None) -> JobSettings:
    """:func:`with_digests`. Names that are not ``known`` are looked up."""
    digests = {**settings.known_data, **(known or {})}
    prepared = list(settings.prepared_data) if settings.known_data else []
    for name, mount in settings.data.items():
        if name in digests or (header := await _header_for_job(session, name)) is None:
            continue
        digests[name] = header.digest
        if header.description.provenance is not None:
            prepared.append(replace(header.description.provenance, subject=mount))
    return replace(with_digests(settings, digests), prepared_data=tuple(prepared))


async def _header_for_job(session: Session, reference: str) -> DataSetHeader | None:
    """A digest is looked up only for its statement. It can also be of another owner, whose name is not known."""
    if not SHA256_HEX.fullmatch(reference):
        return await find_data(session, reference)
    if session.profile.roster.is_at_least("0.6"):
        with suppress(StateError, RefusedError):
            return await find_data(session, reference)
    return None


def with_digests(settings: JobSettings, digests: Mapping[str, str]) -> JobSettings:
    """The settings with ``[data]`` as the manifest's option. ``digests`` has the digest for each name."""
    data: dict[str, str] = {}
    for name, mount in settings.data.items():
        if any(f"{mount}/".startswith(f"{other}/") or other.startswith(f"{mount}/") for other in data):
            raise MalformedError(Reason.MALFORMED, f"job.toml: the path of data set {name} overlaps another one")
        data[mount] = digests.get(name, name)
        if not SHA256_HEX.fullmatch(data[mount]):
            raise MalformedError(
                Reason.MALFORMED,
                f"data set {name} cannot be looked up without a network",
                next_step="Write its digest in job.toml instead. `keyquorum data show` prints it.",
            )
    no_review = () if settings.allow_review else tuple(sorted(set(data.values())))
    return replace(settings, options=replace(settings.options, data=data, no_review=no_review))


def perhaps_foreign(settings: JobSettings) -> set[str]:
    """The digests of the data sets that can be another owner's. The settings must be resolved."""
    mounts = (mount for name, mount in settings.data.items() if "/" in name or SHA256_HEX.fullmatch(name))
    return {settings.options.data[each] for each in mounts}

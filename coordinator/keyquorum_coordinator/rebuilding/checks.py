"""Verifies a record. The store is not trusted, so each row must follow from a document that its owner has signed."""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.keys.epochs import EPOCH_STATES
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.jobs.policy import CoordinatorPolicy
from keyquorum_coordinator.jobs.stored.artifacts import KINDS as ARTIFACT_KINDS
from keyquorum_coordinator.jobs.stored.gpu_tables import day_id
from keyquorum_coordinator.jobs.stored.states import JobState
from keyquorum_coordinator.ledger.authority import Authority
from keyquorum_coordinator.software.store import USE_KIND
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.errors import load_error
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.durable_objects import Tables, Thing
from keyquorum_coordinator.storage.rosters import older_rosters
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.ceremony.certified import open_certificate, peek_certificate
from keyquorum_core.changes.epochs import ERASED, epoch_topic
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.request import GrantRequest, Mailbox
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_core.job import manifest as manifests
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.ranks import RANK_KINDS
from keyquorum_core.joining.documents import Document
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_runtime.blocks.layout import BlockLayout
from keyquorum_runtime.blocks.records import StoreRecord

_GENERATION: Final = re.compile(r"[0-9a-z]{1,32}")
_Row = dict[str, Any]
"""Its values have the types of their columns."""


class RecordChecks:
    """``check_sealer`` raises unless a header's signer was ever allowed to sign it."""

    def __init__(
        self,
        fanout: Fanout,
        database: Database,
        authority: Authority,
        policy: CoordinatorPolicy,
        check_sealer: Callable[[DataSetHeader], Awaitable[None]],
    ) -> None:
        self._fanout = fanout
        self._roster = fanout.roster
        self._database = database
        self._authority = authority
        self._policy = policy
        self.check_sealer = check_sealer

    async def check(self, thing: Thing, record: StoreRecord) -> None:
        """Raises :class:`UnavailableError` if that cannot be checked now, and any other error for a false record."""
        headers = await asyncio.to_thread(check_signatures, thing, record, self._roster)
        if not record.tables:
            return
        row: _Row = record.tables[thing.kind.main.name][0]
        for header in headers:
            await self.check_sealer(header)
        if thing.kind is durable_objects.GRANT:
            await self._check_grant(row)
        elif thing.kind is durable_objects.POLICY:
            bulletin = await asyncio.to_thread(self._policy.verified, row["kind"], row["envelope"])
            _require(row, version=bulletin.version, digest=bulletin.digest)
        elif thing.kind is durable_objects.EPOCH:
            await self._check_epoch(row)

    async def _check_epoch(self, row: _Row) -> None:
        """Clients refuse a list of keys that has one false epoch, and no command takes an erasure back."""
        claimed = await asyncio.to_thread(peek_certificate, row["certificate"])
        plan = claimed.plan
        rosters = await self._database.read(partial(_rosters, self._roster, plan.roster_digest))
        await asyncio.to_thread(open_certificate, row["certificate"], rosters)
        is_destroyed = row["state"] == "destroyed"
        if next(each for each in rosters if each.digest == plan.roster_digest).cluster_id:
            if not await self._authority.has_change(claimed.digest):
                raise RefusedError(Reason.EPOCH, "the ledger does not have this epoch")
            if is_destroyed and await self._authority.means(epoch_topic(plan.key_id, plan.epoch)) != ERASED:
                raise RefusedError(Reason.KEY_STATE, "the ledger does not have this epoch's erasure")
        elif is_destroyed:
            await self._fanout.probe_all()
            holders = [link.id for link in self._fanout.links.values() if (plan.key_id, plan.epoch) in link.keys]
            if self._fanout.quorum.is_qualified(holders):
                raise RefusedError(Reason.KEY_STATE, "a quorum still has this epoch")

    async def _check_grant(self, row: _Row) -> None:
        grant = Grant.peek(row["envelope"])
        with suppress(StateError):  # without its data set, a grant gives nothing
            header = await self._database.read(partial(catalogue.header_of, grant.data_sha256))
            _require(row, owner=header.description.owner)
            await asyncio.to_thread(Grant.open, row["envelope"], header)


def check_signatures(thing: Thing, record: StoreRecord, roster: Roster) -> list[DataSetHeader]:
    """The checks that need neither the ledger nor other records. Returns the record's headers of data sets."""
    # A pilot cluster can have the same name, the same owners and the same bucket.
    if record.cluster_id not in ("", roster.cluster_id):
        raise RefusedError(Reason.ROSTER, "the record is from another cluster", actual=record.cluster_id[:64])
    durable_objects.check_rows(thing, record.tables)
    if not record.tables:  # a deletion needs no proof, because the store can delete the ciphertext itself
        return []
    row: _Row = record.tables[thing.kind.main.name][0]
    if thing.kind is durable_objects.DATA_SET:
        return _open_headers(row, record.tables, roster.cluster)
    if thing.kind is not durable_objects.POLICY:
        _CHECKS[thing.kind](row, record.tables)
    return []


def _rosters(present: Roster, back_to: str, session: Session) -> list[Roster]:
    return [present, *map(peek_roster, older_rosters(session, present, back_to))]


def _open_headers(row: _Row, tables: Tables, cluster: str) -> list[DataSetHeader]:
    header = DataSetHeader.open(row["header"])
    about = header.description
    if about.cluster != cluster:
        raise RefusedError(Reason.ROSTER, "the data set is from another cluster", actual=about.cluster)
    BlockLayout(header.digest, about.body_size)  # checks the size
    _require(row, digest=header.digest, owner=about.owner, size=about.body_size)
    _require(row, key_id=header.key_id, epoch=header.epoch)
    if row["name"] != header.digest:
        _require(row, name=about.name)
    headers = [header]
    for kept in _rows(tables, "service_headers"):
        headers.append(DataSetHeader.open(kept["header"]))
        _require(kept, digest=headers[-1].digest)
    return headers


def _check_job(row: _Row, tables: Tables) -> None:
    manifest = _open_manifest(row, "job_id")
    if row["opening"] is not None:
        manifests.open_opening(row["opening"], manifest.signer, row["job_id"])
    if row["statement"] is not None:
        releases = _rows(tables, "releases")
        if len(releases) != 1:
            raise MalformedError(Reason.MALFORMED, "the record has a result without its release")
        worker = PublicIdentity.from_bytes(EvidenceDocument.parse(releases[0]["evidence"]).signing_key)
        manifests.open_result(row["statement"], worker, row["job_id"])
    for artifact in _rows(tables, "artifacts"):
        # Both become a part of an object's path.
        is_known = artifact["kind"] in (*ARTIFACT_KINDS, *RANK_KINDS, USE_KIND)
        if not is_known or not _GENERATION.fullmatch(artifact["generation"]):
            raise MalformedError(Reason.MALFORMED, "the record has an artifact with an invalid name")
    try:
        for each in (row, *_rows(tables, "events")):
            JobState(each["state"])
            load_error(each["error"])
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        raise MalformedError(Reason.MALFORMED, "the record has an unknown state or error") from None


def _check_service(row: _Row, _tables: Tables) -> None:
    _require(row, name=_open_manifest(row, "service_id").service.name)


def _open_manifest(row: _Row, id_column: str) -> Manifest:
    manifest, payload = manifests.open_manifest(row["manifest"], manifests.peek_manifest(row["manifest"]).signer)
    _require(row, **{id_column: manifests.job_id(payload)})
    _require(row, owner=manifest.owner, key_id=manifest.key_id, epoch=manifest.epoch, not_after=manifest.not_after)
    return manifest


def _check_change(row: _Row, _tables: Tables) -> None:
    """Only a leaf makes it count."""
    _require(row, content_sha256=hashlib.sha256(row["content"]).hexdigest())


def _check_roster(row: _Row, _tables: Tables) -> None:
    """It counts only if the present roster leads to its digest. Clients also need its signatures."""
    roster = peek_roster(row["envelope"])
    _require(row, digest=roster.digest, version=roster.version)
    if Document.peek(row["envelope"]).verified([roster], search=[roster]).missing(roster):
        raise RefusedError(Reason.SIGNATURE_MISSING, "the roster lacks its operators' signatures")


def _check_grant_row(row: _Row, _tables: Tables) -> None:
    grant = Grant.peek(row["envelope"])
    _require(row, grant_id=grant.id, data_sha256=grant.data_sha256, grantee=grant.to, not_after=grant.not_after)


def _check_epoch_row(row: _Row, _tables: Tables) -> None:
    claimed = peek_certificate(row["certificate"])
    plan = claimed.plan
    _require(row, key_id=plan.key_id, epoch=plan.epoch, ceremony_id=plan.ceremony_id)
    if row["certificate_sha256"] not in ("", claimed.digest) or row["state"] not in EPOCH_STATES:
        raise RefusedError(Reason.DIGEST, "the record has another digest than its certificate, or no state")


def _check_mailbox(row: _Row, _tables: Tables) -> None:
    Mailbox.open(row["envelope"])


def _check_request(row: _Row, _tables: Tables) -> None:
    asked = GrantRequest.open(row["envelope"])
    _require(row, request_id=asked.id, sender=asked.sender, owner=asked.owner, size=asked.code_size)


def _check_gpu_day(row: _Row, _tables: Tables) -> None:
    """No one signs these sums."""
    _require(row, day_id=day_id(row["owner"], row["day"]), gpu_seconds=abs(row["gpu_seconds"]), day=abs(row["day"]))


_CHECKS: Final[dict[durable_objects.DurableKind, Callable[[_Row, Tables], None]]] = {
    durable_objects.CHANGE: _check_change,
    durable_objects.EPOCH: _check_epoch_row,
    durable_objects.GRANT: _check_grant_row,
    durable_objects.ROSTER: _check_roster,
    durable_objects.SERVICE: _check_service,
    durable_objects.JOB: _check_job,
    durable_objects.MAILBOX: _check_mailbox,
    durable_objects.REQUEST: _check_request,
    durable_objects.GPU_DAY: _check_gpu_day,
}


def _rows(tables: Tables, name: str) -> list[_Row]:
    return list(tables.get(name, ()))


def _require(row: _Row, **signed: object) -> None:
    for column, value in signed.items():
        if row[column] != value:
            raise RefusedError(Reason.DIGEST, f"the record has another {column} than its signed document")

"""Applies the operators' revocations in the coordinator, and passes them on to custodians (docs/spec/revocations.md).

Custodians verify and apply the document themselves, with or without this coordinator. The coordinator verifies it in
the same way. One transaction stores the document with the effects of its new entries: jobs end, workers enter or leave
quarantine, and the ledger's outbox gets leaves. Other transactions wait for it, so everything that takes long is
computed before. The document then enters the ledger like every other change; a background task sees to that after a
failure or restart.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from sqlalchemy import func, insert, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.jobs.dispatching.quarantine import let_out, withdraw
from keyquorum_coordinator.jobs.stored import ranks as seats
from keyquorum_coordinator.jobs.stored.rank_tables import RankRow
from keyquorum_coordinator.jobs.stored.records import StoredJob
from keyquorum_coordinator.jobs.stored.store import JobStore
from keyquorum_coordinator.ledger.authority import Authority
from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_coordinator.ledger.contents import unpadded
from keyquorum_coordinator.ledger.outbox import request_id
from keyquorum_coordinator.sharing.teams import Teams
from keyquorum_coordinator.sharing.transfers import NameHolders
from keyquorum_coordinator.storage.database import BulletinRow, Database, OutboxRow, ReleaseRow
from keyquorum_coordinator.storage.plain_sql import look_up, within
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.attestation.unverified_hardware import UnverifiedEvidence
from keyquorum_core.changes.delegations import STORE
from keyquorum_core.changes.topics import document_topic
from keyquorum_core.changes.transfers import retired_error
from keyquorum_core.crypto.signing import PublicIdentity, peek_type
from keyquorum_core.datasets.deletion import Deletion
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.entries.types import JobSubmitted
from keyquorum_core.entries.types import RevocationEntry as RevocationLeaf
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_core.operators.bulletin import (
    CHANGE_TYPE,
    Bulletin,
    check_cluster_id,
    check_successor,
    peek_bulletin,
    verify_bulletin,
)
from keyquorum_core.operators.roster import Roster
from keyquorum_core.revocations import NOTHING, REVOCATIONS, Revocation, Revocations, check_follows
from keyquorum_runtime.rpc.guard import AuthenticatedPeer
from keyquorum_runtime.system.logs import logger

MAX_RELAYED: Final = 3 << 20
"""Most bytes of an envelope that fit into one message. Operators must give a larger one to custodians as a file."""
_EVERY_SECONDS: Final = 5.0
_TOPIC: Final = document_topic(REVOCATIONS.name)

_log = logger()


class RevocationsInForce:
    """The revocations in force at this coordinator. ``on_leaf`` is called when leaves are in the outbox."""

    def __init__(
        self,
        database: Database,
        fanout: Fanout,
        name_holders: NameHolders,
        jobs: JobStore,
        roster: Roster,
        changes: ChangeRecorder,
        authority: Authority,
        *,
        clock: Callable[[], float] = time.time,
        on_leaf: Callable[[], None] = lambda: None,
    ) -> None:
        self._database = database
        self._fanout = fanout
        self._jobs = jobs
        self._roster = roster
        self._changes = changes
        self.authority = authority
        self.name_holders = name_holders
        self.teams = Teams(authority, database, self.name_holders, changes.contents)
        self._entered = ""
        self._unusable = ""
        """The digest of a list in the ledger that is too large, or signed by former operators."""
        self._clock = clock
        self._on_leaf = on_leaf
        self._kept = self._offered = _Search(NOTHING)
        self._waking = asyncio.Event()

    # -- the document -------------------------------------------------------------------------------------------------

    def current(self, session: Session) -> Revocations:
        """The document in force. Call this inside a transaction. Its entries stay in force after its expiry date."""
        return self._present(session).revocations

    def _present(self, session: Session) -> _Search:
        _, digest = _version(session) or (0, "")
        offered = self._offered
        kept = offered if offered.revocations.digest == digest else self._kept
        if kept.revocations.digest != digest:
            envelope = _envelope(session)
            kept = _Search(Revocations.read(peek_bulletin(envelope)) if envelope else NOTHING)
        self._kept = kept
        return kept

    async def document(self) -> bytes:
        """The latest accepted envelope. Empty if there was none."""
        return await self._database.read(_envelope)

    async def accept(self, envelope: bytes) -> list[StoredJob]:
        """Store a document and apply it. Returns the jobs that ended or lost their worker. Accepting the same document
        again changes nothing.

        Raises ``TOO_LARGE``, ``STORAGE``, :class:`MalformedError`, and :class:`RefusedError` with the custodians'
        reason codes: ``SIGNATURE…``, ``BULLETIN``, ``EXPIRED``, ``NOT_YET_VALID``, ``ROLLBACK``.
        """
        try:
            return (await self._accept(envelope))[1]
        finally:
            self._waking.set()

    @asynccontextmanager
    async def entering(self, envelope: bytes) -> AsyncIterator[list[StoredJob]]:
        """:meth:`accept` for a block that enters the document in the ledger. If it fails, the background task does."""
        try:
            digest, changed = await self._accept(envelope)
            yield changed
            self._entered = digest
        finally:
            self._waking.set()

    async def _accept(self, envelope: bytes) -> tuple[str, list[StoredJob]]:
        if len(envelope) > MAX_RELAYED:
            raise MalformedError(
                Reason.TOO_LARGE,
                "the revocations are too large for the coordinator to pass on",
                expected=f"at most {MAX_RELAYED} bytes",
                actual=len(envelope),
                next_step="Give the file to each custodian's admin, who runs `keyquorum-custodian install FILE`",
            )
        bulletin, revocations = await asyncio.to_thread(self.verified, envelope)
        await self._require_next(bulletin)
        return await self._apply(bulletin, revocations, envelope)

    async def _require_next(self, offered: Bulletin) -> None:
        await self.relay_once()  # the ledger must get the predecessor first
        # After a restore, one operator could send a replaced or void list. A void one would block all later lists.
        await self._follow_ledger(offered)

    async def _follow_ledger(self, offered: Bulletin | None = None, *, sure: bool = False) -> None:
        """Take the ledger's list, if it has a higher version than the stored one. Raises ``ROLLBACK`` if ``offered``
        cannot follow that list, and as :class:`Authority`."""
        newest = await self.authority.newest(_TOPIC, sure=sure)
        stored = await self._database.read(_version)
        if newest is None or (stored is not None and _TOPIC.read(newest) <= stored[0]):
            return
        if newest.digest != self._unusable:
            await self._take(newest.digest)
        if offered is not None:
            check_successor(offered, _TOPIC.read(newest), newest.digest)

    async def _take(self, digest: str) -> None:
        """Store the ledger's list, if it is well formed and has the signatures of the present operators."""
        async with aclosing(self._changes.contents.candidates(digest, urgent=True)) as copies:
            async for copy in copies:
                with suppress(RefusedError, MalformedError):
                    if len(envelope := await unpadded(copy)) <= MAX_RELAYED:
                        bulletin = await asyncio.to_thread(self._signed, envelope)
                        revocations = await asyncio.to_thread(Revocations.read, bulletin)
                        self._entered, _ = await self._apply(bulletin, revocations, envelope, in_ledger=True)
                        return
        self._unusable = digest

    async def _apply(
        self, bulletin: Bulletin, revocations: Revocations, envelope: bytes, *, in_ledger: bool = False
    ) -> tuple[str, list[StoredJob]]:
        self._offered = _Search(revocations)  # otherwise the next release would wait while it is parsed again
        now = int(self._clock())
        while True:
            before, evidence = await self._database.read(lambda session: (self.current(session), _evidence(session)))
            effects = await asyncio.to_thread(_Effects.of, before, revocations, evidence, now)
            store = partial(self._store, bulletin, envelope, effects, now, in_ledger=in_ledger)
            done, changed = await self._database.write(store)
            if done:
                break
        if changed is None:
            return bulletin.digest, []
        _log.warning("revocations.accepted", version=bulletin.version, digest=revocations.digest, jobs=len(changed))
        self._on_leaf()
        self._jobs.heard(changed)
        return bulletin.digest, changed

    def _store(
        self, bulletin: Bulletin, envelope: bytes, effects: _Effects, now: int, session: Session, *, in_ledger: bool
    ) -> tuple[bool, list[StoredJob] | None]:
        """Store a document with its effects. Returns false if another version was accepted meanwhile, so that the
        effects must be computed again. The second value is None if this document was accepted before."""
        version, digest = _version(session) or (0, "")
        check_successor(bulletin, version, digest)
        if digest == bulletin.digest:
            return True, None
        check_cluster_id(bulletin, self._roster.cluster_id)
        if digest != effects.before.digest:
            return False, None
        # The ledger has not compared its list with one of release 0.2.
        if not in_ledger or (digest and peek_type(_envelope(session), "revocations", MAX_RELAYED) != CHANGE_TYPE):
            check_follows(effects.before, effects.present)
        session.merge(
            BulletinRow(
                kind=bulletin.kind,
                version=bulletin.version,
                digest=bulletin.digest,
                envelope=envelope,
                accepted_at=now,
            )
        )
        return True, effects.apply(session, now)

    def verified(self, envelope: bytes) -> tuple[Bulletin, Revocations]:
        """Verify a document, but not that it follows the one in force. Raises as :meth:`accept`."""
        bulletin = self._signed(envelope)
        bulletin.check_time(int(self._clock()))
        return bulletin, Revocations.read(bulletin)

    def _signed(self, envelope: bytes) -> Bulletin:
        return verify_bulletin(
            envelope,
            REVOCATIONS.name,
            self._roster.operator_identities(),
            self._roster.operator_threshold,
            cluster=self._roster.cluster,
        )

    # -- refusing early -----------------------------------------------------------------------------------------------

    def require_asker(self, session: Session, owner: str, leaf: JobSubmitted) -> None:
        """Check that the job, its owner (by fingerprint), the policy that admitted it and the roster are not revoked.

        Call this inside a transaction. Raises :class:`RefusedError` (``REVOKED``)."""
        self._require_asker(self.current(session), owner, leaf)

    def _require_asker(self, present: Revocations, owner: str, leaf: JobSubmitted) -> None:
        present.require_asker(job_id=leaf.job_id, owner=owner, roster=self._roster.digest)
        present.require_standing("policy", leaf.policy_sha256)

    async def check_asker(self, owner: str, leaf: JobSubmitted) -> None:
        """As :meth:`require_asker`, in a transaction of its own."""
        await self._database.call(self.check_asker_now, owner, leaf)

    def check_asker_now(self, owner: str, leaf: JobSubmitted) -> None:
        """As :meth:`check_asker`, on the calling thread."""
        self._require_asker(self._present_now().revocations, owner, leaf)

    def _present_now(self) -> _Search:
        kept = self._kept
        stored = look_up(self._database.engine, _VERSION, REVOCATIONS.name)
        if kept.revocations.digest == (stored[0][1] if stored else ""):
            return kept
        return self._database.run_read(self._present)

    async def check_owner(self, owner: PublicIdentity) -> None:
        """Raises :class:`RefusedError` (``REVOKED``) if this owner is revoked, or the heir that acts for it. Someone
        who has left can still have the owner's profile."""
        steps = await self.name_holders.steps(owner.fingerprint)
        await self.check_standing(steps[-1].heir_fingerprint if steps else owner.fingerprint)

    async def check_signer(
        self, owner: PublicIdentity, signer: PublicIdentity | None = None, *, sure: bool = False
    ) -> None:
        """Check that ``signer``, by default the owner, may change what this identity has. Raises ``REVOKED``,
        ``UNKNOWN_OWNER`` and :class:`UnavailableError`. Use ``sure`` before anything is replaced or deleted: a restored
        ledger can lack a transfer until custodians have answered."""
        if sure:
            await self._follow_ledger(sure=True)
        signer = signer or owner
        await self.check_standing(signer.fingerprint)
        steps = await self.name_holders.steps(owner.fingerprint, sure=sure or signer != owner)
        if steps and steps[-1].heir_fingerprint != signer.fingerprint:
            raise retired_error(steps[-1])
        if not steps and signer != owner:
            raise RefusedError(
                Reason.UNKNOWN_OWNER, "the signer is not this name's new owner", actual=signer.fingerprint
            )

    async def check_sealer(self, header: DataSetHeader) -> None:
        """Check that the header's signer was ever allowed to sign it. Raises ``UNKNOWN_OWNER`` and ``NO_QUORUM``."""
        owner, signer = header.description.owner_identity.fingerprint, header.signer.fingerprint
        if signer == owner or await self.teams.is_of_member(header):
            return
        if all(each.heir_fingerprint != signer for each in await self.name_holders.steps(owner, sure=True)):
            raise RefusedError(Reason.UNKNOWN_OWNER, "a stranger has signed this header", actual=signer)

    async def check_deletion(
        self, order: bytes, kind: str, subject: str, peer: AuthenticatedPeer, owner: PublicIdentity
    ) -> None:
        """Check the signed order to delete something of this owner. Its heir can sign it too, and so can the identity
        that has its name now, or a member who may store. Raises as
        :meth:`Deletion.signer_of` and :meth:`check_signer`."""
        cluster_id, now = self._roster.cluster_id, int(self._clock())
        signer = await asyncio.to_thread(Deletion.signer_of, order, cluster_id, kind, subject, now)
        # A restored coordinator can lack the change that has retired or revoked the signer.
        await self._follow_ledger(sure=True)
        if peer.delegation is not None and signer.fingerprint == peer.delegation.fingerprint:
            peer.delegation.require_action(STORE)
            await self.check_signer(signer)  # the team's list can still name a retired key
            return
        if signer != owner and await self.name_holders.has_name(peer.name, signer.fingerprint):
            owner = signer
        await self.check_signer(owner, signer)

    async def check_standing(self, fingerprint: str) -> None:
        (await self._database.read(self.current)).require_standing("owner", fingerprint)

    async def check_worker(self, job: StoredJob, evidence: bytes) -> None:
        """Check that nothing in the worker's evidence is revoked. If something is, the worker loses its jobs.

        The evidence is not verified here: custodians verify it themselves. Raises :class:`RefusedError` (``REVOKED``),
        and :class:`MalformedError` for a malformed evidence document.
        """
        document = EvidenceDocument.parse(evidence)
        entry = await self._database.call(lambda: self._present_now().find(document))
        if entry is None:
            return
        now, digest = int(self._clock()), hashlib.sha256(evidence).hexdigest()
        taken = await self._database.write(lambda session: withdraw(session, job.worker, entry, digest, now))
        self._jobs.heard(taken)
        present = await self._database.read(self.current)
        present.require_standing(*entry.name)

    # -- handing it on ------------------------------------------------------------------------------------------------

    async def relay(self) -> None:
        """Pass each new document on, and take the ledger's. Runs until it is cancelled."""
        while True:
            self._waking.clear()
            try:
                await self.relay_once()
                await self._follow_ledger()
            except KeyquorumError as error:
                _log.error("revocations.not_sent", reason=str(error.reason), message=error.message)
            try:
                async with asyncio.timeout(_EVERY_SECONDS):
                    await self._waking.wait()
            except TimeoutError:
                continue

    async def relay_once(self) -> None:
        """Enter the document in the ledger. Raises ``STORAGE``, and the errors of :meth:`ChangeRecorder.enter`."""
        row = await self._database.read(_version)
        if row is None or row[1] == self._entered:
            return
        envelope, present = await self._database.read(lambda session: (_envelope(session), self.current(session)))
        if peek_type(envelope, "revocations", MAX_RELAYED) == CHANGE_TYPE:
            await self._changes.enter(envelope, restricts=not present.lifted)
        self._entered = present.digest


_VERSION: Final = "SELECT version, digest FROM bulletins WHERE kind = ?"


def _version(session: Session) -> tuple[int, str] | None:
    """Version and digest of the document in force. The document itself can be megabytes long."""
    session.flush()  # this transaction may have replaced it
    found = within(session).execute(_VERSION, (REVOCATIONS.name,)).fetchall()
    return (found[0][0], found[0][1]) if found else None


def _envelope(session: Session) -> bytes:
    return session.scalar(select(BulletinRow.envelope).where(BulletinRow.kind == REVOCATIONS.name)) or b""


def _evidence(session: Session) -> Sequence[tuple[str, bytes]]:
    """Each worker with the evidence of its latest recorded release, and with that of each rank that it has."""
    newest = select(ReleaseRow.worker, func.max(ReleaseRow.recorded_at).label("at")).group_by(ReleaseRow.worker)
    latest = newest.subquery()
    both = (ReleaseRow.worker == latest.c.worker) & (ReleaseRow.recorded_at == latest.c.at)
    rows = session.execute(select(ReleaseRow.worker, ReleaseRow.evidence).join(latest, both))
    # A revoked rank could stay in its job's network by saying that it is done, or behind another one with its name.
    ranks = session.execute(
        seats.of_held_jobs().where(RankRow.signer != "").with_only_columns(RankRow.worker, RankRow.evidence)
    )
    return [(worker, bytes(evidence)) for worker, evidence in (*rows, *ranks)]


class _Search:
    """Finds the workers, hardware and measurements of one version in evidence documents."""

    def __init__(self, revocations: Revocations) -> None:
        self.revocations = revocations
        self._hardware = revocations.of("hardware")
        self._measurements = revocations.of("measurement")

    def find(self, document: EvidenceDocument) -> Revocation | None:
        """The first entry that matches something in the document."""
        by_key = self.revocations.find("worker", hashlib.sha256(document.hpke_key).hexdigest())
        if by_key is not None or not (self._hardware or self._measurements):
            return by_key
        claimed = UnverifiedEvidence(document)
        for entries, holds in ((self._hardware, claimed.hardware), (self._measurements, claimed.measurement)):
            for entry in entries:
                if holds(*entry.subject.split(":", 1)):
                    return entry
        return None


@dataclass(frozen=True, slots=True)
class _Effects:
    """The effects at this coordinator of the entries that are in ``present`` but not in ``before``."""

    before: Revocations
    present: Revocations
    added: Revocations
    leaves: Sequence[Mapping[str, object]]
    workers: Sequence[tuple[str, Revocation, str]]
    """Workers to put in quarantine, each with the entry and the digest of its evidence."""

    @classmethod
    def of(cls, before: Revocations, present: Revocations, evidence: Sequence[tuple[str, bytes]], now: int) -> _Effects:
        new = {name: entry for name, entry in present.revoked.items() if name not in before.revoked}
        added = Revocations(present.version, present.digest, new, {})
        search, workers = _Search(added), []
        for worker, document in evidence:
            with suppress(MalformedError):
                entry = search.find(EvidenceDocument.parse(document))
                if entry is not None:
                    workers.append((worker, entry, hashlib.sha256(document).hexdigest()))
        return cls(before, present, added, [_leaf(each, present, now) for each in new.values()], workers)

    def apply(self, session: Session, now: int) -> list[StoredJob]:
        """Store the effects. Returns the jobs that ended or lost their worker."""
        if self.leaves:
            session.execute(insert(OutboxRow), self.leaves)
        let_out(session, {f"{target} {subject}" for target, subject in self.present.revoked}, self.present.version, now)
        changed = []
        owners = bool(self.added.of("owner"))
        if owners or self.added.of("job"):
            why = partial(_why_ended, self.added, owners)
            changed += JobStore.end_all(session, why, now)
        for worker, entry, digest in self.workers:
            changed += withdraw(session, worker, entry, digest, now)
        return changed


def _leaf(entry: Revocation, present: Revocations, now: int) -> Mapping[str, object]:
    """The row of the outbox for a new entry. There is no other row with its id, because it names the version."""
    leaf = RevocationLeaf(
        target=entry.target,
        subject_sha256=hashlib.sha256(entry.subject.encode()).hexdigest(),
        document_sha256=present.digest,
        document_version=present.version,
        time=now,
    )
    name = request_id(leaf.TYPE, entry.target, entry.subject, str(present.version))
    return {"request_id": name, "leaf": leaf.to_bytes()}


def _why_ended(added: Revocations, owners: bool, job_id: str, manifest: bytes) -> RefusedError | None:
    """The reason to end a job, if it or its owner is revoked. The owner's fingerprint is read from the manifest, which
    was verified when the job was submitted. ``owners``: some entries are owners."""
    entry = added.find("job", job_id)
    if entry is None and owners:
        signed = peek_manifest(manifest)
        entry = added.find("owner", signed.owner_identity.fingerprint)
    if entry is None:
        return None
    return RefusedError(
        Reason.REVOKED,
        f"the operators revoked this {entry.target}: {entry.reason}",
        next_step="If this is a mistake, ask the operators to lift the revocation, then submit the job again",
        details={"target": entry.target},
    )

"""Decides with the coordinator's own policies whether a job may be submitted (docs/spec/policy.md).

A denial here saves owners and custodians work. An approval gives no rights, because each custodian decides for itself.
The rules are in :class:`~keyquorum_core.policy.decision_point.PolicyDecisionPoint`. This module loads the policy bundle
and the lists from files ``KIND.json`` in the bulletins folder, and checks for changes at every submission. They must be
signed by the policy signers that the configuration names.

The database keeps the latest accepted document of each kind. A restart, a deleted file or another replica therefore
can't bring an older document back. If a file is refused, the last accepted document stays in force.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, cast

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_coordinator.storage.database import BulletinRow, Database
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.operators.bulletin import (
    MAX_BULLETIN_ENVELOPE,
    Bulletin,
    BulletinKind,
    check_cluster_id,
    check_successor,
    peek_bulletin,
    verify_bulletin,
)
from keyquorum_core.operators.roster import parse_operators, peek_roster
from keyquorum_core.policy.advice import named_classifications
from keyquorum_core.policy.bundle import EXPORT, POLICY_KIND, SANCTIONS, policy_kind
from keyquorum_core.policy.decision_point import PolicyDecisionPoint, SteadyTime
from keyquorum_core.policy.early_denials import Foresight, KnownFacts
from keyquorum_core.policy.engine import CedarDecision, PolicyEngine
from keyquorum_core.policy.facts import DecidingRole, JobFacts, QuorumFacts
from keyquorum_core.policy.lists import LIST_KINDS, ControlledList
from keyquorum_core.quorum import Quorum
from keyquorum_runtime.disk.atomic import publish, write_staged
from keyquorum_runtime.disk.file_stamps import Stamp, settled, stamp_of
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.install import content_of
from keyquorum_runtime.readiness.calendar import CalendarEntry
from keyquorum_runtime.readiness.subjects import ANY, MAX_CLASSIFICATIONS
from keyquorum_runtime.system.logs import logger

SEAT: Final = DecidingRole("coordinator")
KINDS: Final[tuple[BulletinKind[object], ...]] = (policy_kind(SEAT), EXPORT, SANCTIONS)
_HOW_TO_INSTALL: Final = (
    "Sign policies with `keyquorum policy sign`, and run `keyquorum-coordinator install FILE --dir DIR`"
)
_COMPARE_SECONDS: Final = 1.0
_TRANSIENT: Final = frozenset({Reason.NOT_YET_VALID, Reason.STORAGE})
"""Problems that can pass without a change to the file: such a file is read again."""

Signers = tuple[Mapping[str, PublicIdentity], int]
"""The signers by name, and how many of them must sign."""

_log = logger()


def policy_signers(config: CoordinatorConfig) -> Signers:
    """Read the policy signers. Raises ``NOT_FOUND`` or :class:`MalformedError`."""
    return parse_operators(read_bytes(config.path(config.policy_signers), "the file of policy signers"))


@dataclass(slots=True)
class _Slot:
    """One kind of document: the last accepted one, its parsed value, and the file's stamp at the last check."""

    kind: BulletinKind[object]
    path: Path
    bulletin: Bulletin | None = None
    value: object = None
    seen: Stamp | None = None
    problem: str = ""
    stored_version: int = 0
    compared_at: float = 0.0


class _Documents:
    """The policy bundle and the lists in force."""

    def __init__(
        self, folder: Path, signers: Signers, cluster: str, database: Database, now: Callable[[], int], cluster_id: str
    ) -> None:
        self._cluster_id = cluster_id
        self._signers = signers
        self._cluster = cluster
        self._database = database
        self._now = now
        self._slots = {kind.name: _Slot(kind, folder / f"{kind.name}.json") for kind in KINDS}

    def engine(self) -> PolicyEngine | None:
        return cast("PolicyEngine | None", self._find(POLICY_KIND))

    def list_named(self, name: str) -> ControlledList | None:
        return cast("ControlledList | None", self._find(LIST_KINDS[name]))

    def needed(self) -> list[Bulletin]:
        """The last accepted policy and the lists that it reads, even if they have ended."""
        engine = cast("PolicyEngine | None", self._slots[POLICY_KIND].value)
        names = [POLICY_KIND, *(LIST_KINDS[name] for name in (engine.lists if engine else ()))]
        return [found for name in names if (found := self._slots[name].bulletin) is not None]

    def _find(self, name: str) -> object:
        """The parsed document in force, or None if there never was one. Raises ``EXPIRED``, ``NOT_YET_VALID``."""
        slot = self._slots[name]
        self._look(slot)
        if slot.bulletin is None:
            return None
        slot.bulletin.check_time(self._now())
        return slot.value

    def _look(self, slot: _Slot) -> None:
        """Read the file if it changed since the last check. First load the document that the database has."""
        stamp = _stamp_of(slot.path)
        if stamp is not None and stamp == slot.seen:
            self._follow_others(slot)
            return
        slot.seen = stamp
        self._restore(slot)
        if not slot.path.exists():
            return
        try:
            self._judge(slot, read_bytes(slot.path, f"the file of {slot.kind.name}", MAX_BULLETIN_ENVELOPE))
            slot.problem = ""
        except KeyquorumError as error:
            if error.reason in _TRANSIENT:
                slot.seen = None
            if str(error) != slot.problem:
                slot.problem = str(error)
                _log.error("bulletin.refused", file=str(slot.path), **error.as_dict())

    def _follow_others(self, slot: _Slot) -> None:
        """Load a later version that another coordinator has accepted."""
        if time.monotonic() - slot.compared_at < _COMPARE_SECONDS:
            return
        query = select(BulletinRow.version).filter_by(kind=slot.kind.name)
        version = self._database.run_read(lambda session: session.scalar(query)) or 0
        if version != slot.stored_version:
            self._restore(slot)
        slot.stored_version, slot.compared_at = version, time.monotonic()

    def _restore(self, slot: _Slot) -> None:
        row = self._database.run_read(lambda session: session.get(BulletinRow, slot.kind.name))
        if row is None or (slot.bulletin is not None and slot.bulletin.version >= row.version):
            return
        try:
            bulletin = self.verified(slot.kind.name, row.envelope)
            slot.bulletin, slot.value = bulletin, slot.kind.read(bulletin)
        except KeyquorumError as error:  # for example if its signers were replaced: then no document is in force
            _log.error("bulletin.not_restored", document=slot.kind.name, **error.as_dict())

    def verified(self, kind: str, envelope: bytes) -> Bulletin:
        if kind not in self._slots:
            raise MalformedError(Reason.BULLETIN, "this is no policy and no list", actual=kind)
        signers, threshold = self._signers
        return verify_bulletin(envelope, kind, signers, threshold, cluster=self._cluster)

    def _judge(self, slot: _Slot, envelope: bytes) -> None:
        bulletin = self.verified(slot.kind.name, envelope)
        if slot.bulletin is not None and slot.bulletin.digest == bulletin.digest:
            return
        bulletin.check_time(self._now())
        value = slot.kind.read(bulletin)

        def save(session: Session) -> None:
            row = session.get(BulletinRow, slot.kind.name)
            is_new = row is None or row.digest != bulletin.digest
            if is_new:
                check_cluster_id(bulletin, self._cluster_id)
            if row is not None:
                check_successor(bulletin, row.version, row.digest)
            session.merge(
                BulletinRow(
                    kind=bulletin.kind,
                    version=bulletin.version,
                    digest=bulletin.digest,
                    envelope=envelope,
                    accepted_at=self._now(),
                )
            )
            if is_new:
                durable_objects.changed(session, durable_objects.POLICY, bulletin.kind)

        self._database.run_write(save)
        slot.bulletin, slot.value = bulletin, value
        _log.info("bulletin.accepted", kind=bulletin.kind, version=bulletin.version, digest=bulletin.digest)


class _PresentTime(SteadyTime):
    """A time that may go back. An approval here gives no rights, and custodians keep their own highest time."""

    def now(self) -> int:
        return int(self.clock())


class CoordinatorPolicy:
    """The coordinator's policy decisions. Methods block on disk and database, and may be called from any thread."""

    def __init__(
        self,
        config: CoordinatorConfig,
        quorum: Quorum,
        database: Database,
        *,
        clock: Callable[[], float],
        cluster_id: str = "",
    ) -> None:
        self._time = _PresentTime(clock)
        documents = _Documents(
            config.path(config.bulletins), policy_signers(config), config.cluster, database, self._time.now, cluster_id
        )
        self._decision_point = PolicyDecisionPoint(
            SEAT, QuorumFacts.of(quorum), documents, self._time, how_to_install=_HOW_TO_INSTALL
        )
        self._documents = documents
        self._lock = threading.Lock()
        self._foresight: tuple[PolicyEngine, Foresight] | None = None

    def verified(self, kind: str, envelope: bytes) -> Bulletin:
        """A policy or list that the policy signers have signed for this cluster. Raises as :func:`verify_bulletin`."""
        return self._documents.verified(kind, envelope)

    def outlook(self) -> tuple[str, dict[str, str], list[CalendarEntry]]:
        """Why it admits nothing, or an empty text; the same for each classification; and the ends of the documents
        that its decisions need."""
        refusals: dict[str, str] = {}
        refusal, then = "", "no job or service is admitted, and no owner gets a key"
        remedy = "Operators renew it with `keyquorum cluster apply`, or with `keyquorum bulletin renew`."
        with self._lock:
            try:
                refusals = self._refusals()
                if all(refusals.values()):
                    refusal = next(iter(refusals.values()), f"{Reason.POLICY}: its policy permits no classification")
            except KeyquorumError as error:
                refusal = f"{error.reason}: {error.message}"
            ends = [
                CalendarEntry(each.expires_at, "document", f"the coordinator's {each.name}", then, remedy)
                for each in self._documents.needed()
            ]
            return refusal, refusals, ends

    def _refusals(self) -> dict[str, str]:
        """For each classification that the policy may permit: why no job with it is admitted, or an empty text."""
        engine, situation = self._decision_point.in_force()
        if self._foresight is None or self._foresight[0] is not engine:
            self._foresight = engine, Foresight(engine.policies)
        found = dict.fromkeys(named_classifications(engine.policies, ANY)[:MAX_CLASSIFICATIONS], "")
        for name in found:
            known = KnownFacts(frozenset[str]() if name == ANY else frozenset({"classification"}), time=True)
            try:
                self._foresight[1].require(situation, situation.submit(JobFacts("", "", name)), known)
            except KeyquorumError as error:
                found[name] = f"{error.reason}: {error.message}"
        return found

    def classifications(self) -> list[str]:
        """The classifications that the policy names. Raises as :meth:`PolicyDecisionPoint.in_force`."""
        with self._lock:
            engine, _ = self._decision_point.in_force()
        return [name for name in named_classifications(engine.policies, ANY)[:MAX_CLASSIFICATIONS] if name != ANY]

    def check_submission(self, job: JobFacts) -> CedarDecision:
        """Decide whether a job may be submitted. Raises as :meth:`PolicyDecisionPoint.decide`, and ``STORAGE``."""
        with self._lock:
            return self._decision_point.check_submission(job)


def _stamp_of(path: Path) -> Stamp | None:
    """A value that changes when the file changes. None if the file is missing, or if it is so new that another change
    might not show in its times."""
    try:
        return settled(stamp_of(path))
    except OSError:
        return None


def _digest_of(envelope: bytes) -> str:
    try:
        return peek_bulletin(envelope).digest
    except KeyquorumError:
        return ""


def install_document(config: CoordinatorConfig, envelope: bytes) -> Bulletin:
    """Verify a bundle or list as the coordinator does, and write it to the file that the coordinator reads.

    Raises the coordinator's refusals, except for an older version, since that check needs the database; and
    ``STORAGE``.
    """
    kinds = {kind.name: kind for kind in KINDS}
    claimed = peek_bulletin(envelope)
    if claimed.kind not in kinds:
        raise RefusedError(
            Reason.BULLETIN,
            "this document is neither a policy bundle nor a list",
            expected=", ".join(sorted(kinds)),
            actual=claimed.kind,
        )
    signers, threshold = policy_signers(config)
    bulletin = verify_bulletin(envelope, claimed.kind, signers, threshold, cluster=config.cluster)
    target = config.path(config.bulletins) / f"{claimed.kind}.json"
    roster, there = content_of(config.path(config.roster)), content_of(target)
    # New operators may sign again what was accepted before the cluster had an id.
    if roster and not (there and _digest_of(there) == bulletin.digest):
        check_cluster_id(bulletin, peek_roster(roster).cluster_id)
    bulletin.check_time(int(time.time()))
    kinds[claimed.kind].read(bulletin)
    partial = target.with_name(f".{target.name}.partial")
    try:
        target.parent.mkdir(mode=0o700, exist_ok=True)
        partial.unlink(missing_ok=True)
        write_staged(partial, envelope, mode=0o666)
        publish(partial, target)
    except OSError as error:
        partial.unlink(missing_ok=True)
        raise UnavailableError(Reason.STORAGE, f"could not write {target}", actual=error.strerror) from None
    return bulletin

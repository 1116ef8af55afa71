"""Lets a restored custodian return: it learns from the other custodians what changed since its backup. Also gives this
testimony to others.

A coordinator carries the questions and answers. If it changes, delays, repeats or withholds them, the restored
custodian only stays inactive for longer. The rules are in
:func:`keyquorum_core.backup.recovery_statement_checks.judge`.

The custodian does not take new data from testimonies. It accepts checkpoints only with a proof that they extend the one
in the backup, and documents only with the operators' signatures.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hmac
import secrets
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final

from keyquorum_core.backup.recovery_statement_checks import (
    OPTIONAL_KINDS,
    Proof,
    UnprovenError,
    expiries_of_epochs,
    judge,
    open_testimony,
)
from keyquorum_core.backup.recovery_statements import (
    NONCE_BYTES,
    NONCE_LIFETIME,
    CustodianKnowledge,
    KnownEpoch,
    RecoveryStatement,
    sign_testimony,
)
from keyquorum_core.cache import Cache
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_core.policy.bundle import POLICY_KIND
from keyquorum_core.times import duration, moment
from keyquorum_custodian.backup.joint_restore import JointReturn, roster_of_loss
from keyquorum_custodian.backup.unconfirmed_return import RETURN, approved_without, ask_without, withdraw_question
from keyquorum_custodian.decide.documents import DocumentSource
from keyquorum_custodian.decide.records import DESTROYED
from keyquorum_custodian.keys.epochs import EpochsInUse
from keyquorum_custodian.keystore.database import blob
from keyquorum_custodian.keystore.restore_state import RestoreRecord, RestoreState, write_restore_record
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.ledger.from_backup import lost_before, note_loss
from keyquorum_custodian.ledger.witness import Witness
from keyquorum_custodian.trust.approvals import AdminApprovals
from keyquorum_custodian.trust.bulletins import Bulletins
from keyquorum_runtime.system.logs import logger

_QUESTIONS: Final = 8  # open at a time, because there can be several coordinators
_PROOF_SECONDS: Final = 60  # for a coordinator to bring the roster, ledger or document that a testimony names
_ACTIVE_AGAIN: Final = "RESTORED CUSTODIAN IS ACTIVE AGAIN: the other custodians testified, or the operator approved"
_WARNING_SECONDS: Final = 30 * 86400
_MAX_DOCUMENTS: Final = 64
_MAX_HANDED: Final = 40 << 20  # bytes of documents in one answer


class Restoration:
    """One custodian's part in the return of restored custodians: its own return, and its testimony to others.

    Used from the keystore's thread. ``kinds`` are the kinds of documents that the cluster's operators sign for all
    custodians. ``own_kinds`` need signers of this custodian's own instead. ``clock`` returns unix seconds.
    """

    def __init__(
        self,
        me: str,
        identity: Identity,
        roster: Roster,
        *,
        keystore: Keystore,
        restore_state: RestoreState,
        approvals: AdminApprovals,
        bulletins: Bulletins,
        kinds: Sequence[str],
        own_kinds: Sequence[str],
        epochs: EpochsInUse,
        witness: Witness,
        changes: LedgerChanges,
        clock: Callable[[], float],
        rng: Callable[[int], bytes] = secrets.token_bytes,
    ) -> None:
        self._me = me
        self._changes = changes
        self._identity = identity
        self._roster = roster
        self._keystore = keystore
        self._restore_state = restore_state
        self._approvals = approvals
        self._bulletins = bulletins
        self._kinds = tuple(kinds)
        self._own_kinds = tuple(own_kinds)
        self._epochs = epochs
        self._witness = witness
        self._clock = clock
        self._rng = rng
        self._questions: Cache[bytes, int] = Cache(_QUESTIONS)
        self._digests: dict[str, str] = {}
        self._refused = ""
        self._objected_at: dict[str, int] = {}
        self._first_heard_at = 0
        self._joint = self._joint_return()
        restore_state.is_joint = self._joint is not None

    def _joint_return(self) -> JointReturn | None:
        """None unless other custodians have lost their keys together with this one."""
        mark = self._restore_state.mark
        before = roster_of_loss(self._keystore, self._roster, self._me) if mark else None
        if mark is None or before is None:
            return None
        joint = JointReturn(
            self._me, before, self._roster, self._keystore, self._approvals, self._witness, self._changes
        )
        if not joint.peers:
            return None
        self._approvals.postponed.add(mark.request_id)
        return joint

    # -- as the restored custodian ---------------------------------------------------------------------------------

    def challenge(self) -> tuple[bytes, dict[str, int]]:
        """A new nonce for the other custodians to answer, and the versions of the documents that this custodian has.

        Raises ``STATE`` if this custodian does not need any testimony, and ``APPROVAL`` until the operator has approved
        the restore. If others were lost too, the admin is asked only after the testimonies.
        """
        self._approved_entry()
        nonce = self._rng(NONCE_BYTES)
        self._questions[nonce] = int(self._clock())
        return nonce, {kind: version for kind, (version, _) in self._documents().items()}

    def vouch(
        self, nonce: bytes, testimonies: Sequence[bytes], documents: Sequence[bytes] = (), cosigned: bytes = b""
    ) -> Proof:
        """Become active again, if the testimonies that answer ``nonce`` are enough under the quorum rule.

        First accepts the new ``documents`` that the operators signed. If too few custodians testified, asks the
        operator whether this custodian may return without the others. After such a return, the missing testimonies are
        checked later with the same call. ``cosigned`` is the coordinator's newest checkpoint that a quorum cosigned.

        Raises the errors of :meth:`challenge` and :func:`judge`, ``STALE`` if the nonce is unknown or too old, and
        ``STORAGE``.
        """
        mark = self._approved_entry()
        now = int(self._clock())
        asked_at = next((at for known, at in self._questions.items() if hmac.compare_digest(known, nonce)), None)
        if asked_at is None or not 0 <= now - asked_at <= NONCE_LIFETIME:
            raise RefusedError(
                Reason.STALE,
                "the recovery statements do not answer an open question of this custodian",
                expected=f"a nonce that this custodian made in the last {duration(NONCE_LIFETIME)}",
                actual="an unknown nonce" if asked_at is None else f"a nonce that is {duration(now - asked_at)} old",
                next_step="Get a new nonce from this custodian, and ask the others again.",
            )
        self._take_documents(mark, documents)
        try:
            if self._joint is not None and not mark.proved_at:
                proof = self._judge_jointly(self._joint, mark, nonce, now, testimonies, cosigned)
            else:
                proof = self._judge(mark, nonce, now, testimonies)
        except KeyquorumError as error:
            # A parser's error can quote unsigned bytes. The coordinator could advise this custodian's admin with them.
            self._refused = (
                "a recovery statement cannot be read" if isinstance(error, MalformedError) else error.message
            )
            if "peer" in error.details:
                self._objected_at.setdefault(error.details["peer"], now)
            raise
        proof = self._believed(proof, now)
        proved = dataclasses.replace(mark, proved_at=max(1, now), without=proof.missing)
        self._take(proved, proof, _ACTIVE_AGAIN)
        self._questions.clear()
        return proof

    @property
    def waits_for(self) -> str:
        """Why this restored custodian is not active yet, in words; empty if it is active."""
        if not self._restore_state.restored:
            return ""
        try:
            self._approved_entry()
        except KeyquorumError as error:
            return error.message
        return self._refused or "waiting for a coordinator to bring the recovery statement of the other custodians"

    def warnings(self) -> list[str]:
        """The approval that a return waits for, and what people must repeat after one with missing history."""
        mark = self._restore_state.mark
        if mark is not None and self._restore_state.restored:
            return [
                f"its return waits for its admin, so run: keyquorum-custodian approve {each.request_id} --dir DIR"
                for each in self._approvals.pending()
                if each.kind == RETURN or each.request_id == mark.request_id
            ]
        before = self._changes.lost_before
        if not before or self._clock() > before + _WARNING_SECONDS:
            return []
        return [
            f"it was restored with missing history on {moment(before)}. Operators must sign their revocations again,"
            " and owners their grants, services and delegations; see docs/guides/custodian/restore.md"
        ]

    def _approved_entry(self) -> RestoreRecord:
        mark = self._restore_state.mark
        if mark is None or not (self._restore_state.restored or self._restore_state.unheard):
            raise StateError(
                Reason.STATE,
                "this custodian does not need the recovery statement of others",
                expected="a custodian that was restored from a backup",
                actual="an active custodian",
            )
        request = self._keystore.approval(mark.request_id)
        is_postponed = self._joint is not None and request is not None and not request.decision
        if not mark.proved_at and not is_postponed:
            self._approvals.require(mark.request_id, mark.statement)
        return mark

    def _evaluate(self, nonce: bytes, now: int, testimonies: Sequence[bytes], without: Collection[str] | None) -> Proof:
        return judge(
            testimonies,
            subject=self._me,
            nonce=nonce,
            now=now,
            roster=self._roster,
            known=self.known(),
            without=without,
            doubted=[name for name, at in self._objected_at.items() if now - at >= _PROOF_SECONDS],
            restored_too=self._joint.peers if self._joint is not None else (),
        )

    def _judge_jointly(
        self,
        joint: JointReturn,
        mark: RestoreRecord,
        nonce: bytes,
        now: int,
        testimonies: Sequence[bytes],
        cosigned: bytes,
    ) -> Proof:
        """The admin is asked when nothing more is on its way, so that one approval is enough."""
        self._first_heard_at = self._first_heard_at or now
        proof = self._evaluate(nonce, now, testimonies, self._roster.quorum_of().ids)
        missing: Mapping[str, str] = {}
        if proof.missing:
            try:
                self._evaluate(nonce, now, testimonies, None)
            except UnprovenError as error:
                missing = error.missing
        if missing and now - self._first_heard_at < _PROOF_SECONDS:
            raise StateError(Reason.RESTORED, f"waiting for the recovery statement of {', '.join(missing)}")
        said = [open_testimony(envelope, self._me, nonce, self._roster) for envelope in testimonies]
        if joint.require_approval(mark, said, missing, proof.lacking, cosigned, now):
            with self._keystore.transaction():
                note_loss(self._keystore, mark.restored_at)
            self._changes.lost_before = lost_before(self._keystore)
        return proof

    def _judge(self, mark: RestoreRecord, nonce: bytes, now: int, testimonies: Sequence[bytes]) -> Proof:
        # A liar that has testified could now be silent, so that a late testimony never counts.
        without = self._roster.quorum_of().ids if mark.proved_at else approved_without(self._keystore, mark)
        try:
            proof = self._evaluate(nonce, now, testimonies, without)
        except UnprovenError as error:
            if not mark.proved_at:
                self._restore_state.change(ask_without(self._keystore, self._approvals, mark, error))
            raise
        if mark.proved_at:
            proof = dataclasses.replace(proof, missing=tuple(each for each in proof.missing if each in mark.without))
        if mark.proved_at and len(proof.missing) >= len(mark.without):
            self._hear_late(mark, nonce, now, testimonies)
            raise StateError(
                Reason.RESTORED,
                f"the recovery statement of {', '.join(mark.without)} is still missing",
                expected="at least one recovery statement that was missing when this custodian returned",
                actual="none of them",
            )
        return proof

    def _hear_late(self, mark: RestoreRecord, nonce: bytes, now: int, testimonies: Sequence[bytes]) -> None:
        """End the epochs that missing custodians report as ended. If they were restored too, they may never count."""
        said = (open_testimony(each, self._me, nonce, self._roster) for each in testimonies)
        # A liar that was heard before could otherwise take epochs away at any time.
        late = [each for each in said if each.custodian in mark.without]
        proof = self._believed(expiries_of_epochs(late, self.known()), now)
        if proof.withhold or proof.retire:
            self._take(mark, proof, "a late recovery statement reports the end of epochs")

    def _take_documents(self, mark: RestoreRecord, documents: Iterable[bytes]) -> None:
        # A testimony can stay missing for good, and the coordinator could then skip every review of the admin.
        if not mark.proved_at:  # check
            self._accept(documents, DocumentSource.LEDGER)

    def _accept(self, documents: Iterable[bytes], source: DocumentSource) -> None:
        # The admin's approval of the restore stands for the review of these documents.
        for envelope in list(documents)[:_MAX_DOCUMENTS]:
            with contextlib.suppress(KeyquorumError):  # continue without a document that is refused
                claimed = peek_bulletin(envelope)
                # The coordinator could bring a change that has failed, or that it has kept out of the ledger.
                if claimed.cluster_id and self._changes.index_of(claimed.digest) is None:  # check
                    continue
                if claimed.kind in self._kinds:
                    self._bulletins.accept(envelope, source, early=True)

    def _believed(self, proof: Proof, now: int) -> Proof:
        """The proof without the claims about epochs that this custodian can check by itself."""
        rosters = self._rosters_of_log()

        def is_in_log(where: tuple[str, int]) -> bool:
            row = self._keystore.epoch(*where)
            return row is not None and peek_certificate(row.certificate).plan.roster_digest in rosters

        # One liar could take any epoch from this custodian, which would repeat the lie to the next restored one.
        withhold = {where: names for where, names in proof.withhold.items() if not is_in_log(where)}
        retire = {where: at for where, at in proof.retire.items() if not is_in_log(where)}
        # With a time in the future, the epoch would stay open for new jobs after its real rotation.
        retire = {where: min(at, now) for where, at in retire.items()}
        return dataclasses.replace(proof, withhold=withhold, retire=retire)

    def _rosters_of_log(self) -> set[str]:
        """The digests of the last rosters under which the present log has decided on all rotations and erasures."""
        found = set()
        for (payload,) in self._keystore.select("SELECT payload FROM rosters ORDER BY version DESC"):
            roster = Roster.parse(blob(payload))
            # A continuation could leave out an erasure.
            if not roster.cluster_id or roster.log_key != self._roster.log_key:
                break
            found.add(roster.digest)
        return found

    def _take(self, mark: RestoreRecord, proof: Proof, event: str) -> None:
        proved = dataclasses.replace(mark, withheld={**(mark.withheld or {}), **proof.withhold})
        for key_id, epoch in proof.withhold:
            self._epochs.remove(key_id, epoch)
        with self._keystore.transaction():
            for key_id, epoch in proof.signed.items():
                self._keystore.take_epoch(key_id, epoch, "")
            for (key_id, epoch), retired_at in proof.retire.items():
                self._keystore.change(
                    "UPDATE epochs SET state = 'retired', retired_at = ? WHERE key_id = ? AND epoch = ?"
                    " AND state = 'active'",
                    retired_at,
                    key_id,
                    epoch,
                )
            withdraw_question(self._keystore)
            self._approvals.forget(mark.request_id)
            write_restore_record(self._keystore, proved)
        for (key_id, epoch), retired_at in proof.retire.items():
            self._epochs.retire(key_id, epoch, retired_at)
        self._restore_state.change(proved)
        logger().warning(
            event,
            testified=list(proof.testified),
            missing=list(mark.without),
            retired=[f"{key_id} epoch {epoch}" for key_id, epoch in proof.retire],
            withheld=[f"{key_id} epoch {epoch}" for key_id, epoch in proof.withhold],
            lacking=[f"{key_id} epoch {epoch}" for key_id, epoch in proof.lacking],
        )

    # -- as a peer -------------------------------------------------------------------------------------------------

    def testify(self, subject: str, nonce: bytes, documents: Mapping[str, int]) -> tuple[bytes, list[bytes]]:
        """This custodian's signed testimony for ``subject`` (DSSE envelope), and operators' documents that are newer
        than ``documents``.

        Raises ``UNKNOWN_CUSTODIAN`` if the roster does not name ``subject``, and :class:`MalformedError`.
        """
        self._roster.custodian(subject)
        if subject == self._me or len(nonce) != NONCE_BYTES:
            raise MalformedError(
                Reason.MALFORMED,
                "a request for a recovery statement must come from another custodian, with a valid nonce",
                expected=f"a nonce of {NONCE_BYTES} bytes",
                actual=f"{len(nonce)} bytes from {subject}",
            )
        now = int(self._clock())
        known = self.known(subject)
        unproven = self._restore_state.restored or bool(self._restore_state.unheard)
        said = RecoveryStatement(self._me, subject, nonce.hex(), now, unproven, known)
        handed: list[bytes] = []
        for kind in self._kinds:
            row = self._keystore.bulletin(kind)
            if (
                row is not None
                and row[0] > documents.get(kind, 0)
                and sum(map(len, handed)) + len(row[2]) <= _MAX_HANDED
            ):
                handed.append(row[2])
        return sign_testimony(said, self._identity), handed

    # -- this custodian's knowledge --------------------------------------------------------------------------------

    def known(self, subject: str = "") -> CustodianKnowledge:
        """This custodian's view of rosters, epochs, documents and the ledger, for ``subject`` or for itself."""
        epochs = {
            (row.key_id, row.epoch): KnownEpoch(
                DESTROYED if (row.key_id, row.epoch) in self._restore_state.withheld else row.state,
                self._digest(row.ceremony_id, row.certificate),
                row.retired_at or 0,
            )
            for row in self._keystore.epochs()
        }
        size = self._witness.size
        return CustodianKnowledge(
            self._roster.version,
            self._roster.digest,
            epochs,
            self._documents() | self._outside_ledger(subject or self._me),
            self._witness.log,
            size,
            self._witness.root.hex() if size else "",
            self._keystore.signed_epochs(),
        )

    def _documents(self) -> dict[str, tuple[int, str]]:
        self._bulletins.refresh_now()
        found = {kind: self._keystore.bulletin(kind) for kind in self._kinds}
        return {kind: (row[0], row[1]) for kind, row in found.items() if row is not None}

    def _outside_ledger(self, subject: str) -> dict[str, tuple[int, str]]:
        """The operators' other documents that are from before the upgrade, and that ``subject`` can use.

        Neither the ledger nor the board brings them, so an older version in a backup would stay in force."""
        found = {}
        for kind in OPTIONAL_KINDS:
            row = self._keystore.bulletin(kind)
            if row is None or kind in self._own_kinds:
                continue
            document = peek_bulletin(row[2])
            # Its own expired version permits nothing, and no admin can install a successor that has expired too.
            if subject == self._me and document.expires_at <= self._clock():
                continue
            named = document.body.get("custodians")
            is_for_subject = kind != POLICY_KIND or (isinstance(named, list) and subject in named)
            if is_for_subject and not document.cluster_id:
                found[kind] = row[0], row[1]
        return found

    def _digest(self, ceremony_id: str, certificate: bytes) -> str:
        if ceremony_id not in self._digests:
            self._digests[ceremony_id] = peek_certificate(certificate).digest
        return self._digests[ceremony_id]

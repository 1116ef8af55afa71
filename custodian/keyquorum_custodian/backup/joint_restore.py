"""The one question to the admin of a custodian that is restored while others have lost their keys too.

Testimonies cannot prove such a return, because their authors may have forgotten as much. So people vouch for it: the
admin sees how far the ledger reaches and what may be missing (docs/spec/backup.md, "Several custodians").
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from keyquorum_core.backup.recovery_statements import RecoveryStatement
from keyquorum_core.commit_quorums import is_commit_quorum
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_core.ledger.log_keys import log_name
from keyquorum_core.operators.roster import Roster
from keyquorum_core.times import moment
from keyquorum_custodian.backup.unconfirmed_return import RETURN, withdraw_question
from keyquorum_custodian.decide.ceremonies.approval import APPROVED, REJECTED
from keyquorum_custodian.decide.replacements import have_stopped, seeds_for
from keyquorum_custodian.keystore.restore_state import RestoreRecord
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.ledger.witness import Witness
from keyquorum_custodian.trust.approvals import AdminApprovals

_NAMED_EPOCHS: Final = 20
_COSIGNING_SECONDS: Final = 60
"""A running coordinator has a change cosigned within this time."""
_IF_WHOLE: Final = (
    "! If the cluster has worked after that time, reject this. You are then asked about a return with missing history."
)
_IF_LOST: Final = (
    "! HISTORY IS MISSING: no one can show what happened after that time.",
    "!   Later revocations, removals, transfers and erasures are forgotten, and later epochs are lost.",
    "!   Owners can decrypt their own data. Earlier grants, services and delegations are refused until signed again.",
    "!   Operators must sign their revocations again.",
)


def roster_of_loss(keystore: Keystore, roster: Roster, me: str) -> Roster | None:
    """The last roster without this custodian's present keys."""
    own = roster.custodian(me).identity
    while (payload := keystore.roster_payload(roster.previous)) is not None:
        roster = Roster.parse(payload)
        if all(custodian.identity != own for custodian in roster.custodians):
            return roster
    return None


@dataclass(frozen=True, slots=True)
class _Reach:
    """What is known of the accepted ledger. It has everything until ``date``."""

    date: int
    source: str
    is_whole: bool


class JointReturn:
    """``before`` is :func:`roster_of_loss`, and ``roster`` the installed one. Used from the keystore's thread."""

    def __init__(
        self,
        me: str,
        before: Roster,
        roster: Roster,
        keystore: Keystore,
        approvals: AdminApprovals,
        witness: Witness,
        changes: LedgerChanges,
    ) -> None:
        self._me = me
        self._before = before
        self._roster = roster
        self._keystore = keystore
        self._approvals = approvals
        self._witness = witness
        self._changes = changes
        present = {custodian.identity for custodian in roster.custodians}
        self.peers = frozenset(each.id for each in before.custodians if each.identity not in present) - {me}
        """The other custodians whose keys have left the roster since then."""

    def require_approval(
        self,
        mark: RestoreRecord,
        testimonies: Sequence[RecoveryStatement],
        missing: Mapping[str, str],
        lacking: Collection[tuple[str, int]],
        cosigned: bytes,
        now: int,
    ) -> bool:
        """Returns whether the admin has approved a return with missing history, and not one with the whole.

        ``missing`` has the reason for each testimony that does not count, and ``lacking`` the epochs that only others
        hold. ``cosigned`` is from the coordinator, NOT VERIFIED. Raises ``RESTORED`` until the admin has approved."""
        reach = self._reach(testimonies, missing, cosigned, mark.backed_up_at, now)
        whole = self._subject(mark, missing, is_whole=True)
        lost = self._subject(mark, missing, is_whole=False)
        if self._decision(lost) == APPROVED:
            return True
        if self._decision(whole) == APPROVED:
            return False
        if self._decision(lost) == REJECTED:
            raise StateError(Reason.RESTORED, "this custodian's admin has rejected its return")
        # Once others have returned, the coordinator has only newer cosignatures, which prove nothing of the old ones.
        is_whole = self._decision(whole) == "" or (reach.is_whole and self._decision(whole) is None)
        subject = whole if is_whole else lost
        if self._decision(subject) is None:
            lines = [*self._restore_lines(mark), *self._lines(reach, missing, lacking)]
            lines += [_IF_WHOLE] if is_whole else _IF_LOST
            with self._keystore.transaction():
                withdraw_question(self._keystore)
                self._approvals.ask(subject[:32], RETURN, subject, "this custodian", lines)
        raise StateError(
            Reason.RESTORED,
            f"its admin must approve its return together with {', '.join(sorted(self.peers))}",
            next_step=f"To approve: keyquorum-custodian approve {subject[:32]}",
        )

    def _subject(self, mark: RestoreRecord, missing: Collection[str], *, is_whole: bool) -> str:
        parts = mark.statement, self._roster.digest, "whole" if is_whole else "lost", *sorted(missing)
        return H("keyquorum/v1/return-together", *(part.encode() for part in parts)).hex()

    def _decision(self, subject: str) -> str | None:
        """Empty while the request is open, and None if there is none."""
        row = self._keystore.approval_of(subject[:32], subject)
        return None if row is None else row.decision

    def _reach(
        self,
        testimonies: Sequence[RecoveryStatement],
        missing: Collection[str],
        cosigned: bytes,
        backed_up_at: int,
        now: int,
    ) -> _Reach:
        size = self._witness.size
        has_longest = all(each.known.ledger_size <= size for each in testimonies if each.known.log == self._witness.log)
        voters = self._before.quorum_of()
        survivors = {each.custodian for each in testimonies if not each.restored}.intersection(voters.ids)
        survivors -= {*self.peers, *missing}
        # Every decision had a cosignature of one of these.
        if survivors and not is_commit_quorum(voters, set(voters.ids) - survivors):
            return _Reach(now, f"by the recovery statement of {', '.join(sorted(survivors))}", has_longest)
        if date := self._cosigned_at(cosigned, backed_up_at, now, may_be_smaller=bool(survivors)):
            return _Reach(date, "by the cosignatures of the lost custodians", has_longest)
        return _Reach(backed_up_at, "by this custodian's backup", is_whole=False)

    def _cosigned_at(self, note: bytes, backed_up_at: int, now: int, *, may_be_smaller: bool) -> int:
        """When a quorum of the old keys cosigned the accepted tree, or 0.

        The last leaves of a busy cluster are not cosigned yet. But a coordinator whose cosignatures end long before
        the last change or the backup has lost leaves, unless a survivor has gone on without a quorum."""
        trust = self._before.log_trust()
        if trust is None or log_name(trust.log) != self._witness.log:
            return 0
        with contextlib.suppress(KeyquorumError):
            signed = trust.open(note)
            tree = signed.checkpoint
            date = trust.judge(signed, trust.look(signed, now=now), now=now).quorum_time
            is_accepted = (tree.size, tree.root) == (self._witness.size, self._witness.root)
            is_recent = may_be_smaller or self._ends_by(date + _COSIGNING_SECONDS, backed_up_at)
            if is_accepted or (tree.size < self._witness.size and is_recent):
                return date
        return 0

    def _ends_by(self, date: int, backed_up_at: int) -> bool:
        has_read_all = self._witness.follower.read >= self._witness.size
        return has_read_all and max(self._changes.time, backed_up_at) <= date

    def _restore_lines(self, mark: RestoreRecord) -> Sequence[str]:
        row = self._keystore.approval_of(mark.request_id, mark.statement)
        return () if row is None else row.difference

    def _lines(self, reach: _Reach, missing: Mapping[str, str], lacking: Collection[tuple[str, int]]) -> list[str]:
        epochs = [f"{key_id} epoch {epoch}" for key_id, epoch in sorted(lacking)]
        more = f" and {len(epochs) - _NAMED_EPOCHS} more" if len(epochs) > _NAMED_EPOCHS else ""
        # A coordinator that replaces a lost one begins its ledger only after the return.
        size = self._witness.size
        ledger = f"{size} entries" if size else "the previous ledger, which a new one will continue"
        return [
            f"return: the keys of {', '.join(sorted(self.peers))} are gone too, so you vouch for the return",
            have_stopped(self._roster),
            *seeds_for(self._roster, self.peers),
            *([f"- only others say that they hold {', '.join(epochs[:_NAMED_EPOCHS])}{more}"] if epochs else []),
            *(f"! {name} {why}: ask its admin, because it may know more" for name, why in missing.items()),
            f"history: {ledger}, complete until {moment(reach.date)}, {reach.source}",
        ]

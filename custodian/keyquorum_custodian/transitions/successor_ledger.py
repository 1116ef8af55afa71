"""Compares a successor ledger with the log that this custodian has followed, and accepts or refuses it.

The rules are in :mod:`keyquorum_custodian.decide.transitions.successor_ledgers`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Final, NoReturn

from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import peek_roster
from keyquorum_custodian.decide.transitions import successor_ledgers as rules
from keyquorum_custodian.keystore.database import blob, number
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.ledger.store import LedgerStore
from keyquorum_custodian.ledger.vouchers import DECIDED
from keyquorum_custodian.ledger.witness import FORK, ROLLBACK
from keyquorum_custodian.transitions.admin_requests import AdminRequests
from keyquorum_custodian.transitions.retained_changes import RetainedChanges
from keyquorum_custodian.trust.approvals import AdminApprovals

NOT_READ: Final = "the roster names a new ledger, which this custodian has not read yet"
REFUSED: Final = "THE NEW LEDGER IS REFUSED"

_EARLIER: Final = """
SELECT log, coalesce(accepted, 0) FROM ledgers LEFT JOIN accepted_logs USING (log)
WHERE log <> ? AND coalesce(accepted, 1) > 0 ORDER BY 2 DESC, accepted_at DESC LIMIT 1
"""
_COSIGNED: Final = """
SELECT note FROM ledgers LEFT JOIN accepted_logs USING (log) WHERE log <> ? AND coalesce(accepted, 1) > 0
"""
_COMMITTED: Final = """
SELECT log, decided FROM ledger_reading JOIN accepted_logs USING (log)
WHERE log <> ? AND accepted > 0 ORDER BY accepted DESC
"""
_ACCEPT: Final = "UPDATE accepted_logs SET accepted = 1 + (SELECT max(accepted) FROM accepted_logs) WHERE log = ?"
_FORGET: Final = "DELETE FROM change_topics WHERE log = ? AND leaf_index < ? AND tag <> ?"
_DIFFERS: Final = "the new ledger does not continue what this custodian knows of the old one"
_CONTINUE_AGAIN: Final = (
    "No approval helps. If this lasts, keep this custodian in the roster, and have the coordinator's admin run:"
    " keyquorum-coordinator ledger continue --anyway --from-custodians"
)
_ADVICE: Final = (
    "Ask the cluster's operators why. If you approve, this custodian keeps the old checkpoint as evidence, and the"
    " restrictions that it has read."
)


class SuccessorLedger:
    """The log that the roster names, compared with the last one that this custodian accepted.

    Use it only from one thread.
    """

    def __init__(
        self, keystore: Keystore, changes: LedgerChanges, approvals: AdminApprovals, clock: Callable[[], float]
    ) -> None:
        self._keystore = keystore
        self._store = LedgerStore(keystore)
        self._changes = changes
        self._clock = clock
        self._requests = AdminRequests(keystore, approvals, "continuation")
        self._problems: list[str] = []
        query = "SELECT accepted FROM accepted_logs WHERE log = ?"
        if not keystore.select(query, changes.log):
            with keystore.transaction():
                keystore.change("INSERT INTO accepted_logs VALUES (?, NULL, 0)", changes.log)
        ((own_rank,),) = keystore.select(query, changes.log)
        log, earlier_rank = next(iter(keystore.select(_EARLIER, changes.log)), ("", 0))
        self.earlier = LedgerChanges(keystore, str(log), changes.installed) if log else None
        """The state of the log before this one."""
        for (committed,) in keystore.select("SELECT decided FROM ledger_reading WHERE log = ?", log):
            if self.earlier is not None:
                self.earlier.committed_size = number(committed)
        self._retained = RetainedChanges(keystore, changes, self.earlier)
        self.accepted = number(own_rank) > number(earlier_rank)
        self._was_left = 0 < number(own_rank) < number(earlier_rank)
        if not self.accepted and self.earlier is None:
            with keystore.transaction():
                keystore.change(_ACCEPT, changes.log)
            self.accepted = True

    def earlier_roster(self) -> InForce | None:
        """Return the last roster that was committed before this log. A log in between may have committed none."""
        for log, committed in self._keystore.select(_COMMITTED, self._changes.log):
            earlier = LedgerChanges(self._keystore, str(log), self._changes.installed)
            if (roster := earlier.at(ROSTER.tag, number(committed))) is not None:
                return roster
        return None

    def begins_with(self, leaf: bytes) -> None:
        """Store the log's first ledger entry, inside the caller's transaction."""
        self._keystore.change("UPDATE accepted_logs SET first_leaf = ? WHERE log = ?", leaf, self._changes.log)

    def require(self) -> None:
        """Call this when every ledger entry is read.

        Raises ``LEDGER_ROLLBACK`` or ``LEDGER_UNWITNESSED`` while the log lacks committed changes or the admin must
        approve a difference, and ``STORAGE``.
        """
        if self.accepted or self.earlier is None:
            return
        ((first,),) = self._keystore.select("SELECT first_leaf FROM accepted_logs WHERE log = ?", self._changes.log)
        if first is None:
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED, "this custodian has not read the new ledger's first entry yet"
            )
        if reason := rules.why_no_approval_helps(
            has_old_origin=self._has_old_origin(),
            was_left=self._was_left,
            has_committed_changes=self._changes.has_earlier_commits(),
        ):
            self._refuse(reason)
        earlier = self.earlier
        checkpoint = self._store.newest(earlier.log)
        accepted = None if checkpoint is None else (checkpoint.size, checkpoint.root)
        missing = {digest: name_of(earlier.content(digest)).topic for _, digest in self._retained.lost()}
        start = rules.how_the_start_differs(blob(first), earlier.log, accepted)
        self._problems = start + rules.how_the_changes_differ(
            missing, has_same_order=self._changes.knows(earlier.history)
        )
        # Without a roster, the old log has committed nothing yet, or this custodian was restored.
        if checkpoint is not None and earlier.roster is not None:
            ((read,),) = self._keystore.select("SELECT leaves FROM ledger_reading WHERE log = ?", earlier.log)
            self._problems += rules.what_was_not_read(read=number(read), accepted=checkpoint.size)
        evidence = hashlib.sha256(earlier.log.encode() + blob(first)).digest()
        about = self._changes.log, evidence.hex(), *self._problems, *missing
        if self._problems and not self._requests.approved(about, [*self._problems, _ADVICE]):
            # An honest coordinator enters an alarm for the first reason. Missing changes may still be on their way.
            raise RefusedError(
                Reason.LEDGER_ROLLBACK if start else Reason.LEDGER_UNWITNESSED,
                _DIFFERS,
                actual="; ".join(self._problems[:2]),
                next_step=f"This custodian's admin must decide: keyquorum-custodian approve {self._requests.open}",
                details={"alarm": ROLLBACK, "evidence": evidence.hex()} if start else {},
            )
        self._accept(earlier, evidence)

    def _has_old_origin(self) -> bool:
        installed = self._changes.installed
        origins = {blob(note).partition(b"\n")[0] for (note,) in self._keystore.select(_COSIGNED, self._changes.log)}
        return installed.log_key is None or installed.log_key.origin.encode() in origins

    def _refuse(self, problem: str) -> NoReturn:
        """Refuse the log in a way that no approval overrides.

        Missing changes may still be on their way, so this raises no alarm.
        """
        self._problems = [problem]
        self._requests.withdraw()
        raise RefusedError(Reason.LEDGER_UNWITNESSED, _DIFFERS, actual=problem, next_step=_CONTINUE_AGAIN)

    def warnings(self) -> list[str]:
        if self.accepted:
            return self._retained.warnings(int(self._clock()))
        if not self._problems:
            return [NOT_READ, *self._retained.warnings(int(self._clock()))]
        if self._problems[0] in (rules.LACKS_COMMITTED, rules.OLD_ORIGIN):
            return [f"{REFUSED}: {self._problems[0]}. {_CONTINUE_AGAIN}"]
        return [
            f"{REFUSED}: {self._problems[0]}. This custodian cosigns and releases nothing until you"
            f" approve request {self._requests.open}; see docs/guides/coordinator/ledger.md."
        ]

    def _accept(self, earlier: LedgerChanges, evidence: bytes) -> None:
        now = int(self._clock())
        old_checkpoint = self._store.newest(earlier.log)
        new_checkpoint = self._store.newest(self._changes.log)
        if self._problems and old_checkpoint and new_checkpoint:
            why = f"the operator approved a new ledger although {self._problems[0]}"
            self._store.keep_evidence(FORK, evidence, old_checkpoint.note, new_checkpoint.note, now, why)
        self._forget_unverified(earlier)
        self._retained.keep(now)
        with self._keystore.transaction():
            self._keystore.change(_ACCEPT, self._changes.log)
        self._requests.withdraw()
        self.accepted = True

    def _forget_unverified(self, earlier: LedgerChanges) -> None:
        """If this custodian has never served, forget what that log says before the first roster with its keys."""
        # After an upgrade, the custodian may have served without a commit, and not in the last log.
        for log, committed in self._changes.logs()[:-1]:
            if committed or self._store.vouchers(log.log).get(DECIDED):
                return
        me = self._keystore.identity().public
        first = MAX_INTEGER
        for entry in earlier.all_of(ROSTER):
            # A thief of earlier operators' keys could sign a roster that names this custodian.
            if self._keystore.roster_payload(entry.digest) is None:
                continue
            if any(custodian.identity == me for custodian in peek_roster(entry.content).custodians):
                first = entry.index
                break
        # The keys of earlier rosters may be stolen. What they have signed would restrict permanently.
        with self._keystore.transaction():
            self._keystore.change(_FORGET, earlier.log, first, ROSTER.tag)

"""Commits ledger entries across changes of the roster, and moves the decision time.

The rules are in :mod:`keyquorum_custodian.decide.transitions`. This module collects their facts from the keystore, and
puts their questions to the admin.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial

from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_custodian.decide.replacements import have_stopped, renewals_for, seeds_for
from keyquorum_custodian.decide.transitions import roster_rules
from keyquorum_custodian.decide.transitions.commits import AdminQuestion, CommitProgress, commit_progress
from keyquorum_custodian.decide.transitions.facts import Observer, OldVoters, RosterEntry, RosterLog, Voters
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.ledger.store import LedgerStore
from keyquorum_custodian.ledger.vouchers import DECIDED, Vouchers
from keyquorum_custodian.migration.upgrade import roster_before, served_before
from keyquorum_custodian.transitions.admin_requests import AdminRequests
from keyquorum_custodian.transitions.rosters import has_signed_handover
from keyquorum_custodian.transitions.successor_ledger import SuccessorLedger
from keyquorum_custodian.trust.approvals import AdminApprovals


class LedgerCommits:
    """``roster`` is the installed one, and ``me`` is this custodian's id.

    Use it only from one thread. Raises ``STORAGE``.
    """

    def __init__(
        self,
        me: str,
        roster: Roster,
        *,
        keystore: Keystore,
        changes: LedgerChanges,
        vouchers: Vouchers,
        new_log: SuccessorLedger,
        restore_state: RestoreState,
        approvals: AdminApprovals,
        clock: Callable[[], float],
    ) -> None:
        self._me = me
        self._keystore = keystore
        self._clock = clock
        self._roster = roster
        self._changes = changes
        self._vouchers = vouchers
        self._new_log = new_log
        self._restore_state = restore_state
        self._installed = Voters(roster)
        self._approvals = approvals
        self._requests = AdminRequests(keystore, approvals, "lost-custodian")
        self._waits_because = ""
        self._voters_of = lru_cache(maxsize=16)(lambda digest: Voters(peek_roster(changes.content(digest))))
        self._rosters: list[RosterEntry] = []
        self._required_before: OldVoters | None = None
        self._inherited_time = 0
        """The decision time under the voters that this custodian required before."""
        self._before_upgrade: Roster | None = None
        if changes.at(ROSTER.tag, changes.committed_size) is None:
            self._recall_earlier_voters()

    def _recall_earlier_voters(self) -> None:
        """Find the voters that this custodian required in an earlier log, or before the upgrade (rule 5)."""
        store = LedgerStore(self._keystore)
        cosigned_times = store.vouchers((self._new_log.earlier or self._changes).log)
        if (committed := self._new_log.earlier_roster()) is not None:
            self._required_before = OldVoters(Voters(peek_roster(committed.content)), in_earlier_log=True)
            self._inherited_time = cosigned_times.get(DECIDED, 0)
            return
        older_roster = self._before_upgrade = roster_before(self._keystore, self._roster)
        if older_roster is None or older_roster.log_key is None:
            return
        if roster_rules.is_newcomer_after_upgrade(
            is_restored=self._restore_state.mark is not None,
            served_before=served_before(self._keystore, self._roster, self._me),
        ):
            return
        if older_roster.log_key == self._roster.log_key:  # any earlier log had ended before that roster
            cosigned_times = store.vouchers(self._changes.log)
        voters = Voters(older_roster)
        self._required_before = OldVoters(voters)
        self._inherited_time = voters.trust.decided_at({**cosigned_times, self._me: int(self._clock())})

    def begins_with(self, leaf: bytes) -> None:
        self._new_log.begins_with(leaf)

    def require(self) -> None:
        """Raises the errors of :meth:`SuccessorLedger.require`."""
        self._new_log.require()
        self._vouchers.advance(self._inherited_time)

    def trusts_log(self) -> bool:
        """Return whether this custodian knows that the log contains everything that it has committed."""
        if not self._new_log.accepted:
            return False
        # A restored custodian has seeds, but has forgotten which rosters were committed.
        return self._restore_state.mark is None or self._changes.stated_size > 0

    def count_committed(self, read: int, accepted: int) -> int:
        """Return how many of the ``read`` entries are committed, and propose the decision time."""
        if not self._new_log.accepted:  # check
            return self._changes.committed_size
        now = int(self._clock())
        me = self._observer()
        log = self._roster_log(read)
        progress = self._progress(me, log)
        if (objection := progress.objection) is not None:
            self._waits_because = objection.reason
            if objection.question is not None:
                self._waits_because += f", so run: keyquorum-custodian approve {self._requests.open} --dir DIR"
            if objection.awaits_joint_return:
                self._requests.withdraw()
        elif (voters := progress.voters) is not None:
            self._waits_because = ""
            self._requests.withdraw()
            if not roster_rules.rule_2_why_time_stands_still(voters.roster, me, unread=accepted - read):
                counted = roster_rules.counted_voters(voters, me, log)
                decision_time = voters.reached({**self._vouchers.heard, self._me: now}, counted)
                self._vouchers.propose(decision_time, self._changes.history)
        return progress.size

    def warnings(self) -> list[str]:
        warnings = self._new_log.warnings()
        if self._waits_because:
            warnings.append(
                f"the ledger has not committed the roster yet, so no other change is committed: {self._waits_because}"
            )
        elif self._changes.roster is not None and self._changes.index_of(self._roster.digest) is None:
            warnings.append(f"the ledger lacks roster {self._roster.version}, so the voters of the earlier one decide")
        return warnings

    def _observer(self) -> Observer:
        restore = self._restore_state
        return Observer(
            id=self._me,
            installed=self._installed,
            required_before=self._required_before,
            before_upgrade=self._before_upgrade,
            is_restored=restore.mark is not None,
            awaits_joint_return=restore.restored and restore.is_joint,
            excused=restore.unheard,
            has_signed_handover=partial(has_signed_handover, self._keystore),
        )

    def _roster_log(self, read: int) -> RosterLog:
        changes = self._changes
        if changes.newest(ROSTER) != (self._rosters[-1].change if self._rosters else None):
            self._rosters = [RosterEntry(change, self._voters_of) for change in changes.all_of(ROSTER)]
        return RosterLog(
            rosters=self._rosters,
            cosigned_sizes={**self._vouchers.sizes, self._me: read},
            declaration=lambda roster, custodian: changes.commit_declaration(roster, custodian).topic,
            has_change=lambda topic: changes.newest(topic) is not None,
            has_or_retains_change=changes.has,
        )

    def _progress(self, me: Observer, log: RosterLog) -> CommitProgress:
        """Apply the rules again after each of their questions that the admin has approved."""
        approved = set[AdminQuestion]()
        while True:
            progress = commit_progress(self._changes.committed_size, me, log, approved)
            question = progress.objection.question if progress.objection else None
            if question is None or not self._ask_admin(question):
                return progress
            approved.add(question)

    def _ask_admin(self, question: AdminQuestion) -> bool:
        """Return whether the admin has approved. The approval also covers the seeds for the replacements."""
        if not question.has_unknown_voters and self._was_approved_with_restore(question):
            return True
        names = {name for name, _ in question.departed}
        lines = list[str]()
        if names:
            lines += (
                f"roster {self._roster.version} no longer has the keys of {', '.join(sorted(names))}, so the old voters"
                " cannot decide it",
                "Approve only if their operators confirm that these custodians are lost, or stopped permanently.",
                *seeds_for(self._roster, names),
            )
        if names - set(self._roster.quorum_of().ids):
            lines += renewals_for(self._roster)
        if question.has_unknown_voters:
            lines += (
                "no quorum has confirmed a roster since the upgrade, and this custodian does not know who voted before",
                "This request closes by itself when a quorum has. Approve only if the operators confirm that"
                " no custodian still runs with a roster that sets no minimum cluster version.",
            )
        return self._requests.approved((self._roster.digest, *lines), lines)

    def _was_approved_with_restore(self, question: AdminQuestion) -> bool:
        """Return whether the admin confirmed these departures when it let this custodian return."""
        if self._restore_state.mark is None or self._restore_state.restored:
            return False
        # The admin knows of one predecessor. An earlier holder of the same id could still be running.
        only_predecessor = [name for name, _ in question.departed] == [self._me]
        return only_predecessor or self._approvals.has_approved(have_stopped(self._roster))

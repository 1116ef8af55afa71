"""Applies the rules for new rosters in order, to find how many ledger entries are committed.

The custodian starts at its last committed roster, or else at its installed one. It then passes each later roster whose
predecessor's voters can no longer commit a rival history. The voters of the roster at which it stops commit the entries
up to the next roster.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_custodian.decide.transitions import roster_rules as rules
from keyquorum_custodian.decide.transitions.facts import Observer, OldVoters, RosterEntry, RosterLog, Voters


@dataclass(frozen=True, slots=True)
class AdminQuestion:
    """What the admin must confirm before a roster is committed."""

    departed: frozenset[tuple[str, PublicIdentity]]
    """The custodians that must have stopped, each as an id and an identity that has had this id."""
    has_unknown_voters: bool
    """Whether custodians from before the upgrade, which this custodian does not know, must have stopped too."""


@dataclass(frozen=True, slots=True)
class Objection:
    """Why a roster's entry is not committed yet."""

    reason: str
    question: AdminQuestion | None = None
    awaits_joint_return: bool = False


@dataclass(frozen=True, slots=True)
class CommitProgress:
    size: int
    """The number of committed entries."""
    objection: Objection | None = None
    voters: Voters | None = None
    """The voters that can move the decision time. There are none while a roster is pending."""


def commit_progress(
    committed: int, me: Observer, log: RosterLog, approved: Collection[AdminQuestion]
) -> CommitProgress:
    """Return how far the log is committed, given the size that was committed before, and the admin's approvals."""
    current = next(iter(log.before(committed)), None)
    if current is None:
        current = next((entry for entry in log.rosters if entry.change.digest == me.roster.digest), None)
        if current is None:
            return CommitProgress(committed)
        if objection := _objection_to_start(current, me, log, approved):  # check
            return CommitProgress(committed, objection)
    while (following := log.after(current)) and not rules.rule_4_why_commits_end(current.voters, me, log):
        if objection := _objection_to_roster(following, [OldVoters(current.voters)], me, log, approved):
            return CommitProgress(max(committed, _size_under(current, following.index, me, log)), objection)
        current = following
    size = _size_under(current, log.cosigned_sizes[me.id], me, log)
    return CommitProgress(max(committed, size), voters=current.voters)


def _size_under(roster: RosterEntry, limit: int, me: Observer, log: RosterLog) -> int:
    """Return the size that the voters of a committed roster have committed, up to the limit."""
    reached = roster.voters.reached(log.cosigned_sizes, rules.counted_voters(roster.voters, me, log))
    return max(roster.index + 1, min(limit, reached))


def _objection_to_start(
    installed: RosterEntry, me: Observer, log: RosterLog, approved: Collection[AdminQuestion]
) -> Objection | None:
    """Rules 5 and 6, for a log in which this custodian has not committed a roster yet."""
    cosigned = log.cosigners(installed)
    if me.required_before is None and (reason := rules.rule_6_why_not_introduced(me, cosigned)):
        return Objection(reason)
    if reason := rules.rule_5_why_not_committed(me, cosigned):
        return Objection(reason)
    if me.required_before is not None:
        old_voters = rules.rule_5_old_voters(me.required_before, installed, log)
        return _objection_to_roster(installed, old_voters, me, log, approved)
    old_voters, gap = rules.rule_6_old_voters(installed, me, log)
    return _objection_to_roster(installed, old_voters, me, log, approved, is_newcomer=True, gap=gap)


def _objection_to_roster(
    entry: RosterEntry,
    old_voters: Sequence[OldVoters],
    me: Observer,
    log: RosterLog,
    approved: Collection[AdminQuestion],
    *,
    is_newcomer: bool = False,
    gap: str = "",
) -> Objection | None:
    """Rules 1, 3 and 8: none of the old voters may be able to go on without this entry.

    ``gap`` says why ``old_voters`` is incomplete, if it is.
    """
    changes = [rules.Succession.of(old, entry, me, log) for old in old_voters]
    uncommitted = [change for change in changes if rules.rule_1_why_not_committed(change, me)]
    for change in uncommitted:
        if reason := rules.rule_3_why_unavailable(change, entry, me, is_newcomer=is_newcomer):
            return Objection(reason)

    must_ask = any(rules.why_admin_must_approve(change, me, is_newcomer=is_newcomer) for change in uncommitted)
    # The admin is asked only once, because the approval of a joint return covers all departures.
    if must_ask and me.awaits_joint_return:
        return Objection("this restored custodian must return first", awaits_joint_return=True)
    departed = ((name, change.old.roster.custodian(name).identity) for change in changes for name in change.departed)
    question = AdminQuestion(frozenset(departed if must_ask else ()), has_unknown_voters=bool(gap))
    if (must_ask or gap) and question not in approved:  # check
        return Objection("custodians have left" if must_ask else gap, question)

    staying = {name for change in uncommitted for name in change.staying}
    if reason := rules.rule_3_why_not_committed(staying, log.cosigners(entry)):
        return Objection(reason)
    if reason := rules.rule_8_why_wait(old_voters, entry, me, log):
        return Objection(reason)
    return None

"""The numbered rules of docs/spec/ledger.md, "New rosters". A ``why`` function returns its reason, if there is one.

Two commit quorums of one roster share an honest custodian, but commit quorums of two rosters need not. So a new roster
is committed only when its predecessor's voters can no longer commit a rival history. Cosignatures usually show that.
Where they cannot, the custodian's admin confirms that the departed custodians have stopped:
:func:`why_admin_must_approve` has all such cases but one, which is the gap that :func:`rule_6_old_voters` reports.
Whether the admin *installs* a roster is a separate question, which ``transitions/rosters.py`` asks.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from keyquorum_core.commit_quorums import is_commit_quorum, meets_commit_quorums
from keyquorum_core.operators.roster import Roster
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_core.operators.succession import only_adds
from keyquorum_custodian.decide.transitions.facts import (
    Observer,
    OldVoters,
    RosterEntry,
    RosterLog,
    Voters,
    remaining_voters,
)


@dataclass(frozen=True, slots=True)
class Succession:
    """The voters of an old roster, compared with the cosigners of a later roster's entry."""

    old: Voters
    remaining: set[str]
    """The old custodians and witnesses that remain."""
    cosigned: set[str]
    """The voters of the installed roster that have cosigned the later entry."""
    same_log: bool
    """False if a successor ledger has begun since the old roster."""

    @classmethod
    def of(cls, old: OldVoters, entry: RosterEntry, me: Observer, log: RosterLog) -> Succession:
        same_log = old.voters.roster.log_key == me.roster.log_key and not old.in_earlier_log
        return cls(old.voters, remaining_voters(old.voters, me, log), log.cosigners(entry), same_log)

    @property
    def staying(self) -> set[str]:
        """The old custodians that remain."""
        return self.remaining & self.old.custodians

    @property
    def departed(self) -> frozenset[str]:
        return self.old.custodians - self.remaining

    @property
    def old_voters_cosigned(self) -> bool:
        """Whether enough old voters have cosigned. Witnesses cosign both logs, so they commit no successor ledger."""
        return self.same_log and self.old.trust.decides(self.cosigned & self.remaining)


def rule_1_why_not_committed(change: Succession, me: Observer) -> str:
    """The voters of a roster commit the entries after its own, up to and including that of the next roster."""
    if not change.old_voters_cosigned:
        return "the old voters have not committed the entry in their own log"
    heard = change.staying & change.cosigned
    # Witnesses do not keep all old custodians together from committing another history. An honest one must cosign.
    if me.id not in change.staying and not change.old.trust.quorum.is_qualified(heard):  # check
        return "this custodian was not one of the old voters, and no quorum of the old custodians has cosigned"
    return ""


def rule_2_why_time_stands_still(committed: Roster, me: Observer, *, unread: int) -> str:
    """The decision time stands still while this custodian may be using a roster that has been replaced.

    It also stands still while a roster's entry is pending, because no rule then names the voters that could move it.
    """
    if unread > 0:
        return "an unread entry could be a roster"
    # The coordinator could turn to the custodians whose admins are late, for as long as their roster is valid.
    if committed.version > me.roster.version and not only_adds(me.roster, committed):  # check
        return "the committed roster withdraws something that the installed one trusts"
    return ""


def rule_3_why_unavailable(change: Succession, entry: RosterEntry, me: Observer, *, is_newcomer: bool) -> str:
    """Where rule 1 is not met, all remaining custodians together may commit the entry, unless this rule objects."""
    if change.old_voters_cosigned:
        return ""  # only the quorum of old custodians is missing, and all remaining ones replace it
    old = change.old
    needs_witnesses = bool(old.trust.independent) and not is_newcomer
    # The old witnesses could have committed another history with the departed custodians. No approval replaces them.
    if change.same_log and (old.trust.decides(change.remaining) or needs_witnesses):  # check
        return f"it needs, with their keys of version {old.roster.version}, {old.trust.deciders()}"
    # The voters that an outdated roster lacks have joined, not left. They could have committed another history.
    if old.roster.version > me.roster.version:  # check
        return f"this custodian must install roster {entry.version}, because it lacks its voters' keys"
    return ""


def rule_3_why_not_committed(staying: set[str], cosigned: set[str]) -> str:
    """In place of the old voters, every remaining custodian must cosign the entry."""
    # One of them may be the only custodian that knows of a commit.
    if not staying <= cosigned:  # check
        return _needs_cosignatures(staying - cosigned)
    return ""


def why_admin_must_approve(change: Succession, me: Observer, *, is_newcomer: bool) -> str:
    """Rules 3 and 6: where rule 1 is not met, say why only the admin can know that departed custodians have stopped.

    Return an empty string if the change needs no approval.
    """
    if not change.departed:
        return ""
    # The other custodians cosign without their admins' approvals, so this one must not rely on them.
    if change.old.roster.independent:  # check
        return "the old witnesses could keep a departed custodian going"
    old_rule = change.old.trust.quorum
    was_voter = not is_newcomer and me.id in change.staying
    rest_can_commit = change.same_log and is_commit_quorum(old_rule, change.staying)
    # A custodian that a successor ledger leaves out could go on committing the old log, with witnesses that only it
    # knows to be committed.
    if was_voter and not rest_can_commit:  # check
        return "the old voters cannot commit the roster, and only the coordinator says that the others are lost"
    if me.is_restored and change.departed == {me.id}:
        return ""  # with the restore, its admin has confirmed that its predecessor has stopped
    if not meets_commit_quorums(old_rule, change.staying):
        return "the departed custodians could go on committing together with corrupt ones"
    return ""


def rule_4_why_commits_end(voters: Voters, me: Observer, log: RosterLog) -> str:
    """After a roster that removes it or names another log, a custodian commits nothing, not even a further roster."""
    # The voters of a later roster do not count this custodian, so their cosignatures say nothing about its view.
    if voters.roster.version > me.roster.version and me.id not in remaining_voters(voters, me, log):  # check
        return "a later roster has removed or replaced this custodian"
    # Witnesses cosign both logs, so they would commit this log beside its successor.
    if voters.roster.log_key != me.roster.log_key:  # check
        return "the roster names another log"
    return ""


def counted_voters(voters: Voters, me: Observer, log: RosterLog) -> set[str]:
    """Rules 1 and 4: return the voters whose cosignatures commit the entries between their roster and the next."""
    remaining = remaining_voters(voters, me, log)
    # This custodian has left and returned. Meanwhile, all custodians could have committed another history than the
    # witnesses. Its id is not enough, because a replacement could have had that id.
    if me.id not in remaining:  # check
        return set()
    return set() if rule_4_why_commits_end(voters, me, log) else remaining


def rule_5_why_not_committed(me: Observer, cosigned: set[str]) -> str:
    """In a log without a committed roster, trust starts at the installed one, because earlier keys may be stolen."""
    if not me.installed.trust.decides(cosigned):  # check
        return f"it needs the cosignatures of {me.installed.trust.deciders()}"
    return ""


def rule_5_old_voters(required_before: OldVoters, installed: RosterEntry, log: RosterLog) -> list[OldVoters]:
    """The voters that this custodian required before must commit too, and so must those of every roster since."""
    old_voters = [required_before]
    # The coordinator could show the commit of a roster in between only to others, who would then go on under it.
    for entry in log.before(installed.index):
        if entry.version <= required_before.voters.roster.version:
            break
        old_voters.append(OldVoters(entry.voters))
    return old_voters


def is_newcomer_after_upgrade(*, is_restored: bool, served_before: bool) -> bool:
    """Rule 6: whether a custodian that has the roster from before the upgrade is a newcomer nevertheless."""
    # A new or restored custodian can have got that roster from a ceremony or from its backup.
    if is_restored or not served_before:  # noqa: SIM103  # check
        return True
    return False


def rule_6_why_not_introduced(me: Observer, cosigned: set[str]) -> str:
    """A new or restored custodian needs cosigners that together know every commit so far."""
    # Otherwise it could be led into a fork that the others have left.
    if not _know_every_commit(me.installed, {*cosigned, *me.excused}, newcomer=me.id):  # check
        missing = ", ".join(name for name in me.installed.trust.voters if name not in cosigned)
        return f"this custodian is new or restored, and needs the cosignatures of {missing}"
    return ""


def _know_every_commit(voters: Voters, heard: set[str], *, newcomer: str) -> bool:
    others = heard - {newcomer}
    # Under some rules, even all other custodians do not meet every commit quorum. Nothing more can be asked then.
    if not meets_commit_quorums(voters.trust.quorum, others) and not voters.custodians <= {*others, newcomer}:
        return False
    # The witnesses that were not heard must be too few to have committed another history.
    witnesses = voters.trust.independent
    return not witnesses or len(witnesses.keys() - others) < voters.trust.needed


def rule_6_old_voters(installed: RosterEntry, me: Observer, log: RosterLog) -> tuple[list[OldVoters], str]:
    """For rule 5, a newcomer goes back to the newest confirmed roster, or else to the first.

    Return the voters of these rosters. If the list is incomplete, also return why: the admin must then approve.
    """
    cosigned = log.cosigners(installed)
    entry = installed
    old_voters = list[OldVoters]()
    # The operators could have signed further rosters while the coordinator kept an earlier one pending.
    while rule_7_why_not_confirmed(entry, me, log, cosigned):
        if earlier := log.before(entry.index):
            entry = earlier[0]
            old_voters.append(OldVoters(entry.voters))
        elif entry.version == 1:
            break
        elif me.before_upgrade is None:
            return old_voters, "no quorum has confirmed a roster since the upgrade"
        else:
            if me.before_upgrade.log_key is not None:  # without a log, no custodian has released anything
                old_voters.append(OldVoters(Voters(me.before_upgrade)))
            break
    return old_voters, ""


def rule_7_why_not_confirmed(entry: RosterEntry, me: Observer, log: RosterLog, cosigned: set[str]) -> str:
    """A quorum of the installed roster must have declared the entry committed, and must have cosigned in this log."""
    # The keys of earlier rosters may be stolen, and fewer custodians than a quorum may all be corrupt.
    declared = {
        custodian.id
        for custodian in me.roster.custodians
        if log.has_or_retains_change(log.declaration(entry.change, custodian.identity))
    }
    # A declaration names only the changes before the roster. The custodian could have signed it in a fork that has the
    # same changes but other releases, and only its cosignature shows that it follows this log.
    if not me.roster.quorum_of().is_qualified(declared & cosigned):
        return f"no quorum has confirmed roster {entry.version}"
    return ""


def rule_7_why_not_declared(committed: Roster, installed: Roster) -> str:
    """A custodian declares a roster committed only in the log that this roster names."""
    # Witnesses can commit the roster of a successor ledger in the old log. Only the new log shows who has followed it.
    if committed.log_key != installed.log_key:  # check
        return "the roster names another log"
    return ""


def rule_8_why_wait(old_voters: Sequence[OldVoters], entry: RosterEntry, me: Observer, log: RosterLog) -> str:
    """A custodian that misses the entry goes on counting old voters. Wait for it if an attacker could deceive it."""
    later = entry.voters
    # This custodian commits nothing after its own removal. Without old voters, a quorum has confirmed the entry.
    if me.id not in later.custodians or not old_voters:
        return ""
    cosigned = log.cosigners(entry)
    absent_by_roster: dict[str, tuple[Voters, set[str]]] = {}
    for custodian in _absent_custodians(later.roster, me, cosigned):
        for voters in _voters_still_counted_by(custodian, entry, old_voters, me, log):
            _, absent = absent_by_roster.setdefault(voters.roster.digest, (voters, set()))
            absent.add(custodian.id)
    needed = set[str]()
    for voters, absent in absent_by_roster.values():
        # Keys that were removed or replaced may be stolen.
        stolen = voters.replaced_in(later.roster)
        # This custodian does not wait for keys that its own roster lacks, but the coordinator could withhold that
        # roster from the others.
        if me.roster.version > later.roster.version:
            stolen |= voters.replaced_in(me.roster)
        heard = cosigned & remaining_voters(voters, me, log)
        if how_to_deceive(absent, voters, later.roster, stolen=stolen, cosigned=heard, observer=me.id):  # check
            needed |= absent
    if needed and entry.version > me.roster.version:
        return f"{_needs_cosignatures(needed)}. New keys count only after this custodian has installed the roster"
    return _needs_cosignatures(needed) if needed else ""


def how_to_deceive(
    absent: set[str], old: Voters, later: Roster, *, stolen: set[str], cosigned: set[str], observer: str
) -> str:
    """The five cases of rule 8: say how an attacker could keep a fork going for the absent custodians, if it could.

    The attacker has no quorum of the later roster, but it has the stolen custodians' keys of the old one. ``cosigned``
    are the remaining voters that have cosigned the later roster.
    """
    # A roster that the new log lacks could have added witnesses, so this also holds if the old roster has none.
    if old.roster.log_key != later.log_key:
        return "witnesses cosign both logs, so they alone keep the old log going"
    # Only as many witnesses as can commit exclude this, because a corrupt witness cosigns both histories.
    if absent & stolen and len(old.trust.independent.keys() & cosigned) < old.trust.needed:
        return "a thief has cosigned for an absent custodian, while the witnesses followed that custodian's fork"
    observer_was_voter = observer in old.custodians - stolen
    for corrupt in later.quorum_of().maximal_unqualified_sets:
        # The absent custodians may still count the voters of an even smaller committee.
        if old.trust.quorum.is_qualified(corrupt):
            return "the new rule is stricter, so the attacker can have a quorum of the old roster"
        held = {*stolen, *corrupt}
        if is_commit_quorum(old.trust.quorum, held):
            return "the attacker's keys can certify an epoch, which retires the real epochs without any witness"
        # The observer cosigns no fork. But custodians that return after an approved removal may not need it.
        if observer_was_voter and not old.trust.quorum.is_qualified(held):
            held.discard(observer)
        if old.trust.decides({*held, *absent}):
            return "the attacker's keys can commit under the old roster, together with the absent custodians"
    return ""


def _absent_custodians(later: Roster, me: Observer, cosigned: set[str]) -> list[RosterCustodian]:
    """Return the other custodians of the later roster whose newest keys have not cosigned it."""
    if later.version <= me.roster.version:
        absent = {custodian.id for custodian in later.custodians} - cosigned
        return [custodian for custodian in me.roster.custodians if custodian.id in absent]
    # A thief could cosign with the keys that the later roster replaces.
    heard = [custodian.witness_key for custodian in me.roster.custodians if custodian.id in cosigned]
    return [custodian for custodian in later.custodians if custodian.id != me.id and custodian.witness_key not in heard]


def _voters_still_counted_by(
    custodian: RosterCustodian, entry: RosterEntry, old_voters: Sequence[OldVoters], me: Observer, log: RosterLog
) -> Iterator[Voters]:
    """Yield the voters that an absent custodian may still count, back to the last roster that it declared committed."""
    its_rosters = [old.voters for old in old_voters if custodian.id in old.voters.custodians]
    # It could have signed its declaration in a fork that differs only in releases. Such a fork needs no cosignature of
    # an observer that had no vote, so a declaration excludes none of the rosters in which the observer had none.
    yield from (voters for voters in its_rosters if me.id not in remaining_voters(voters, me, log))
    for earlier in reversed(log.rosters):
        # The id is enough, because the coordinator can withhold a handover, and a removed custodian can return.
        if earlier.index < entry.index and custodian.id in earlier.voters.custodians:
            yield earlier.voters
        # Only its newest keys count, because a thief of its earlier keys could have signed a declaration.
        if log.has_change(log.declaration(earlier.change, custodian.identity)):
            return
    # The log lacks the roster from before an upgrade.
    yield from its_rosters


def _needs_cosignatures(names: Collection[str]) -> str:
    return f"it needs the cosignatures of {', '.join(sorted(names))}"

"""What the rules for new rosters know: the ledger's rosters, their voters, and the custodian that applies the rules.

The *voters* of a roster are its custodians and its independent witnesses. A voter *remains* if the installed roster
names it with the same witness keys, or if the ledger has its handover to new keys. A name alone proves nothing, because
the replacement of a lost custodian does not know what its predecessor has cosigned.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from keyquorum_core.changes import handover
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import ROSTER, Topic
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import Roster


class Voters:
    """The voters of one roster. Raises :class:`RefusedError` (``LEDGER_ORIGIN``) if the roster names no log."""

    def __init__(self, roster: Roster) -> None:
        trust = roster.log_trust()
        if trust is None:
            raise RefusedError(Reason.LEDGER_ORIGIN, "the roster names no ledger")
        self.roster = roster
        self.trust = trust
        self.custodians = frozenset(trust.quorum.ids)

    def replaced_in(self, later: Roster) -> set[str]:
        """Return the custodians whose keys the later roster has removed or replaced."""
        later_keys = {custodian.id: custodian.witness_key for custodian in later.custodians}
        return {old.id for old in self.roster.custodians if later_keys.get(old.id) != old.witness_key}

    def reached(self, values: Mapping[str, int], counted: Collection[str]) -> int:
        """Return the highest time or size that enough of the counted voters have reached to commit, or 0."""
        return self.trust.decided_at({name: value for name, value in values.items() if name in counted})


@dataclass(frozen=True, slots=True)
class RosterEntry:
    """A valid roster in the log. The roster is parsed only when a rule needs its voters."""

    change: InForce
    voters_of: Callable[[str], Voters] = field(repr=False, compare=False)

    @property
    def index(self) -> int:
        return self.change.index

    @property
    def version(self) -> int:
        return ROSTER.read(self.change)

    @property
    def voters(self) -> Voters:
        return self.voters_of(self.change.digest)


@dataclass(frozen=True, slots=True)
class RosterLog:
    """The part of the log that this custodian has read."""

    rosters: Sequence[RosterEntry]
    """The oldest roster comes first."""
    cosigned_sizes: Mapping[str, int]
    """How many entries each voter of the installed roster has cosigned. This custodian counts with all it has read."""
    declaration: Callable[[InForce, PublicIdentity], Topic]
    """The topic in which a custodian declares that it has committed a roster's entry (rule 7)."""
    has_change: Callable[[Topic], bool]
    """Whether this log has a valid change in the topic."""
    has_or_retains_change: Callable[[Topic], bool]
    """The same, but a change that this custodian has retained from an earlier log counts too."""

    def before(self, size: int) -> list[RosterEntry]:
        """Return the rosters in the first ``size`` entries, the newest first."""
        return [entry for entry in reversed(self.rosters) if entry.index < size]

    def after(self, entry: RosterEntry) -> RosterEntry | None:
        return next((later for later in self.rosters if later.index > entry.index), None)

    def cosigners(self, entry: RosterEntry) -> set[str]:
        """Return the voters that have cosigned a tree with this entry."""
        return {name for name, size in self.cosigned_sizes.items() if size > entry.index}


@dataclass(frozen=True, slots=True)
class OldVoters:
    """Voters that must be unable to go on once a later roster is committed."""

    voters: Voters
    in_earlier_log: bool = False
    """Whether their roster was committed in an earlier log. Such a roster can still name the present log."""


@dataclass(frozen=True, slots=True)
class Observer:
    """The custodian that applies the rules."""

    id: str
    installed: Voters
    required_before: OldVoters | None
    """The voters that it required before this log had a committed roster. A newcomer required none."""
    before_upgrade: Roster | None
    """The last roster without a minimum cluster version, if it has that roster. No log contains it."""
    is_restored: bool
    """Whether its keystore came from a backup, so that it has forgotten what it once cosigned."""
    awaits_joint_return: bool
    """Whether it was restored together with other custodians, and its admin has not approved their return yet."""
    excused: Collection[str]
    """The custodians without whose recovery statements its admin has let it return."""
    has_signed_handover: Callable[[Topic], bool]

    @property
    def roster(self) -> Roster:
        return self.installed.roster


def remaining_voters(old: Voters, me: Observer, log: RosterLog) -> set[str]:
    """Return the old voters that remain. This custodian can verify only their cosignatures."""
    installed = {custodian.id: custodian for custodian in me.roster.custodians}
    remaining = {
        before.id
        for before in old.roster.custodians
        if (now := installed.get(before.id)) is not None
        if before.witness_key == now.witness_key or _has_handed_over(before.identity, now.identity, me, log)
    }
    witness_keys = {witness.name: witness.keys for witness in me.roster.independent}
    return remaining | {
        witness.name for witness in old.roster.independent if witness_keys.get(witness.name) == witness.keys
    }


def _has_handed_over(old: PublicIdentity, new: PublicIdentity, me: Observer, log: RosterLog) -> bool:
    topic = handover.topic(old, new)
    # A thief of the old keys could hand over to their replacement, which does not know what they have cosigned.
    if new == me.roster.custodian(me.id).identity and not me.has_signed_handover(topic):
        return False
    return log.has_or_retains_change(topic)

"""Derives the value of a topic, and the outcome of a change, from the signed statements of several custodians.

Every quorum contains an honest custodian. So a fact that a whole quorum states is true, and is at most
``max_decision_age`` old.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from enum import StrEnum

from keyquorum_core.changes.statement import LOSS, LedgerStatement, Question, read_loss
from keyquorum_core.changes.topics import ROSTER, UPGRADED, Topic
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.operators.roster import Roster

HELD_BACK = "the change waits for its admin"
UNDECIDED = "it waits until the change is committed"


class ChangeOutcome(StrEnum):
    """The four outcomes that the signer of a change can observe."""

    IN_FORCE = "in force"
    DECIDED = "decided"
    FAILED = "failed"
    UNKNOWN = "not known yet"


@dataclass(frozen=True, slots=True)
class Confirmation:
    """The outcome of a change to the ledger."""

    outcome: ChangeOutcome
    missing: Mapping[str, str]
    """The custodians at which the change is not known to be in force, each with the reason."""
    applied: bool = False
    """Whether a quorum holds it as a valid change that is committed, or that none of them is holding back."""
    everywhere_by: int = 0
    """For a committed change, the unix time after which no honest custodian releases a key without having read it."""
    as_of: int = 0
    """For a committed change that is not yet in force everywhere: the statements include every change committed by this
    time."""


@dataclass(frozen=True, slots=True)
class StatedChange:
    """The digest of a topic's change, and its value as stored text. Both are empty if the topic has no change."""

    digest: str
    value: str


class LedgerStatements:
    """The valid answers to one question. ``envelopes`` and ``problems`` are unverified input from the coordinator."""

    def __init__(
        self, roster: Roster, question: Question, envelopes: Mapping[str, bytes], problems: Mapping[str, str]
    ) -> None:
        self._quorum = roster.quorum_of()
        self._roster = roster.digest
        self._previous_roster = roster.previous
        self.valid: dict[str, LedgerStatement] = {}
        self.problems: dict[str, str] = {}
        """The reason why each other custodian has no valid statement. Use it only for display."""
        self._others: dict[str, LedgerStatement] = {}
        for custodian in roster.custodians:
            if custodian.id not in envelopes:
                self.problems[custodian.id] = problems.get(custodian.id, "")[:300] or "no statement"
                continue
            try:
                statement = LedgerStatement.verify(envelopes[custodian.id], custodian.identity)
                _require_fresh(statement, roster, question)
                self._others[custodian.id] = statement
                _require_answer(statement, self._roster, question)
            except KeyquorumError as error:
                self.problems[custodian.id] = error.message
            else:
                self.valid[custodian.id] = statement
        self.current = {name: statement for name, statement in self.valid.items() if statement.current}
        self.under_any_roster = {name: statement for name, statement in self._others.items() if statement.current}
        """Unlike ``current``, this includes custodians that use another roster or answer another question.

        Use it only for facts that the statement itself identifies, and that stay true.
        """
        for name in self.valid.keys() - self.current.keys():
            self.problems[name] = "too few others have cosigned its view of the ledger"

    @property
    def roster(self) -> str:
        """The digest of the roster whose custodians have signed the statements."""
        return self._roster

    def other_roster(self) -> str:
        """Return the digest of another roster that a quorum uses or has read in the ledger, or an empty string."""
        for digest in sorted({statement.roster for statement in self._others.values()} - {self._roster}):
            names = [
                name for name, statement in self._others.items() if statement.current and _knows(statement, digest)
            ]
            if self._quorum.is_qualified(names):
                return digest
        return ""

    def agreed[T: Hashable](self, what: str, value: Callable[[LedgerStatement], T]) -> T:
        """Return the value on which the current statements of a quorum agree. Raises ``NO_QUORUM``."""
        stating: dict[T, list[str]] = defaultdict(list)
        for name, statement in self.current.items():
            stating[value(statement)].append(name)
        agreed_values = [candidate for candidate, names in stating.items() if self._quorum.is_qualified(names)]
        if len(agreed_values) != 1:
            raise UnavailableError(
                Reason.NO_QUORUM,
                f"no quorum of custodians agrees on {what}",
                expected=self._quorum.words(),
                actual="; ".join(", ".join(names) for names in stating.values()) or "no statement",
                next_step=self._next_step(),
                details=self.problems,
            )
        return agreed_values[0]

    def _next_step(self) -> str:
        """Return the advice for a caller whose question no quorum has answered alike."""
        if self._quorum.is_qualified(self.current):
            return "Try again in a moment: a change may be on its way. If this repeats, tell the operators."
        other = self.other_roster()
        if other and other == self._previous_roster:
            return "Your roster has not reached the custodians. An operator runs `keyquorum sign` to send it again."
        if other:
            return "The custodians use another roster. Get it from an operator, and run `keyquorum roster follow`."
        if self._quorum.is_qualified(self.valid):
            return "Bring back the custodians or witnesses that do not cosign. `keyquorum status` names them."
        return "Try again. `keyquorum status` shows which custodians are missing."

    def newest(self, topic: Topic) -> StatedChange:
        """Return the topic's newest change, which the next change must replace. Raises ``NO_QUORUM``."""
        tag = topic.tag
        return self.agreed(
            _describe(topic),
            lambda statement: StatedChange(statement.topic(tag).newest, statement.topic(tag).newest_means),
        )

    def committed(self, topic: Topic) -> StatedChange:
        """Return the topic's newest committed change, which no fork can undo. Raises ``NO_QUORUM``."""
        tag = topic.tag
        return self.agreed(
            _describe(topic),
            lambda statement: StatedChange(statement.topic(tag).decided, statement.topic(tag).decided_means),
        )

    def latest(self, topic: Topic) -> StatedChange:
        """Like :meth:`newest`, but prefer a retained change that a successor ledger lacks. Raises ``NO_QUORUM``."""

        def used(statement: LedgerStatement) -> StatedChange:
            state = statement.topic(topic.tag)
            return (
                StatedChange(state.kept, state.kept_means)
                if state.kept
                else StatedChange(state.newest, state.newest_means)
            )

        return self.agreed(_describe(topic), used)

    def may_be_upgraded(self) -> bool:
        """Return whether the cluster may have begun without a minimum cluster version.

        The question must include the topics ``ROSTER`` and ``UPGRADED``. Raises ``NO_QUORUM``.
        """
        # The coordinator could withhold the first roster with a minimum cluster version, which sets ``UPGRADED``.
        return self.agreed(
            "how the cluster began",
            lambda statement: bool(statement.topic(UPGRADED.tag).newest) or not statement.topic(ROSTER.tag).newest,
        )

    def is_left_out(self, topic: Topic) -> bool:
        """Return whether a custodian retains a change of this topic that the ledger lacks, and no quorum denies
        that."""
        others = [name for name, statement in self.current.items() if not statement.topic(topic.tag).kept]
        return len(others) < len(self.current) and not self._quorum.is_qualified(others)

    def fingerprint_of(self, name: str) -> str:
        """Return the fingerprint of ``name``, which must be the question's ``owner``.

        Raises ``UNKNOWN_OWNER`` and ``NO_QUORUM``.
        """
        if fingerprint := self.agreed(f"the identity of {name}", lambda statement: statement.owner_fingerprint):
            return fingerprint
        knowing: dict[str, list[str]] = defaultdict(list)
        for custodian, statement in self.current.items():
            for owner in statement.owners:
                knowing[owner].append(custodian)
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            f"the cluster has no owner {name}",
            expected=", ".join(sorted(owner for owner, names in knowing.items() if self._quorum.is_qualified(names))),
            actual=name,
            next_step="Correct the name, or ask the operators to add this owner.",
        )

    def reached(self, value: Callable[[LedgerStatement], int]) -> int:
        """Return the highest number that the current statements of a quorum reach, or 0. A malicious custodian cannot
        raise it.
        """
        return self._quorum.reached({name: value(statement) for name, statement in self.current.items()})

    def lost_before(self) -> int:
        """Return when the cluster was restored with missing history, or 0. The question must have the topic
        ``LOSS``."""
        return self.reached(lambda statement: read_loss(statement.topic(LOSS.tag)))

    def confirmation(self, digest: str, *, restricts: bool = False, last_moment: int = 0) -> Confirmation:
        """Return the outcome of a change in the question.

        A change that only ``restricts`` applies before it is committed.
        """
        missing = self._missing(lambda statement: _why_not(statement, digest, restricts=restricts))
        applied = self._stated(lambda statement: _has(statement, digest))
        if not missing:
            return Confirmation(ChangeOutcome.IN_FORCE, {}, applied=True)
        if self._stated(lambda statement: digest in statement.decided):
            return self._committed_outcome(missing)
        if last_moment and self._stated(
            lambda statement: statement.decided_time > last_moment and digest not in statement.applied
        ):
            return Confirmation(ChangeOutcome.FAILED, missing)
        return Confirmation(ChangeOutcome.UNKNOWN, missing, applied)

    def confirmation_as_newest(self, digest: str, *, restricts: bool = False) -> Confirmation:
        """Like :meth:`confirmation`, for a change that sets a topic's whole value.

        The question must include that topic.
        """
        confirmation = self.confirmation(digest, restricts=restricts)
        # A change stays in the ledger when a later one undoes it.
        later = [name for name, statement in self.valid.items() if _is_replaced(statement, digest)]
        if not later:
            return confirmation
        return Confirmation(
            ChangeOutcome.UNKNOWN, {**confirmation.missing, **dict.fromkeys(later, "a later change has replaced it")}
        )

    def absence(self, topic: Topic) -> Confirmation:
        """Like :meth:`confirmation_as_newest`, but confirm that a topic in the question has no change."""
        missing = self._missing(lambda statement: _why_not_absent(statement, topic))
        if not missing:
            return Confirmation(ChangeOutcome.IN_FORCE, {}, applied=True)
        if any(statement.topic(topic.tag).newest for statement in self.valid.values()) or not self._stated(
            lambda _: True
        ):
            return Confirmation(ChangeOutcome.UNKNOWN, missing)
        return self._committed_outcome(missing)

    def _missing(self, why_not: Callable[[LedgerStatement], str]) -> dict[str, str]:
        missing = {name: why for name, why in self.problems.items() if name not in self.valid}
        for name, statement in self.valid.items():
            if why := why_not(statement):
                missing[name] = why
            # The custodians of another roster were not asked.
            elif statement.ledger_roster != self._roster:
                missing[name] = "the newest roster in its ledger is not yours"
            # The departing custodians were not asked either, and could go on serving in another history.
            elif statement.leaving:
                missing[name] = "the roster that removes or replaces a custodian is not committed yet"
            # This custodian cannot tell the real log from a false one, so a successor ledger could make it forget the
            # change.
            elif not statement.decided_at and not statement.decided_size:
                missing[name] = "it waits for its first decision in this ledger"
        return missing

    def _committed_outcome(self, missing: Mapping[str, str]) -> Confirmation:
        # A custodian that has not read the change gets no new cosignatures for its view. A malicious custodian can only
        # make this date later.
        everywhere_by = max(statement.time + statement.max_decision_age for statement in self.current.values())
        # A malicious custodian can only make this date earlier. It must not reach 0, which would suppress the warning.
        as_of = max(1, min(statement.decided_at for statement in self.current.values()))
        return Confirmation(ChangeOutcome.DECIDED, missing, applied=True, everywhere_by=everywhere_by, as_of=as_of)

    def _stated(self, holds: Callable[[LedgerStatement], bool]) -> bool:
        return self._quorum.is_qualified([name for name, statement in self.current.items() if holds(statement)])


def _has(statement: LedgerStatement, digest: str) -> bool:
    # A fork can still undo a pending change that the custodian holds back.
    return digest in statement.applied and (digest in statement.decided or digest not in statement.held_back)


def _is_replaced(statement: LedgerStatement, digest: str) -> bool:
    return digest in statement.applied and all(state.newest != digest for state in statement.topics)


def _knows(statement: LedgerStatement, roster: str) -> bool:
    if roster == statement.roster:
        return True
    # Other changes are held back too, and a malicious custodian could name one of them as its roster.
    return roster == statement.ledger_roster and roster in statement.held_back


def _require_fresh(statement: LedgerStatement, roster: Roster, question: Question) -> None:
    # The custodian's key may also be in use in another cluster.
    if statement.cluster_id != roster.cluster_id:
        raise RefusedError(Reason.ROSTER, "its statement is for another cluster")
    # The coordinator could replay an older answer.
    if statement.nonce != question.nonce:
        raise RefusedError(Reason.STALE, "its statement answers an earlier question")


def _require_answer(statement: LedgerStatement, roster: str, question: Question) -> None:
    # A quorum of one roster need not have an honest member in common with the voters of another.
    if not _knows(statement, roster):
        raise RefusedError(Reason.ROSTER, "it uses another roster")
    # The coordinator could ask about something else, so that silence looks like an answer.
    if (tuple(state.tag for state in statement.topics), statement.asked, statement.subject, statement.owner) != (
        question.topics,
        question.changes,
        question.subject,
        question.owner,
    ):
        raise RefusedError(Reason.STALE, "its statement answers another question")
    # The coordinator could hide from a custodian changes that the caller already knows to be committed.
    if statement.knows != question.history:
        raise RefusedError(Reason.LEDGER_ROLLBACK, "it lacks changes that were committed earlier")


def _why_not(statement: LedgerStatement, digest: str, *, restricts: bool) -> str:
    if digest not in statement.applied:
        return "it does not have the change"
    if not restricts and digest not in statement.decided:
        return UNDECIDED
    if digest in statement.held_back:
        return HELD_BACK
    return ""


def _why_not_absent(statement: LedgerStatement, topic: Topic) -> str:
    state = statement.topic(topic.tag)
    if state.newest:
        return "it knows a change"
    # The coordinator could leave a topic's first change out of a successor ledger, and enter it after this answer.
    return "it keeps a change that the ledger has lost" if state.kept else ""


def _describe(topic: Topic) -> str:
    return f"{topic.kind.replace('-', ' ')} {topic.name}".strip()

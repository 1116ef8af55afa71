"""What follows from the statements of several custodians: the value of a topic, and what became of a change.

Every quorum has an honest member. So what a quorum states is true, and at most ``max_decision_age`` old.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import TypeVar

from keyquorum_core.changes.statement import LOSS, LedgerStatement, Question, read_loss
from keyquorum_core.changes.topics import ROSTER, UPGRADED, Topic
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.operators.roster import Roster

T = TypeVar("T", bound=Hashable)
HELD_BACK = "the change waits for its admin"
UNDECIDED = "it waits until the change is committed"


class ChangeOutcome(StrEnum):
    """The four ways in which a change ends for its signer."""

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
    """A topic's change, and what it means. Both are empty if the topic has none."""

    digest: str
    means: str


class LedgerStatements:
    """The valid answers to one question. ``envelopes`` and ``problems`` are what the coordinator passed on."""

    def __init__(
        self, roster: Roster, question: Question, envelopes: Mapping[str, bytes], problems: Mapping[str, str]
    ) -> None:
        self._quorum = roster.quorum_of()
        self._roster = roster.digest
        self._previous_roster = roster.previous
        self.valid: dict[str, LedgerStatement] = {}
        self.problems: dict[str, str] = {}
        """Why each other custodian has no valid statement. Only for display."""
        self._others: dict[str, LedgerStatement] = {}
        for custodian in roster.custodians:
            if custodian.id not in envelopes:
                self.problems[custodian.id] = problems.get(custodian.id, "")[:300] or "no statement"
                continue
            try:
                found = LedgerStatement.verify(envelopes[custodian.id], custodian.identity)
                _require_fresh(found, roster, question)
                self._others[custodian.id] = found
                _require_answer(found, self._roster, question)
            except KeyquorumError as error:
                self.problems[custodian.id] = error.message
            else:
                self.valid[custodian.id] = found
        self.current = {name: each for name, each in self.valid.items() if each.current}
        self.under_any_roster = {name: each for name, each in self._others.items() if each.current}
        """Also has custodians that use another roster, or answer another question. Only for facts that they name
        themselves, and that stay true."""
        for name in self.valid.keys() - self.current.keys():
            self.problems[name] = "too few others have cosigned its view of the ledger"

    @property
    def roster(self) -> str:
        """The digest of the roster whose keys have signed them."""
        return self._roster

    def other_roster(self) -> str:
        """The digest of another roster that a quorum uses or has read in the ledger. Empty if there is none."""
        for digest in sorted({each.roster for each in self._others.values()} - {self._roster}):
            names = [name for name, each in self._others.items() if each.current and _knows(each, digest)]
            if self._quorum.is_qualified(names):
                return digest
        return ""

    def agreed(self, what: str, value: Callable[[LedgerStatement], T]) -> T:
        """The one value that the current statements of a quorum have. Raises ``NO_QUORUM``."""
        stating: dict[T, list[str]] = defaultdict(list)
        for name, each in self.current.items():
            stating[value(each)].append(name)
        found = [each for each, names in stating.items() if self._quorum.is_qualified(names)]
        if len(found) != 1:
            raise UnavailableError(
                Reason.NO_QUORUM,
                f"no quorum of custodians agrees on {what}",
                expected=self._quorum.words(),
                actual="; ".join(", ".join(names) for names in stating.values()) or "no statement",
                next_step=self._next_step(),
                details=self.problems,
            )
        return found[0]

    def _next_step(self) -> str:
        """What helps if no quorum agrees."""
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
        """The change that the next one must replace. Raises ``NO_QUORUM``."""
        tag = topic.tag
        return self.agreed(
            _words(topic), lambda each: StatedChange(each.topic(tag).newest, each.topic(tag).newest_means)
        )

    def decided(self, topic: Topic) -> StatedChange:
        """The newest change that no fork can undo. Raises ``NO_QUORUM``."""
        tag = topic.tag
        return self.agreed(
            _words(topic), lambda each: StatedChange(each.topic(tag).decided, each.topic(tag).decided_means)
        )

    def latest(self, topic: Topic) -> StatedChange:
        """As :meth:`newest`, but also a change that a continuation has left out. Raises ``NO_QUORUM``."""

        def used(each: LedgerStatement) -> StatedChange:
            state = each.topic(topic.tag)
            return (
                StatedChange(state.kept, state.kept_means)
                if state.kept
                else StatedChange(state.newest, state.newest_means)
            )

        return self.agreed(_words(topic), used)

    def may_be_upgraded(self) -> bool:
        """For a question about ``ROSTER`` and ``UPGRADED``. Raises ``NO_QUORUM``."""
        # The coordinator could keep the first roster with an oldest release out of the ledger, and so its mark.
        return self.agreed(
            "how the cluster began",
            lambda each: bool(each.topic(UPGRADED.tag).newest) or not each.topic(ROSTER.tag).newest,
        )

    def is_left_out(self, topic: Topic) -> bool:
        """Whether a custodian keeps a change of this topic that the ledger lacks, and no quorum denies that."""
        others = [name for name, each in self.current.items() if not each.topic(topic.tag).kept]
        return len(others) < len(self.current) and not self._quorum.is_qualified(others)

    def fingerprint_of(self, name: str) -> str:
        """The identity of ``name``, the question's ``owner``. Raises ``UNKNOWN_OWNER`` and ``NO_QUORUM``."""
        if found := self.agreed(f"the identity of {name}", lambda each: each.owner_fingerprint):
            return found
        knowing: dict[str, list[str]] = defaultdict(list)
        for custodian, statement in self.current.items():
            for each in statement.owners:
                knowing[each].append(custodian)
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            f"the cluster has no owner {name}",
            expected=", ".join(sorted(each for each, names in knowing.items() if self._quorum.is_qualified(names))),
            actual=name,
            next_step="Correct the name, or ask the operators to add this owner.",
        )

    def reached(self, value: Callable[[LedgerStatement], int]) -> int:
        """The highest number that the current statements of a quorum reach, so that no liar can raise it. Or 0."""
        return self._quorum.reached({name: value(each) for name, each in self.current.items()})

    def lost_before(self) -> int:
        """When the cluster was restored with missing history, or 0. The question must have the topic ``LOSS``."""
        return self.reached(lambda statement: read_loss(statement.topic(LOSS.tag)))

    def confirmation(self, digest: str, *, restricts: bool = False, last_moment: int = 0) -> Confirmation:
        """What became of a change in the question. One that only ``restricts`` applies before it is decided."""
        missing = self._missing(lambda each: _why_not(each, digest, restricts=restricts))
        applied = self._stated(lambda each: _has(each, digest))
        if not missing:
            return Confirmation(ChangeOutcome.IN_FORCE, {}, applied=True)
        if self._stated(lambda each: digest in each.decided):
            return self._decided(missing)
        if last_moment and self._stated(lambda each: each.decided_time > last_moment and digest not in each.applied):
            return Confirmation(ChangeOutcome.FAILED, missing)
        return Confirmation(ChangeOutcome.UNKNOWN, missing, applied)

    def confirmation_as_newest(self, digest: str, *, restricts: bool = False) -> Confirmation:
        """As :meth:`confirmation`, for a change that holds a topic's whole value. The question must have its topic."""
        found = self.confirmation(digest, restricts=restricts)
        # A change stays in the ledger when a later one undoes it.
        later = [name for name, each in self.valid.items() if _is_replaced(each, digest)]
        if not later:
            return found
        return Confirmation(
            ChangeOutcome.UNKNOWN, {**found.missing, **dict.fromkeys(later, "a later change has replaced it")}
        )

    def absence(self, topic: Topic) -> Confirmation:
        """As :meth:`confirmation_as_newest`, for the fact that a topic in the question has no change."""
        missing = self._missing(lambda each: _why_not_absent(each, topic))
        if not missing:
            return Confirmation(ChangeOutcome.IN_FORCE, {}, applied=True)
        if any(each.topic(topic.tag).newest for each in self.valid.values()) or not self._stated(lambda _: True):
            return Confirmation(ChangeOutcome.UNKNOWN, missing)
        return self._decided(missing)

    def _missing(self, why_not: Callable[[LedgerStatement], str]) -> dict[str, str]:
        missing = {name: why for name, why in self.problems.items() if name not in self.valid}
        for name, each in self.valid.items():
            if why := why_not(each):
                missing[name] = why
            # The custodians of another roster were not asked.
            elif each.ledger_roster != self._roster:
                missing[name] = "the newest roster in its ledger is not yours"
            # They were not asked either, and could go on serving in another history.
            elif each.leaving:
                missing[name] = "the roster that removes or replaces a custodian is not committed yet"
            # It cannot tell the real log from a false one, so a continuation could make it forget the change.
            elif not each.decided_at and not each.decided_size:
                missing[name] = "it waits for its first decision in this ledger"
        return missing

    def _decided(self, missing: Mapping[str, str]) -> Confirmation:
        # A custodian that has not read it gets no new vouchers. A liar can only make this date later.
        by = max(each.time + each.max_decision_age for each in self.current.values())
        # It can only make this one earlier, but not 0: that means no date, and so no warning.
        as_of = max(1, min(each.decided_at for each in self.current.values()))
        return Confirmation(ChangeOutcome.DECIDED, missing, applied=True, everywhere_by=by, as_of=as_of)

    def _stated(self, holds: Callable[[LedgerStatement], bool]) -> bool:
        return self._quorum.is_qualified([name for name, each in self.current.items() if holds(each)])


def _has(statement: LedgerStatement, digest: str) -> bool:
    # A fork can still undo an undecided change that the custodian holds back.
    return digest in statement.applied and (digest in statement.decided or digest not in statement.held_back)


def _is_replaced(statement: LedgerStatement, digest: str) -> bool:
    return digest in statement.applied and all(each.newest != digest for each in statement.topics)


def _knows(statement: LedgerStatement, roster: str) -> bool:
    if roster == statement.roster:
        return True
    # Other changes are held back too, and a liar could name one of them as its roster.
    return roster == statement.ledger_roster and roster in statement.held_back


def _require_fresh(found: LedgerStatement, roster: Roster, question: Question) -> None:
    # The custodian's key may also be in use in another cluster.
    if found.cluster_id != roster.cluster_id:
        raise RefusedError(Reason.ROSTER, "its statement is for another cluster")
    # The coordinator could replay an older answer.
    if found.nonce != question.nonce:
        raise RefusedError(Reason.STALE, "its statement answers an earlier question")


def _require_answer(found: LedgerStatement, roster: str, question: Question) -> None:
    # A quorum of one roster need not have an honest member in common with the voters of another.
    if not _knows(found, roster):
        raise RefusedError(Reason.ROSTER, "it uses another roster")
    # The coordinator could ask about something else, so that silence looks like an answer.
    if (tuple(each.tag for each in found.topics), found.asked, found.subject, found.owner) != (
        question.topics,
        question.changes,
        question.subject,
        question.owner,
    ):
        raise RefusedError(Reason.STALE, "its statement answers another question")
    # The coordinator could keep a custodian from changes that the caller has already seen decided.
    if found.knows != question.history:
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
    # The coordinator could leave a topic's first change out of a continuation, and enter it after this answer.
    return "it keeps a change that the ledger has lost" if state.kept else ""


def _words(topic: Topic) -> str:
    return f"{topic.kind.replace('-', ' ')} {topic.name}".strip()

"""The one place that judges what became of a command's changes (docs/spec/changes.md, "What a command reports").

A command puts each of its parts into one :class:`CommandReport`. It does not judge them itself:
``tests/unit/cluster/test_report.py`` finds code that does.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Hashable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from enum import IntEnum
from types import TracebackType
from typing import Final, Self

from keyquorum.cluster.changes import ClusterChanges, Reading
from keyquorum_core.changes.agreement import HELD_BACK, ChangeOutcome, Confirmation, LedgerStatements
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.refusal_causes import grouped
from keyquorum_core.times import LAST_SECOND, utc

_LOG = logging.getLogger("keyquorum")
_STRENGTH: Final = (ChangeOutcome.FAILED, ChangeOutcome.UNKNOWN, ChangeOutcome.DECIDED, ChangeOutcome.IN_FORCE)


class RequiredOutcome(IntEnum):
    """How far a change must have come for its command to succeed."""

    LEDGER = 1
    """A quorum has it as a valid change."""
    DECISION = 2
    """No fork can undo it: it is decided, or every custodian applies its restriction."""
    EVERYONE = 3
    """It is in force at every custodian."""

    def is_met_by(self, found: Confirmation) -> bool:
        reached = {ChangeOutcome.IN_FORCE: RequiredOutcome.EVERYONE, ChangeOutcome.DECIDED: RequiredOutcome.DECISION}
        return self <= reached.get(found.outcome, RequiredOutcome.LEDGER if found.applied else 0)


@dataclass(frozen=True, slots=True)
class CommandChange:
    """One change of a command. ``what`` is the subject of a sentence about it."""

    what: str
    found: Confirmation
    error: KeyquorumError | None = None
    """Why the custodians' answer did not come, or why the change is void."""

    def reached(self, needs: RequiredOutcome) -> bool:
        """For a command whose next step depends on this part. Raises the part's error, if it has one."""
        if self.error is not None:
            raise self.error
        return needs.is_met_by(self.found)


class CommandReport:
    """Collects the parts of one command, and reports the weakest when its ``with`` block ends.

    It raises ``reason``, with ``step`` as the next step, unless every part has what the command ``needs``. Otherwise it
    logs a warning unless every part is in force. Without ``warns`` it does not: that is for changes which have their
    whole effect through their place in the ledger. An exception of the block itself passes unchanged.
    """

    def __init__(
        self, needs: RequiredOutcome, step: str, *, warns: bool = True, reason: Reason = Reason.NO_QUORUM
    ) -> None:
        self._needs, self._step, self._warns, self._reason = needs, step, warns, reason
        self._parts: dict[Hashable, CommandChange] = {}
        self._unchanged: list[Confirmation] = []
        self._entered = b""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            return
        part = self._weakest()
        if not part.reached(self._needs):
            details = {**part.found.missing, "outcome": str(part.found.outcome)}
            message = f"{part.what} {in_words(part.found)}"
            if self._has_failed_partly(part):
                message = f"a part of {message}. Other parts can be in force"
            raise UnavailableError(self._reason, message, next_step=self._step, details=details)
        if self._warns and not RequiredOutcome.EVERYONE.is_met_by(part.found):
            _LOG.warning("warning: %s %s%s", part.what, in_words(part.found), self._left_open())

    @property
    def is_empty(self) -> bool:
        """Whether the command has found no part. Such a report is never a success."""
        return not self._parts

    @property
    def decided(self) -> bool:
        """Whether no fork can undo any part."""
        return RequiredOutcome.DECISION.is_met_by(self._weakest().found)

    @property
    def last_committed(self) -> str:
        """The digest of the part that was entered last. Empty unless all parts are decided."""
        from keyquorum_core.changes.rules import name_of

        return name_of(self._entered).digest if self._entered and self.decided else ""

    def require(self, needs: RequiredOutcome, step: str) -> None:
        """The command has found that it needs more."""
        if needs > self._needs:
            self._needs, self._step = needs, step

    async def enter(
        self, changes: ClusterChanges, content: bytes, what: str, *, restricts: bool = False, topic: Topic | None = None
    ) -> CommandChange:
        """Have a signed change entered. An error becomes its outcome, so that the command goes on with the next part.

        A change that holds the whole value of a ``topic`` takes the place of an earlier part about that topic."""
        self._entered = content
        try:
            return self._add(CommandChange(what, await changes.enter(content, restricts=restricts)), topic)
        except KeyquorumError as error:
            return self._add(CommandChange(what, not_known("no answer", error.message), error), topic)

    async def enter_as_newest(
        self, changes: ClusterChanges, content: bytes, what: str, topic: Topic, *, restricts: bool = False
    ) -> Reading:
        """For a command whose only part is this change, which must be the newest of its topic. Raises its error."""
        digest, reading = await changes.hand_in(content, [topic], restricts=restricts)
        self.take(reading.statements, digest, what, restricts=restricts, topic=topic)
        return reading

    def take(
        self,
        statements: LedgerStatements,
        digest: str,
        what: str,
        *,
        restricts: bool = False,
        topic: Topic | None = None,
    ) -> CommandChange:
        """A part that this command did not enter: someone else did.

        The question must have ``digest`` and ``topic``. With a ``topic``, no custodian may know a later change."""
        judge = statements.confirmation if topic is None else statements.confirmation_as_newest
        return self._add(CommandChange(what, judge(digest, restricts=restricts)), topic)

    async def unchanged(
        self, changes: ClusterChanges, topic: Topic, digest: str, what: str, *, restricts: bool = False
    ) -> None:
        """A part with nothing to change, because a quorum has stated ``digest`` as the newest change, or none.

        That quorum could be stale. So this gets the outcome of that change, from all custodians."""
        with self.attempt():
            statements = (await changes.ask([topic], [digest] if digest else [])).statements
            if digest:
                part = self.take(statements, digest, what, restricts=restricts, topic=topic)
            else:
                part = self._add(CommandChange(what, statements.absence(topic)), topic)
            self._unchanged.append(part.found)

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """For what a command reads or signs to find further parts. An error ends only this block, and is reported."""
        try:
            yield
        except KeyquorumError as error:
            self._add(CommandChange("a part", not_known("no answer", error.message), error), None)

    @contextmanager
    def explaining(self, part: CommandChange) -> Iterator[None]:
        """For finding out why a part falls short. An error of this block is reported in place of its outcome."""
        try:
            yield
        except KeyquorumError as error:
            key = next(key for key, each in self._parts.items() if each is part)
            self._parts[key] = CommandChange(part.what, not_known("no answer", error.message), error)

    def _has_failed_partly(self, part: CommandChange) -> bool:
        # Several parts can have one subject. The coordinator could enter one of them, and let another one fail.
        outcomes = {each.found.outcome for each in self._parts.values() if each.what == part.what}
        return ChangeOutcome.FAILED in outcomes and len(outcomes) > 1

    def _left_open(self) -> str:
        # A stale quorum could hide a change. Where the command has entered nothing, no date ends that one.
        return left_open(weakest(*self._unchanged)) if self._unchanged else ""

    def _add(self, part: CommandChange, topic: Topic | None) -> CommandChange:
        key = object() if topic is None else topic.tag
        earlier = self._parts.get(key)
        # The coordinator could enter one attempt in secret, and let the next one fail.
        if (
            part.found.outcome is ChangeOutcome.FAILED
            and earlier is not None
            and earlier.found.outcome is ChangeOutcome.UNKNOWN
        ):
            part = replace(part, found=replace(part.found, outcome=ChangeOutcome.UNKNOWN))
        self._parts[key] = part
        return part

    def _weakest(self) -> CommandChange:
        # A stale quorum could make a command believe that there is nothing to do.
        if not self._parts:
            return CommandChange("the command's change", not_known("custodians", "they were not asked"))
        part = min(self._parts.values(), key=lambda each: _strength(each.found))
        if part.error is not None:
            return part
        return replace(part, found=weakest(*(each.found for each in self._parts.values() if each.error is None)))


@dataclass(frozen=True, slots=True)
class PartsReader:
    """Reads what decides which further parts a command has. If the report is going to say that they are decided, a
    reading has every change that was decided before the command began."""

    report: CommandReport
    changes: ClusterChanges
    entering: asyncio.Task[None] | None = None
    """The first part, if the command reads meanwhile."""

    async def read(self, topics: Iterable[Topic], *, contents: bool = False) -> Reading:
        reading = await self.changes.read(topics := tuple(topics), contents=contents)
        if _is_unanimous(reading.statements):
            return reading
        if self.entering is not None:
            await asyncio.wait([self.entering])
        # A stale quorum could hide a transfer, and so the identity under which a right goes on.
        if digest := self.report.last_committed:
            with self.report.attempt():
                reading = await self.changes.after(digest).read(topics, contents=contents)
        return reading


@dataclass(slots=True)
class WarningReader:
    """For a command that enters nothing, and relies on what the ledger lacks. A stale quorum could hide ``what``, so
    this warns once unless all custodians agree on every reading."""

    changes: ClusterChanges
    what: str
    _has_warned: bool = False

    async def read(self, topics: Iterable[Topic], *, contents: bool = False) -> Reading:
        reading = await self.changes.read(topics, contents=contents)
        if not self._has_warned and not _is_unanimous(reading.statements):
            self._has_warned = True
            _LOG.warning(
                "warning: not all custodians answer alike, so %s may be hidden. Repeat the command when they do",
                self.what,
            )
        return reading


def _is_unanimous(statements: LedgerStatements) -> bool:
    answers = {tuple(one.newest for one in each.topics) for each in statements.valid.values()}
    return not statements.problems and len(answers) <= 1


def weakest(first: Confirmation, *others: Confirmation) -> Confirmation:
    """The outcome of several changes together. It names each custodian that lacks any of them."""
    order = sorted((first, *others), key=_strength)
    missing = {name: why for each in reversed(order) for name, why in each.missing.items()}
    return replace(order[0], missing=missing, as_of=min((each.as_of for each in order if each.as_of), default=0))


def _strength(found: Confirmation) -> tuple[int, bool, int]:
    return _STRENGTH.index(found.outcome), found.applied, -found.everywhere_by


def newest_outcome(statements: LedgerStatements, digest: str, *, restricts: bool = False) -> Confirmation:
    """For a command that only shows whether a document is the one in force. The question must have its topic."""
    return statements.confirmation_as_newest(digest, restricts=restricts)


def absence_outcome(statements: LedgerStatements, topic: Topic) -> Confirmation:
    """As :func:`newest_outcome`, for a topic in which a quorum has stated no change."""
    return statements.absence(topic)


def not_known(who: str, why: str) -> Confirmation:
    """The outcome of a change about which there are no statements."""
    return Confirmation(ChangeOutcome.UNKNOWN, {who: why})


def left_open(found: Confirmation) -> str:
    """What follows :func:`in_words` if the command has only read the change. Empty if the outcome has no date."""
    if not found.as_of:
        return ""
    date = f"{utc(min(found.as_of, LAST_SECOND))} UTC"
    return f". This does not cover a change that was committed after {date}: repeat the command when all answer"


def in_words(found: Confirmation) -> str:
    """What became of a change, as the end of a sentence about it."""
    missing = "; ".join(f"{', '.join(names)}: {why}" for names, why in grouped(found.missing))
    if found.outcome is ChangeOutcome.IN_FORCE:
        return "is in force now"
    if found.outcome is ChangeOutcome.DECIDED:
        date = f"{utc(min(found.everywhere_by, LAST_SECOND))} UTC"
        where = f"everywhere by {date}"
        # No date binds an admin, and a custodian with its own `policy_signers` never uses the operators' policy.
        if HELD_BACK in found.missing.values():
            where = f"by {date} where no admin holds it back,"
        return f"is committed, and in force {where} if all have the same `max_decision_age` ({missing})"
    if found.outcome is ChangeOutcome.FAILED:
        return "has failed: it did not enter the ledger in time"
    if found.applied:
        return f"is in the ledger, but not committed yet ({missing})"
    return f"is not known to be in the ledger ({missing})"


def review_steps(custodians: Iterable[str]) -> list[str]:
    """Sentences about custodians that hold a document back. They do not state whether their admins review."""
    return [
        f"Not installed yet at {', '.join(sorted(custodians))}. With `--accept automatic`, that takes some seconds",
        "With `--accept review`, the admin runs: keyquorum-custodian review --dir DIR",
        "If it lasts, `keyquorum-custodian status` says what is missing",
    ]

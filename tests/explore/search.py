"""Searches every order in which a hostile coordinator can deliver the messages of some ceremonies to three custodians.

"2 of 3": two custodians are honest and run the real code (:mod:`machine`). The third is corrupt: it takes part in
everything, forgets what it signed, and hands its answers to the coordinator. The coordinator can deliver, repeat, drop
and mix what it was ever given, and cancel. It enters complete certificates and the next roster into the ledger in any
order, and chooses when each custodian reads them and learns that they are committed. All joint states of the honest
custodians are visited; in each, the promises are checked.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from keyquorum_core.errors import KeyquorumError
from tests.explore.histories import Entry, Histories, History, newest_roster
from tests.explore.machine import Answer, Machine, State
from tests.explore.messages import Move, Written

__all__ = ["Joint", "Search", "Violation"]


class Violation(AssertionError):
    """A promise is broken. The text says which, and by which moves."""


class Joint(NamedTuple):
    """The honest custodians' states, and what else the coordinator has.

    ``kept`` has answers from custodians that have since lost their disk. ``statement`` is a recovery statement.
    """

    states: tuple[State, ...]
    history: History = ()
    kept: frozenset[Answer] = frozenset()
    statement: bytes = b""

    def put(self, place: int, state: State) -> Joint:
        """Return a copy in which one custodian has another state. An entry exists once a custodian has read it."""
        states = *self.states[:place], state, *self.states[place + 1 :]
        return Joint(states, max(self.history, state.view.read, key=len), self.kept, self.statement)

    @property
    def answered(self) -> frozenset[Answer]:
        """All that honest custodians ever answered."""
        return self.kept.union(*(state.answered for state in self.states))


class Search:
    """A search in which ``honest`` run the real code. ``moves`` has all messages that can be sent, by ceremony."""

    def __init__(
        self,
        histories: Histories,
        honest: Sequence[Machine],
        moves: Mapping[str, Sequence[Move]],
        written: Sequence[Written],
    ) -> None:
        self._histories = histories
        self._honest = honest
        names = {machine.name for machine in honest}
        self._moves = [
            (f"{ceremony} {move.name}", move, frozenset(need for need in move.needs if need[0] in names))
            for ceremony, listed in moves.items()
            for move in listed
        ]
        self._certificates = [
            (each, frozenset(answer for answer in each.answered("confirm") if answer[0] in names)) for each in written
        ]
        self._known: dict[tuple[State, int], State] = {}
        self._accepted: set[str] = set()

    def run(self, limit: int = 1_000_000) -> int:
        """Visit every joint state; returns how many there are. Raises :class:`Violation`."""
        start = Joint(tuple(machine.opened[0] for machine in self._honest))
        came: dict[Joint, tuple[Joint, str] | None] = {start: None}
        waiting = deque([start])
        while waiting:
            joint = waiting.popleft()
            for what, following in self._events(joint):
                if following not in came:
                    came[following] = joint, what
                    broken = self._broken(following)
                    if broken:
                        raise Violation(f"{broken}, after {self._story(came, following)}")
                    waiting.append(following)
            if len(came) > limit:
                raise AssertionError(f"more than {limit} states")
        unused = [label for label, move, _ in self._moves if not move.never and label not in self._accepted]
        assert not unused, "the search reaches no state in which these messages are accepted"
        return len(came)

    def _events(self, joint: Joint) -> Iterator[tuple[str, Joint]]:
        """Everything that can happen next, and what it leads to."""
        answered = joint.answered
        ready = [number for number, (_, _, needs) in enumerate(self._moves) if needs <= answered]
        for place, (machine, state) in enumerate(zip(self._honest, joint.states, strict=True)):
            for number in ready:
                after = self._after(machine, state, number)
                if after is not state:
                    yield f"{machine.name}: {self._moves[number][0]}", joint.put(place, after)
            for what, roster, history, committed in self._showings(joint, machine, state):
                yield f"{machine.name} {what}", joint.put(place, machine.show(state, roster, history, committed))

    def _showings(self, joint: Joint, machine: Machine, state: State) -> Iterator[tuple[str, int, History, bool]]:
        """What can change a custodian's view: each event with the arguments of :meth:`Machine.show`."""
        roster, read, committed, is_current = state.view
        for entry in joint.history[len(read) : len(read) + 1] or self._new_entries(joint):
            yield f"reads {entry.name}", roster, (*read, entry), False
        if committed != read or not is_current:
            yield "gets all cosignatures", roster, read, True
        if roster + 1 < len(machine.opened):
            yield "installs the next roster", roster + 1, read, False

    def _new_entries(self, joint: Joint) -> Iterator[Entry]:
        """What the coordinator can add to the ledger."""
        yield from self._complete_certificates(joint)
        if newest_roster(joint.history) + 1 < len(self._histories.committees):
            yield self._histories.next_roster(joint.history)

    def _complete_certificates(self, joint: Joint) -> Iterator[Entry]:
        answered = joint.answered
        for written, signed in self._certificates:
            if signed <= answered and written.entry not in joint.history:
                yield written.entry

    def _after(self, machine: Machine, state: State, number: int) -> State:
        known = self._known.get((state, number))
        if known is None:
            label, move, _ = self._moves[number]
            known, answer = machine.act(state, move.to(machine.name))
            if not isinstance(answer, KeyquorumError):
                if move.never:
                    raise Violation(f"{machine.name} accepted what it must refuse: {label}")
                self._accepted.add(label)
            self._known[state, number] = known
        return known

    def _broken(self, joint: Joint) -> str:
        """Which promise does not hold in this joint state; empty when all do."""
        epochs: dict[int, set[str]] = {}
        for state in joint.states:
            for number, ceremony_id, _ in state.rows("epochs"):
                epochs.setdefault(number, set()).add(ceremony_id)
        answered = joint.answered
        for written, signed in self._certificates:
            if signed <= answered:  # the certificate can be complete
                epochs.setdefault(written.plan.epoch, set()).add(written.id)
        for number, made_by in epochs.items():
            if len(made_by) > 1:
                return f"epoch {number} was made {len(made_by)} times"
        for written, signed in self._certificates:
            for machine, state in zip(self._honest, joint.states, strict=True):
                has_seeds = any(row[0] == written.id for row in state.rows("seeds"))
                if signed <= answered and state.answered & signed and not has_seeds:
                    return f"{machine.name} lost its seeds of epoch {written.plan.epoch}"
                if written.entry not in state.view.committed and any(r[1] == written.id for r in state.rows("epochs")):
                    return f"{machine.name} uses epoch {written.plan.epoch} before it is committed"
        return ""

    @staticmethod
    def _story(came: dict[Joint, tuple[Joint, str] | None], joint: Joint) -> str:
        moves = []
        while (step := came[joint]) is not None:
            joint, move = step
            moves.append(move)
        return "; ".join(reversed(moves))

"""Searches every order in which a hostile coordinator can deliver the messages of some ceremonies to three custodians.

"2 of 3": two custodians are honest and run the real code (:mod:`machine`). The third is corrupt: it takes part in
everything, forgets what it signed, and hands its answers to the coordinator. The coordinator can deliver, repeat, drop
and mix what it was ever given, and cancel. All joint states of the honest custodians are visited; in each, the promises
are checked.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from keyquorum_core.errors import KeyquorumError
from tests.explore.machine import Answer, Machine, State
from tests.explore.messages import Move, Written

__all__ = ["Joint", "Search", "Violation"]


class Violation(AssertionError):
    """A promise is broken. The text says which, and by which moves."""


class Joint(NamedTuple):
    """The honest custodians' states, and what else the coordinator has.

    ``kept`` has answers from custodians that have since lost their disk. ``word`` is a testimony.
    """

    states: tuple[State, ...]
    kept: frozenset[Answer] = frozenset()
    word: bytes = b""

    def put(self, place: int, state: State) -> Joint:
        """Return a copy in which one custodian has another state."""
        return self._replace(states=(*self.states[:place], state, *self.states[place + 1 :]))

    @property
    def answered(self) -> frozenset[Answer]:
        """All that honest custodians ever answered."""
        return self.kept.union(*(state.answered for state in self.states))


class Search:
    """A search in which ``honest`` run the real code. ``moves`` has all messages that can be sent, by ceremony."""

    def __init__(
        self, honest: Sequence[Machine], moves: Mapping[str, Sequence[Move]], written: Sequence[Written]
    ) -> None:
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
        self.calls = 0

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
        return len(came)

    def _events(self, joint: Joint) -> Iterator[tuple[str, Joint]]:
        """Everything that can happen next, and what it leads to."""
        answered, newest = joint.answered, self._newest(joint)
        ready = [number for number, (_, _, needs) in enumerate(self._moves) if needs <= answered]
        for place, (machine, state) in enumerate(zip(self._honest, joint.states, strict=True)):
            for number in ready:
                after = self._after(machine, state, number)
                if after is not state:
                    yield f"{machine.name}: {self._moves[number][0]}", joint.put(place, after)
            if state.roster < newest and state.roster + 1 != machine.restored:
                yield f"{machine.name}: follows the next roster", joint.put(place, machine.follow(state))

    def _newest(self, joint: Joint) -> int:
        """The last roster that the operators have signed."""
        return len(self._honest[0].opened) - 1

    def _after(self, machine: Machine, state: State, number: int) -> State:
        known = self._known.get((state, number))
        if known is None:
            self.calls += 1
            label, move, _ = self._moves[number]
            known, answer = machine.act(state, move.to(machine.name))
            if move.never and not isinstance(answer, KeyquorumError):
                raise Violation(f"{machine.name} accepted what it must refuse: {label}")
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
            if signed <= answered:
                for machine, state in zip(self._honest, joint.states, strict=True):
                    if state.answered & signed and not any(row[0] == written.id for row in state.rows("seeds")):
                        return f"{machine.name} lost its seeds of epoch {written.plan.epoch}"
        return ""

    @staticmethod
    def _story(came: dict[Joint, tuple[Joint, str] | None], joint: Joint) -> str:
        moves = []
        while (step := came[joint]) is not None:
            joint, move = step
            moves.append(move)
        return "; ".join(reversed(moves))

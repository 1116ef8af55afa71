"""Finds out which custodians agree with each other, and what that proves.

Sets of custodians are bit masks, as in :meth:`Quorum.mask`. All results assume that the custodians that lie are not a
quorum. Every quorum therefore has an honest member.
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.quorum import Quorum

_MAX_STEPS: Final = 20_000  # steps of one search: a fraction of a second


def confirms(quorum: Quorum, custodians: int) -> bool:
    """Whether the agreement of these custodians proves that a new key is right.

    It does if, for each seed, those of them that hold the seed are a quorum. Then the others are still a quorum,
    whichever unqualified set of them lies.
    """
    return all(quorum.is_qualified_mask(custodians & ~outside) for outside in quorum.unqualified_masks)


class Disputes:
    """Records which custodians contradict each other: they reported different values for a seed that both hold."""

    def __init__(self, quorum: Quorum) -> None:
        self._quorum = quorum
        self._against: dict[int, int] = {}

    def __bool__(self) -> bool:
        return bool(self._against)

    def add(self, one: int, other: int) -> None:
        """Record that two custodians contradict each other. Each is a mask with one bit."""
        self._against[one] = self._against.get(one, 0) | other
        self._against[other] = self._against.get(other, 0) | one

    def liars(self) -> int:
        """The custodians that are proven to lie: a quorum contradicts each of them, and one of its members is honest.

        The members can contradict a custodian on different seeds. If the custodians found are a quorum themselves, more
        custodians lie than the rule allows, and the result is 0.
        """
        found = sum(one for one, others in self._against.items() if self._quorum.is_qualified_mask(others))
        return 0 if self._quorum.is_qualified_mask(found) else found

    def open(self, liars: int) -> int:
        """The custodians in disputes between two custodians that are not ``liars``. At least one side of each lied."""
        return sum(one for one, others in self._against.items() if not one & liars and others & ~liars)

    def agreeing(self, among: int, most: int) -> tuple[list[int], bool]:
        """Find qualified sets of custodians from ``among`` that do not contradict each other.

        Returns the sets, the largest first, and whether these are all. Sets that another custodian could join are left
        out. The search stops after ``most`` sets.

        This is a search for vertex covers: it takes the custodian with the most disputes, and either excludes it or
        keeps it and excludes its opponents.
        """
        found: set[int] = set()
        pending = [among] if self._quorum.is_qualified_mask(among) else []
        for _ in range(_MAX_STEPS):
            if not pending or len(found) == most:
                break
            rest = pending.pop()
            worst, degree = 0, 0
            for one, others in self._against.items():
                if one & rest and (others & rest).bit_count() > degree:
                    worst, degree = one, (others & rest).bit_count()
            if worst:
                smaller = (rest & ~self._against[worst], rest & ~worst)
                pending += [each for each in smaller if self._quorum.is_qualified_mask(each)]
            elif rest not in found and not self._can_grow(rest, among):
                found.add(rest)
        return sorted(found, key=lambda each: (-each.bit_count(), each)), not pending

    def _can_grow(self, rest: int, among: int) -> bool:
        return any(
            (among & ~rest) >> position & 1 and not self._against.get(1 << position, 0) & rest
            for position in range(len(self._quorum.ids))
        )

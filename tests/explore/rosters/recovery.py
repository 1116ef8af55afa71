"""Checks that honest operators, admins and an honest coordinator bring a cluster back, whatever happened before.

Every voter of the newest roster then cosigns one history, and all other voters are gone. So each custodian recovers on
its own, and only its memory matters.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from tests.explore.rosters.adapter import Memory, Result, Rules, Shown, ledger_entry_of
from tests.explore.rosters.chains import Link, Voter, mask
from tests.explore.rosters.custodian import EVERYONE, Fork, Support, installing, steps


class DeadEnd(NamedTuple):
    last: Link
    me: Voter
    memory: Memory
    waits: str

    def __str__(self) -> str:
        memory = self.memory
        known = memory.decided // 2 or (memory.earlier.number + 1 if memory.earlier else "none")
        return (
            f"{self.last.title}: {self.me} does not serve. It had roster {memory.installed.number + 1}, and the last"
            f" that it saw decided was {known}. {self.waits}"
        )


def memories(rules: Rules, last: Link, me: Voter) -> set[Memory]:
    """Everything that ``me`` can have on its disk. A fork gives no other memory than one history does."""
    fork = Fork(last.log, ledger_entry_of(last) + 2)
    support = Support(stopped=EVERYONE, words=(EVERYONE,) * len(last.chain))
    return {step.memory for step in steps(rules, last, me, fork, support, last.log)}


def with_newest(rules: Rules, last: Link, me: Voter, memory: Memory, **shown) -> Result:
    """``me`` installs the newest roster, whose voters cosign everything. Nobody has confirmed a roster."""
    sizes = tuple((each, ledger_entry_of(last) + 2) for each in last.voters)
    # No handover leads over two renewals, so an admin that has missed both must take the first keys as lost.
    stopped = EVERYONE & ~last.members | mask(each for each, count in last.renewals.items() if count > 1)
    honest = Shown(last, sizes, mask(last.voters), stopped, ())
    return rules.run(me, installing(memory, last, last), honest._replace(**shown))


def stuck(rules: Rules, last: Link, then: str = "") -> Iterator[DeadEnd]:
    """The memories with which a custodian does not serve under the newest roster, or under a further one that takes
    the steps ``then``."""
    final = last.then(then) if then else last
    for me, *_ in last.kinds:
        if me in last.custodians:
            for memory in sorted(memories(rules, last, me), key=lambda each: (each.installed.number, each.decided)):
                if not (result := with_newest(rules, final, me, memory)).serves:
                    yield DeadEnd(final, me, memory, result.waits)


def has_missed_its_voters(found: DeadEnd) -> bool:
    """A limit of the design: a roster that it must still decide has lost both a witness and a custodian."""
    known = found.memory.decided // 2 - 1 if found.memory.decided else 0
    return any(
        set(link.witnesses) - set(found.last.witnesses)
        and any(each not in found.last.custodians or found.last.renewals.get(each, 0) > 1 for each in link.custodians)
        for link in found.last.chain[known:]
    )

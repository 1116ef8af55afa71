"""Everything that one honest custodian can come to believe, if it gets certain cosignatures.

Cosigning does not depend on what a custodian takes as decided. So once it is fixed what each voter cosigns and
confirms, each custodian can be searched alone.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from tests.explore.rosters.adapter import Memory, Result, Rules, Shown, ledger_entry_of
from tests.explore.rosters.chains import Link, Voter

EVERYONE = (1 << 16) - 1


class Fork(NamedTuple):
    """The log with this number has two branches, which share only their first ``size`` leaves. Both can have all later
    rosters. Earlier logs have one history."""

    log: int
    size: int
    older_runs: bool = False
    """Whether a custodian still runs with the roster from before the upgrade."""


class Support(NamedTuple):
    """What the others do for one branch, as masks. A custodian can be shown less, so more never hurts an attack."""

    branch: int = 0
    """They cosign it. All others cosign only the shared leaves."""
    later: int = 0
    """They cosign its continuations."""
    fresh: int = 0
    """They still cosign the custodian's last view."""
    stopped: int = 0
    """Their operators say that they are stopped for good."""
    words: tuple[int, ...] = ()
    """For each roster, those that confirm it."""


class Step(NamedTuple):
    before: Step | None
    memory: Memory
    shown: Shown
    result: Result

    def __str__(self) -> str:
        memory, shown = self.memory, self.shown
        signers = " ".join(str(voter) for voter, size in shown.sizes if size > ledger_entry_of(shown.newest))
        confirmed = " ".join(str(number + 1) for number, said in enumerate(shown.words or ()) if said.bit_count() > 1)
        text = (
            f"has roster {memory.installed.number + 1}, reads log {memory.installed.log + 1} up to roster"
            f" {shown.newest.number + 1} ({signers or 'nobody'} cosigned that"
            f"{'' if shown.handovers else '; no handover'}{confirmed and '; confirmations of '}{confirmed}),"
            f" takes {self.result.decided} leaves as decided"
        )
        return text if self.before is None else f"{self.before}; {text}"


def steps(rules: Rules, last: Link, me: Voter, fork: Fork, support: Support, log: int) -> Iterator[Step]:
    """Every order in which ``me`` installs rosters, up to those of ``log``, and reads more of their logs."""
    return walk(rules, last, me, log, lambda memory, newest: _views(last, memory, newest, fork, support))


def walk(
    rules: Rules, last: Link, me: Voter, log: int, views: Callable[[Memory, Link], Iterable[Shown]]
) -> Iterator[Step]:
    """Like :func:`steps`. ``views`` gives what the coordinator can show of a log that ends after a certain roster."""
    own = [link for link in last.chain if me in link.custodians and link.log <= log]
    if not own:
        return
    upgraded = not last.chain[0].by_ledger
    # A newcomer can get the older roster from a ceremony or its backup.
    older = (True,) if upgraded and own[0].number == 0 else (False, True) if upgraded else (False,)
    queue = deque((Memory(link, has_older=has), None) for link in own for has in older)
    seen = {memory for memory, _ in queue}
    while queue:
        memory, before = queue.popleft()
        installed = memory.installed
        found = [(installing(memory, link, last), before) for link in own if link.number > installed.number]
        # A limit of the design: a custodian with an older roster cannot read the new one that it cosigns.
        for newest in last.chain[max(0, memory.decided // 2 - 1) :] if installed.by_ledger else [installed]:
            for shown in views(memory, newest):
                step = Step(before, memory, shown, rules.run(me, memory, shown))
                yield step
                # Only the last decided roster matters for what follows.
                if installed.by_ledger and step.result.decided > ledger_entry_of(newest):
                    found.append((memory._replace(decided=ledger_entry_of(newest) + 1), step))
        for each in found:
            if each[0] not in seen:
                seen.add(each[0])
                queue.append(each)


def installing(memory: Memory, link: Link, last: Link) -> Memory:
    if link.log == memory.installed.log:
        return memory._replace(installed=link)
    earlier = last.chain[memory.decided // 2 - 1] if memory.decided else memory.earlier
    return Memory(link, 0, True, earlier, memory.has_older)


def _views(last: Link, memory: Memory, newest: Link, fork: Fork, support: Support) -> Iterator[Shown]:
    installed = memory.installed
    log, read, sizes = installed.log, ledger_entry_of(newest) + 2, []
    whole = EVERYONE if log < fork.log else support.branch if log == fork.log else support.later
    for voter in installed.voters:
        size = read if voter.bit & whole else min(read, fork.size) if log == fork.log else 0
        # Its successor's roster was signed after it had lost its disk.
        if voter in last.lost and voter.bit & ~support.fresh:
            size = min(size, ledger_entry_of(last.chain[last.lost[voter]]))
        if size:
            sizes.append((voter, size))
    words = None if memory.decided else support.words[: installed.number + 1]
    shown = Shown(newest, tuple(sizes), support.fresh, support.stopped, words, fork.older_runs)
    yield shown
    if max(installed, newest, key=ledger_entry_of).renewals:
        yield shown._replace(handovers=False)

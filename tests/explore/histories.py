"""The ledger histories that the coordinator can write during a search of ceremonies.

A search follows one history at a time, and the coordinator has every cosignature for it. ``test_rosters.py`` and
``test_ledger_model.py`` search forks and withheld cosignatures.
"""

from dataclasses import dataclass
from functools import cache, reduce

from keyquorum_core.changes.commit_declarations import CommitDeclaration
from keyquorum_core.changes.rules import NO_HISTORY, ledger_entry_of, next_history
from tests.support.scenes.transitions import approve, asked


@dataclass(frozen=True, eq=False)
class Entry:
    """Changes that enter the ledger together. If ``roster`` is not 0, they begin with the roster of that number."""

    name: str
    contents: tuple[bytes, ...]
    roster: int = 0


History = tuple[Entry, ...]
"""The entries after those that all custodians have committed at the start."""


def newest_roster(history):
    return max((entry.roster for entry in history), default=0)


class Histories:
    """``committees`` has the open custodians under each roster. All have the same ledger so far."""

    def __init__(self, committees):
        self.committees = committees
        self._now = int(committees[0].clock())
        self.next_roster = cache(self._next_roster)
        self._log = cache(self._build_log)
        self._cosigned = cache(lambda history, roster: self._log(history, roster).cosigned())

    def _next_roster(self, history):
        """The entry of the next roster, with the remaining custodians' declarations that it is committed."""
        number = newest_roster(history) + 1
        before, committee = self.committees[number - 1 : number + 1]
        leaves = (*self._leaves(history), ledger_entry_of(committee.roster_envelope, self._now).to_bytes())
        digest = reduce(next_history, leaves, NO_HISTORY)
        declarations = (
            CommitDeclaration(digest, node.identity.public.fingerprint).sign(node.identity, committee.roster, self._now)
            for name, node in committee.nodes.items()
            if node.identity.public == before.roster.custodian(name).identity
        )
        return Entry(f"roster {number + 1}", (committee.roster_envelope, *declarations), number)

    def _leaves(self, history):
        log = self._log(history, 0)
        return log.tail(log.size).leaves

    def _build_log(self, history, roster):
        committee = self.committees[roster]
        log = committee.ledger.copy(committee.clock)
        for entry in history:
            for content in entry.contents:
                log.enter(content)
        return log

    def show(self, node, roster, history, *, committed):
        """Show the history to a custodian that has this roster installed. Its admin confirms every loss."""
        log = self._log(history, roster)
        node.witness.update(log.update(node.witness.size))
        if committed:
            node.witness.update(log.update(log.size, cosigned=self._cosigned(history, roster)))
            if asked(node, "lost-custodian"):
                approve(node, "lost-custodian")
                node.reader.settle()

    def committed_part(self, node, history):
        size = node.changes.committed_size
        while history and self._log(history, 0).size > size:
            history = history[:-1]
        return history

"""Signs this custodian's declaration that a roster is committed (docs/spec/ledger.md, "New rosters", rule 7)."""

from __future__ import annotations

from collections.abc import Callable

from keyquorum_core.changes.commit_declarations import CommitDeclaration
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_custodian.decide.transitions import roster_rules
from keyquorum_custodian.ledger.changes import LedgerChanges


class CommitDeclarations:
    """``roster`` is the installed one. Use it only from the keystore's thread."""

    def __init__(self, roster: Roster, changes: LedgerChanges, identity: Identity, clock: Callable[[], float]) -> None:
        self._roster = roster
        self._changes = changes
        self._identity = identity
        self._clock = clock
        self._signed: tuple[CommitDeclaration, bytes] | None = None

    def offers(self) -> list[bytes]:
        """Return the declaration for the newest committed roster, until the ledger has it. Raises ``STORAGE``."""
        committed = self._changes.at(ROSTER.tag, self._changes.committed_size)
        newest = self._changes.roster
        # Version 1 has no earlier voters, so no newcomer needs a declaration for it.
        if committed is None or newest is None or ROSTER.read(committed) == 1:
            return []
        me = self._identity.public
        declaration = self._changes.commit_declaration(committed, me)
        # Each content enters the ledger only once, so it must not come while the ledger's roster lacks these keys.
        if self._changes.has(declaration.topic) or all(custodian.identity != me for custodian in newest.custodians):
            return []
        if self._signed is None or self._signed[0] != declaration:
            if roster_rules.rule_7_why_not_declared(peek_roster(committed.content), self._roster):
                return []
            self._signed = declaration, declaration.sign(self._identity, newest, int(self._clock()))
        return [self._signed[1]]

"""Stops a custodian whose ledger and folder have two rosters of one version (docs/spec/roster.md).

All other checks compare only the versions of rosters, so they would not see what the ledger's roster withdraws.
"""

from __future__ import annotations

from functools import cached_property
from typing import Final

from keyquorum_core.changes.rules import judge
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges

_PROBLEM: Final = "two rosters of one version were signed: the ledger has one, and this custodian installed the other"
_NEXT_STEP: Final = 'Tell the operators; see "Two rosters of one version" in docs/guides/operator/rosters.md.'
_DECIDED: Final = """
SELECT digest FROM ledger_reading CROSS JOIN change_topics USING (log) JOIN changes USING (log, leaf_index)
WHERE tag = ? AND means = ? AND leaf_index < decided AND digest <> ?
"""


def require_no_committed_rival(keystore: Keystore, roster: Roster) -> None:
    """Call this before a roster is stored as used. Raises :class:`RefusedError` (``ROSTER``), and ``STORAGE``."""
    # The custodian could never go back, and no continuation can leave out a decided roster.
    if found := keystore.select(_DECIDED, ROSTER.tag, str(roster.version), roster.digest):
        raise RefusedError(
            Reason.ROSTER,
            f"the ledger has committed another roster of version {roster.version} than the one in this folder",
            expected=str(found[0][0]),
            actual=roster.digest,
            next_step=_NEXT_STEP,
        )


class Rivals:
    """Compares the ledger's rosters with the installed one and its predecessors. Methods raise ``STORAGE``."""

    def __init__(self, keystore: Keystore, changes: LedgerChanges) -> None:
        self._keystore = keystore
        self._changes = changes
        self._is_next = False

    def stops_at(self, leaf: ChangeEntry, content: bytes) -> bool:
        """Whether the next change is a rival. It stays unread and uncosigned, so a continuation can leave it out."""
        if leaf.kind != ROSTER.kind:
            return False
        try:
            effect = judge(leaf, content, self._changes)
        except KeyquorumError as error:
            if error.reason is Reason.STORAGE:
                raise
            return False
        self._is_next = self._is_rival(ROSTER.read(effect), effect.digest)
        return self._is_next

    def require_none(self) -> None:
        """Raises :class:`RefusedError` (``ROSTER``)."""
        # The coordinator could have a renewal installed in place of the roster that removes stolen keys.
        if self.is_found():
            raise RefusedError(Reason.ROSTER, _PROBLEM, next_step=_NEXT_STEP)

    def warnings(self) -> list[str]:
        return [f"{_PROBLEM}. It cosigns and releases nothing. {_NEXT_STEP}"] if self.is_found() else []

    def is_found(self) -> bool:
        if self._is_next:
            return True
        # It can have read the rival before the installation.
        newest, installed = self._changes.roster, self._changes.installed
        if newest is None or newest.digest == installed.digest:
            return False
        if newest.version > installed.version:
            return self._changes.index_of(installed.digest) is None
        return self._is_rival(newest.version, newest.digest)

    def _is_rival(self, version: int, digest: str) -> bool:
        # A newcomer lacks the earlier rosters. It serves only once the ledger has its own.
        return version in self._own and self._own[version] != digest

    @cached_property
    def _own(self) -> dict[int, str]:
        """The digests of the installed roster and its known predecessors, by version."""
        roster: Roster | None = self._changes.installed
        digests = dict[int, str]()
        while roster is not None:
            digests |= {roster.version: roster.digest, roster.version - 1: roster.previous}
            payload = self._keystore.roster_payload(roster.previous)
            roster = None if payload is None else Roster.parse(payload)
        return digests

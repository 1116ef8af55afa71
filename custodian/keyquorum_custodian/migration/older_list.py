"""Whether this custodian knows the operators' revocations from before the ledger decided, which are in no change.

A custodian that is new or restored since then cannot know them. The coordinator could hide them from it, and also from
the operators who sign the first change. So it waits until a quorum of the others says that the ledger covers their
list. tests/explore/older_revocations.py searches all orders of these events.
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.changes.topics import UPGRADED, Topic
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.migration.revocation_lists import OPERATORS_COVERED
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.trust.bulletins import Bulletins

_KNOWN: Final = "older-revocations-known"
_RESTORED: Final = "restored-across-upgrade"


class OlderList:
    """``served_before``: this custodian had the same keys before the ledger decided. Methods can raise ``STORAGE``."""

    def __init__(
        self,
        changes: LedgerChanges,
        bulletins: Bulletins,
        keystore: Keystore,
        restore: RestoreState,
        *,
        served_before: bool,
    ) -> None:
        self._changes = changes
        self._bulletins = bulletins
        self._keystore = keystore
        # A backup's list may be old, and testimonies do not show that if their honest authors are new.
        self._has_list = bulletins.is_own if restore.mark is None else bulletins.is_by_hand
        # The coordinator could delay the testimonies until the upgrade.
        if served_before and (restore.restored or restore.unheard):
            self._note(_RESTORED)
        self._known = self._is_noted(_KNOWN) or (served_before and not self._is_noted(_RESTORED))
        self._settled = self._known

    @property
    def covered(self) -> bool:
        """Whether this custodian knows the older list, and it is empty or continued by the ledger's decided change."""
        if not self._knows():
            return False
        if self._bulletins.last(REVOCATIONS) is None:
            return True
        decided = self._changes.committed(Topic(REVOCATIONS.name))
        return decided is not None and decided.digest == self._bulletins.digest(REVOCATIONS.name)

    def require_known(self) -> None:
        """Raises :class:`RefusedError` (``STALE``) if this custodian may lack some of these revocations."""
        changes = self._changes
        # Before it has read the first roster, the custodian releases nothing.
        if self._settled or changes.roster is None:
            return
        if changes.has(UPGRADED) and changes.committed(OPERATORS_COVERED) is None and not self._knows():
            raise RefusedError(
                Reason.STALE,
                "this custodian is new or restored, and does not know what the operators revoked before the upgrade",
                next_step="Ask the operators to sign their revocations again; see docs/guides/operator/migration.md.",
            )
        self._settled = True

    def _knows(self) -> bool:
        """A list from its admin also counts, but none from a backup. Later versions must keep its entries."""
        if not self._known and self._has_list(REVOCATIONS):
            self._note(_KNOWN)
            self._known = True
        return self._known

    def _note(self, name: str) -> None:
        with self._keystore.transaction():
            self._keystore.put_meta(name, b"1")

    def _is_noted(self, name: str) -> bool:
        return bool(self._keystore.select("SELECT 1 FROM meta WHERE name = ?", name))

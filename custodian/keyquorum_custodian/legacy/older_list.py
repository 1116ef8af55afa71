"""Whether this custodian knows the operators' revocations from before the ledger decided, which are in no change.

A custodian that has joined since then cannot know them. The coordinator could hide them from it, and also from the
operators who sign the first change. So it waits until a quorum of the others says that the ledger covers their list.
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.changes.topics import UPGRADED, Topic
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.legacy.revocation_lists import OPERATORS_COVERED
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.trust.bulletins import Bulletins

__all__ = ["OlderList"]

_KNOWN: Final = "older-revocations-known"
_RESTORED: Final = "restored-across-upgrade"


class OlderList:
    """``served_before``: this custodian had the same keys before the ledger decided. Methods can raise ``STORAGE``."""

    def __init__(
        self, changes: Changes, bulletins: Bulletins, keystore: Keystore, restore: RestoreState, *, served_before: bool
    ) -> None:
        self._restore = restore
        self._changes = changes
        self._bulletins = bulletins
        self._keystore = keystore
        # The coordinator could delay the testimonies until the upgrade. Then these keys have never served before it.
        if served_before and changes.cluster_id and restore.restored:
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
        decided = self._changes.decided(Topic(REVOCATIONS.name))
        return decided is not None and decided.digest == self._bulletins.digest(REVOCATIONS.name)

    def require_known(self) -> None:
        """Raises :class:`RefusedError` (``STALE``) if this custodian may lack some of these revocations."""
        changes = self._changes
        # Before it has read the first roster, the custodian releases nothing.
        if self._settled or changes.roster is None:
            return
        if changes.newest(UPGRADED) is None or changes.decided(OPERATORS_COVERED) is not None or self._knows():
            self._settled = True
        # A backup's list is in use while its admin does without some testimonies, but only until a change replaces it.
        elif not self._bulletins.is_own(REVOCATIONS):
            raise RefusedError(
                Reason.STALE,
                "this custodian joined after the upgrade, and does not know what the operators revoked before it",
                next_step="Ask the operators to sign their revocations again; see docs/guides/operator/upgrading.md.",
            )

    def _knows(self) -> bool:
        """A list from its own operator also counts, and one from its backup that the testimonies have confirmed.
        Later versions must keep its entries."""
        # A backup's list may be old. Testimonies would not show that once a change with a higher version replaces it.
        is_unproven = self._restore.restored or self._restore.unheard
        has_list = self._bulletins.is_by_hand if is_unproven else self._bulletins.is_own
        if not self._known and has_list(REVOCATIONS):
            self._note(_KNOWN)
            self._known = True
        return self._known

    def _note(self, name: str) -> None:
        with self._keystore.transaction():
            self._keystore.put_meta(name, b"1")

    def _is_noted(self, name: str) -> bool:
        return bool(self._keystore.select("SELECT 1 FROM meta WHERE name = ?", name))

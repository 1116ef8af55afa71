"""Keys under a roster without a minimum cluster version: only the coordinator says which epochs exist, and in which
state."""

from __future__ import annotations

from collections.abc import Sequence

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.held_epochs import KeyLists
from keyquorum.cluster.keys import KeyRecord, KeyStates
from keyquorum_core.changes.agreement import LedgerStatements


class OlderKeyStates(KeyStates):
    def as_stated(self, found: KeyRecord, statements: LedgerStatements) -> tuple[KeyRecord, bool]:
        return found, True

    def may_still_be_newest(self, known: KeyRecord) -> bool:
        return False

    def has_earlier_rule(self, known: KeyRecord) -> bool:
        return False

    def may_be_presumed(self, claimed: KeyRecord) -> bool:
        return False

    async def of_present_committee(self, connection: ClientConnection, key_id: str, epoch: int) -> KeyRecord | None:
        return None

    async def with_newest(
        self, connection: ClientConnection, key_id: str, listed: Sequence[KeyRecord]
    ) -> tuple[KeyRecord, ...]:
        return tuple(listed)


class OlderKeyLists(KeyLists):
    async def complete_keys(self, claimed: tuple[KeyRecord, ...]) -> tuple[KeyRecord, ...]:
        return claimed

    async def complete_epochs(self, key_id: str, listed: tuple[KeyRecord, ...]) -> tuple[KeyRecord, ...]:
        return listed

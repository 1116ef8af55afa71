"""The ledger of a cluster without a minimum cluster version. It has no changes, and custodians make no statements about
it."""

from __future__ import annotations

from keyquorum_coordinator.ledger.authority import Authority
from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_coordinator.ledger.committed_rosters import CommittedRosters
from keyquorum_coordinator.sharing.transfers import NameHolder, NameHolders
from keyquorum_coordinator.storage.database import Database
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import Reason, RefusedError


class OlderChanges(ChangeRecorder):
    def require_committing_ledger(self) -> None:
        raise RefusedError(
            Reason.ROSTER,
            "the coordinator's roster sets no minimum cluster version",
            next_step="Ask the coordinator's admin to install the newest roster.",
        )

    async def later_rosters(self, version: int) -> dict[str, bytes]:
        return {}

    async def run(self, database: Database, roster_envelope: bytes) -> None:
        pass


class OlderAuthority(Authority):
    async def newest(self, topic: Topic, *, sure: bool = False) -> None:
        return None

    async def current(self, *, sure: bool = False, everyones: bool = False) -> None:
        pass

    async def stored_position(self) -> None:
        return None

    async def run(self) -> None:
        pass


class OlderNameHolders(NameHolders):
    async def is_stranger(self, name: str, fingerprint: str) -> bool:
        """Only the caller's certificate shows who has a name."""
        return False

    async def holder_of(self, name: str) -> NameHolder:
        return NameHolder(None)


class UnstatedRosters(CommittedRosters):
    async def statement_of(self, custodian: str) -> None:
        return None

"""The setup for one ceremony of each kind: the state before it, its plan, and a coordinator to run it."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keyquorum_coordinator.storage.rosters import keep_roster
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import NO_EPOCH, OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.operators.roster import peek_roster
from tests.support.ceremonies import Destroy, Make, Rebuild, free_epoch, leave_behind
from tests.support.custodian import Committee, new_roster
from tests.support.direct import DirectLink, MortalDatabase, open_database

__all__ = ["LOST", "STAGES", "ApprovingLink", "Ordered", "Stage", "coordinator_database"]

LOST = "no-1"
"""The custodian whose seeds are rebuilt."""
_FIRST_ROSTER = "first-roster.json"
_POLICY = KeyPolicy(retain_seconds=0)
Ordered = Make | Rebuild | Destroy


@dataclass(frozen=True)
class Stage:
    """The setup for one kind of ceremony.

    ``prepare`` sets up a committee on disk, once. ``order`` creates the ceremony for each copy of that committee.
    ``epochs`` are the epochs of key-1 that must derive the same keys before and after the ceremony.
    """

    prepare: Callable[[Committee], None]
    order: Callable[[Committee], Ordered]
    epochs: tuple[int, ...]


def _generated(committee: Committee) -> None:
    committee.generate(policy=_POLICY)


def _stale(committee: Committee) -> None:
    _generated(committee)
    leave_behind(committee, LOST)


def _rotated(committee: Committee) -> None:
    _generated(committee)
    Make.rotate(committee, "key-1").activate()


def _another_in_its_place(committee: Committee) -> None:
    _generated(committee)
    committee.close()
    (committee.folder / _FIRST_ROSTER).write_bytes(committee.roster_envelope)
    shutil.rmtree(committee.directory(LOST))
    new_roster(committee, replace=LOST)


def _first(committee: Committee) -> Make:
    epoch = free_epoch(committee, "key-2")
    return Make(committee, committee.plan("key-2", epoch, certificate=NO_EPOCH if epoch > 1 else ""))


def _next(committee: Committee) -> Make:
    return Make.rotate(committee, "key-1", epoch=free_epoch(committee, "key-1"))


STAGES = {
    CeremonyKind.GENERATE: Stage(_generated, _first, (1,)),
    CeremonyKind.ROTATE: Stage(_generated, _next, (1,)),
    CeremonyKind.REPAIR: Stage(_stale, lambda committee: Rebuild(committee, "key-1", 2, LOST), (1, 2)),
    CeremonyKind.REPLACE: Stage(
        _another_in_its_place, lambda committee: Rebuild(committee, "key-1", 1, LOST, kind=CeremonyKind.REPLACE), (1,)
    ),
    CeremonyKind.DESTROY: Stage(
        _rotated, lambda committee: Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY), (2,)
    ),
}


class ApprovingLink(DirectLink):
    """A link that approves as the custodian's admin, as soon as the custodian asks for approval."""

    async def call(self, method: str, request: Any) -> Any:
        try:
            return await super().call(method, request)
        except StateError as error:
            if error.reason is Reason.APPROVAL:
                approvals = self._committee.open(self.id).ceremonies.approvals
                for row in approvals.pending():
                    approvals.decide(row.request_id, row.subject, approve=True)
            raise


def coordinator_database(committee: Committee, file: Path) -> MortalDatabase:
    """Open the coordinator's database. If there was an earlier roster, the database knows it."""
    database = open_database(file)
    earlier = committee.folder / _FIRST_ROSTER
    if earlier.exists():
        envelope = earlier.read_bytes()
        roster = peek_roster(envelope)
        database.run_write(lambda session: keep_roster(session, roster, envelope))
    return database

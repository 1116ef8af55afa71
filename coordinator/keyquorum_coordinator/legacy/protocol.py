"""Chooses, once at the start, between today's protocol and that of a cluster without a minimum cluster version.

Only a new roster can change the choice, and the coordinator then starts again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, NamedTuple

from keyquorum_coordinator.admin.ceremonies.lost_epochs import LostEpochs
from keyquorum_coordinator.admin.ceremonies.maintenance import Tending
from keyquorum_coordinator.admin.ceremonies.manager import CeremonyManager
from keyquorum_coordinator.admin.revocations import RevocationsInForce
from keyquorum_coordinator.admin.status.cluster_status import StatusReporter
from keyquorum_coordinator.api.requests.jobs import JobRequests
from keyquorum_coordinator.ledger.authority import Authority
from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_coordinator.ledger.committed_rosters import CommittedRosters
from keyquorum_coordinator.ledger.folder import enter_folder
from keyquorum_coordinator.legacy.api import OlderJobRequests, OlderStatusReporter
from keyquorum_coordinator.legacy.ceremonies import NoLostEpochs, OlderCeremonies, OlderTending
from keyquorum_coordinator.legacy.ledger import OlderAuthority, OlderChanges, OlderNameHolders, UnstatedRosters
from keyquorum_coordinator.legacy.revocation_relay import OlderWithdrawals
from keyquorum_coordinator.sharing.transfers import NameHolders
from keyquorum_core.operators.roster import Roster


class CoordinatorProtocol(NamedTuple):
    """The parts that differ. The defaults are today's."""

    changes: type[ChangeRecorder] = ChangeRecorder
    authority: type[Authority] = Authority
    heirs: type[NameHolders] = NameHolders
    decided_rosters: type[CommittedRosters] = CommittedRosters
    withdrawals: type[RevocationsInForce] = RevocationsInForce
    ceremonies: type[CeremonyManager] = CeremonyManager
    lost_epochs: type[LostEpochs] = LostEpochs
    tending: type[Tending] = Tending
    job_requests: type[JobRequests] = JobRequests
    status_reporter: type[StatusReporter] = StatusReporter
    enter_folder: Callable[[Path, Roster, ChangeRecorder], Awaitable[None]] = enter_folder


_OLDER: Final = CoordinatorProtocol(
    changes=OlderChanges,
    authority=OlderAuthority,
    heirs=OlderNameHolders,
    decided_rosters=UnstatedRosters,
    withdrawals=OlderWithdrawals,
    ceremonies=OlderCeremonies,
    lost_epochs=NoLostEpochs,
    tending=OlderTending,
    job_requests=OlderJobRequests,
    status_reporter=OlderStatusReporter,
    enter_folder=lambda *_: asyncio.sleep(0),
)


def protocol_of(roster: Roster) -> CoordinatorProtocol:
    return CoordinatorProtocol() if roster.cluster_id else _OLDER

"""Chooses, once at the start, between today's protocol and that of a cluster without an oldest release.

Only a new roster can change the choice, and the coordinator then starts again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, NamedTuple

from keyquorum_coordinator.api.cluster_status import StatusReporter
from keyquorum_coordinator.api.requests.jobs import JobRequests
from keyquorum_coordinator.ceremonies.lost_epochs import LostEpochs
from keyquorum_coordinator.ceremonies.maintenance import Tending
from keyquorum_coordinator.ceremonies.manager import Ceremonies
from keyquorum_coordinator.jobs.revocations import Withdrawals
from keyquorum_coordinator.ledger.authority import Authority
from keyquorum_coordinator.ledger.changes import Changes
from keyquorum_coordinator.ledger.decided_rosters import DecidedRosters
from keyquorum_coordinator.ledger.folder import enter_folder
from keyquorum_coordinator.ledger.heirs import Heirs
from keyquorum_coordinator.legacy.api import OlderJobRequests, OlderStatusReporter
from keyquorum_coordinator.legacy.ceremonies import NoLostEpochs, OlderCeremonies, OlderTending
from keyquorum_coordinator.legacy.ledger import OlderAuthority, OlderChanges, OlderHeirs, UnstatedRosters
from keyquorum_coordinator.legacy.revocation_relay import OlderWithdrawals
from keyquorum_core.operators.roster import Roster


class Protocol(NamedTuple):
    """The parts that differ. The defaults are today's."""

    changes: type[Changes] = Changes
    authority: type[Authority] = Authority
    heirs: type[Heirs] = Heirs
    decided_rosters: type[DecidedRosters] = DecidedRosters
    withdrawals: type[Withdrawals] = Withdrawals
    ceremonies: type[Ceremonies] = Ceremonies
    lost_epochs: type[LostEpochs] = LostEpochs
    tending: type[Tending] = Tending
    job_requests: type[JobRequests] = JobRequests
    status_reporter: type[StatusReporter] = StatusReporter
    enter_folder: Callable[[Path, Roster, Changes], Awaitable[None]] = enter_folder


_OLDER: Final = Protocol(
    changes=OlderChanges,
    authority=OlderAuthority,
    heirs=OlderHeirs,
    decided_rosters=UnstatedRosters,
    withdrawals=OlderWithdrawals,
    ceremonies=OlderCeremonies,
    lost_epochs=NoLostEpochs,
    tending=OlderTending,
    job_requests=OlderJobRequests,
    status_reporter=OlderStatusReporter,
    enter_folder=lambda *_: asyncio.sleep(0),
)


def protocol_of(roster: Roster) -> Protocol:
    return Protocol() if roster.cluster_id else _OLDER

"""The part of a status that answers "would it work?" for each key, classification, data set, grant and service."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from keyquorum.admin.status.health import CustodianHealth, KeyHealth
from keyquorum.cluster.changes import ClusterChanges, Reading
from keyquorum.cluster.profile import Profile
from keyquorum_core.quorum import Quorum
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.readiness.calendar import CalendarEntry, of_pending
from keyquorum_runtime.readiness.findings import Finding, commit_findings
from keyquorum_runtime.readiness.storage import StorageFaults
from keyquorum_runtime.readiness.subjects import MAX_CLASSIFICATIONS
from keyquorum_runtime.readiness.verdicts import (
    CustodianVerdict,
    DryRuns,
    Prospect,
    ReadinessContext,
    ServedEpoch,
    own_expiries,
)

_PATIENCE_SECONDS: Final = 20.0
_FEW_VERDICTS: Final = 500
"""So many verdicts take the custodians about a second."""


@dataclass(frozen=True, slots=True)
class Judged:
    """The prospects, and the calendar's entries that follow from them."""

    prospects: tuple[Prospect, ...] = ()
    ends: tuple[CalendarEntry, ...] = ()
    findings: tuple[Finding, ...] = ()
    """The causes that no prospect shows in full."""


async def ask(
    changes: ClusterChanges, profile: Profile, known: Iterable[str], *, patient: bool, thorough: bool = False
) -> tuple[Reading, DryRuns]:
    """The custodians' statements. With ``patient``, it asks again for a while if only a few verdicts are missing, and
    with ``thorough`` also if many are."""
    known, deadline = tuple(known), time.monotonic() + _PATIENCE_SECONDS
    owed: list[int] = []
    while True:
        reading = await changes.status(known, patient=patient)
        given = profile.roster, reading.statements, reading.attachments, reading.subjects
        outlooks = await asyncio.to_thread(DryRuns, *given)
        owed.append(outlooks.pending)
        stuck = len(owed) > 2 and owed[-1] >= owed[-3]
        is_worth_waiting = patient and outlooks.pending and (thorough or outlooks.pending <= _FEW_VERDICTS)
        if not is_worth_waiting or stuck or time.monotonic() >= deadline:
            return reading, outlooks
        await asyncio.sleep(0.2)


def judge(
    outlooks: DryRuns,
    custodians: Sequence[CustodianHealth],
    keys: Sequence[KeyHealth],
    message: pb.ClusterStatusResponse,
    previous_rules: Collection[Quorum] = (),
    uncommitted: Collection[tuple[str, int]] = (),
) -> Judged:
    """``message`` is the coordinator's word. It can only make a prospect worse, except about the witnesses."""
    epochs = {
        (key.key_id, key.epoch): ServedEpoch(
            key.record.quorum,
            key.lacking,
            key.active,
            key.canary,
            key.verified,
            committed=(key.key_id, key.epoch) not in uncommitted,
        )
        for key in keys
        if key.record is not None
    }
    absent = {
        each.custodian: each.waits_for if each.verified and each.waits_for and not each.sealed else each.why_in_words
        for each in custodians
        if not each.serving
    }
    witnesses = [each.name for each in message.ledger.witnesses[:64] if each.cosigned_at and not each.problem]
    witnesses = [name for name in witnesses if all(name != each.custodian for each in custodians)]
    admission = CustodianVerdict.of_coordinator(message.refuses_jobs, map(CalendarEntry.read, message.ends[:256]))
    refusals = dict(islice(message.refuses_classifications.items(), MAX_CLASSIFICATIONS))
    given = ReadinessContext(
        epochs, absent, witnesses, admission, refusals, StorageFaults.read(message), previous_rules
    )
    prospects = outlooks.prospects(given)
    ends = *own_expiries(prospects), *of_pending(outlooks.pending_expiries(witnesses))
    return Judged(prospects, ends, tuple(commit_findings(epochs, absent)))

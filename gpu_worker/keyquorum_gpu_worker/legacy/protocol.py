"""Chooses between today's protocol and that of a cluster without a minimum cluster version.

The roster can change while a job or a service runs. So callers choose again for each lease.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.operators.roster import Roster
from keyquorum_core.operators.succession import MAX_EARLIER, earlier_rosters
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.cluster.epochs import EpochRules, confirm, rules_of
from keyquorum_gpu_worker.services.lease_confirmation import require_standing
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import UnverifiedValue, to_verify


class WorkerProtocol(NamedTuple):
    """The checks that differ."""

    rules_of: Callable[[UnverifiedValue[pb.Job], Manifest, Roster], EpochRules]
    confirm: Callable[..., Awaitable[None]]
    require_standing: Callable[[CoordinatorLink, Roster, Manifest, bytes], Awaitable[None]]


def _older_rules_of(claimed: UnverifiedValue[pb.Job], manifest: Manifest, roster: Roster) -> EpochRules:
    """The roster's rule counts if there is no certificate that the worker can verify. Release 0.1 sends none."""
    job = to_verify(claimed)
    if not job.certificate:
        return EpochRules(roster.quorum_of())
    known = {roster.digest, *earlier_rosters(roster, list(job.rosters)[:MAX_EARLIER])}
    plan = peek_certificate(job.certificate).plan
    if plan.roster_digest not in known and plan.quorum == roster.quorum_of():
        return EpochRules(roster.quorum_of())
    return rules_of(claimed, manifest, roster)


async def _ask_no_one(*_: object, **__: object) -> None:
    """Custodians may be of release 0.2, which makes no statements."""


_OLDER: Final = WorkerProtocol(_older_rules_of, _ask_no_one, _ask_no_one)


def protocol_of(roster: Roster) -> WorkerProtocol:
    return WorkerProtocol(rules_of, confirm, require_standing) if roster.cluster_id else _OLDER

"""What callers do not get in a cluster without a minimum cluster version."""

from __future__ import annotations

from collections.abc import Mapping

from keyquorum_coordinator.admin.status.cluster_status import ClusterOutlook, StatusReporter
from keyquorum_coordinator.admin.status.dry_runs import DryRunClient
from keyquorum_coordinator.api.requests.jobs import JobRequests
from keyquorum_core.changes.real_epochs import UnverifiedEpoch
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import Manifest
from keyquorum_runtime.readiness.calendar import CalendarEntry
from keyquorum_runtime.readiness.verdicts import ReadinessContext


class OlderJobRequests(JobRequests):
    async def _require_releasable(self, manifest: Manifest, envelope: bytes) -> None:
        if manifest.options.nodes > 1:
            raise RefusedError(
                Reason.UNSUPPORTED,
                "a job on several machines needs a roster with a cluster id: release 0.2 cannot read its entries",
                next_step="Ask the operators to upgrade all nodes, and to raise the roster's minimum cluster version",
            )
        await super()._require_releasable(manifest, envelope)


class OlderStatusReporter(StatusReporter):
    async def _judged(
        self,
        asker: DryRunClient,
        given: ReadinessContext,
        entered: Mapping[UnverifiedEpoch, int],
        calendar: list[CalendarEntry],
    ) -> ClusterOutlook:
        """Custodians state no verdicts, so there are no prospects."""
        return ClusterOutlook((), calendar, ())

"""The cluster's state as the coordinator sees it, for `keyquorum-coordinator status` and for the metrics.

It applies the rules of a client's status to the same facts, and to the custodians' verdicts about all owners.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

from keyquorum_coordinator.admin.status.cluster_status import StatusReporter
from keyquorum_coordinator.admin.status.dry_runs import DryRunClient
from keyquorum_coordinator.admin.status.storage import StorageHealth
from keyquorum_coordinator.background import SharedComputation
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.custodians.quotas import busy_owners
from keyquorum_coordinator.ledger.restoring.confirmation import NewestLogCheck
from keyquorum_coordinator.storage.index.records import RecordWriter
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.readiness import findings
from keyquorum_runtime.readiness.calendar import CalendarEntry
from keyquorum_runtime.readiness.findings import Finding, Layer
from keyquorum_runtime.readiness.storage import StorageFaults
from keyquorum_runtime.readiness.verdicts import Prospect


class Readiness:
    """``storage_faults`` repeats the checks of the storage, and returns all its problems."""

    def __init__(
        self,
        reporter: StatusReporter,
        asker: DryRunClient,
        fanout: Fanout,
        confirmation: NewestLogCheck,
        storage: StorageHealth,
        storage_faults: Callable[[], Awaitable[StorageFaults]],
        records: RecordWriter,
        workers_obstacle: Callable[[], str],
        jobs_without_worker: Callable[[], Awaitable[int]],
        clock: Callable[[], float],
    ) -> None:
        self._reporter = reporter
        self._asker = asker
        self._fanout = fanout
        self._confirmation = confirmation
        self._storage = storage
        self._storage_faults = storage_faults
        self._records = records
        self._workers_obstacle = workers_obstacle
        self._jobs_without_worker = jobs_without_worker
        self._clock = clock
        self._look = SharedComputation(self._ask)
        self._from_last_look: list[Finding] = []

    async def look(self) -> tuple[tuple[Prospect, ...], list[CalendarEntry]]:
        """Ask the custodians for their verdicts. Returns the prospects and the calendar."""
        return await self._look.get()

    async def current(self) -> tuple[Finding, ...]:
        """The findings after a new look at everything."""
        await self._reporter.wait_for_ledger()
        with suppress(KeyquorumError):  # it becomes a finding
            await self.look()
        return self.latest()

    def latest(self) -> tuple[Finding, ...]:
        """The findings from what is known already. This waits for nothing, not even for a database that hangs."""
        ledger, absent = self._confirmation.report(), self._reporter.absent()
        is_rebuilding = self._confirmation.may_work.is_set() and not self._records.is_current
        rebuilding = {"rebuilding": "jobs and data wait until it has read the store"} if is_rebuilding else {}
        faults = StorageFaults(self._storage.problems | rebuilding, self._storage.store_reads.error is not None)
        found = [
            *findings.storage_findings(faults),
            *findings.ledger_findings(ledger.state, ledger.problem),
            *findings.quorum_findings(absent, self._fanout.quorum),
            *(_not_serving(name, why, findings.outage(absent)) for name, why in absent.items()),
            *self._reporter.crash_findings(),
            *findings.quota_findings(busy_owners(self._fanout)),
            *findings.workers_findings(self._workers_obstacle()),
            *self._from_last_look,
        ]
        return findings.in_causal_order(found)

    async def _ask(self) -> tuple[tuple[Prospect, ...], list[CalendarEntry]]:
        try:
            faults = await self._storage_faults()
            outlook = await self._reporter.outlook(self._asker, faults)
            awaiting_renewal = await self._reporter.awaiting_renewal()
            waiting_jobs = await self._jobs_without_worker()
        except KeyquorumError as error:
            text = f"it cannot ask the custodians what they would release: {error.message}"
            self._from_last_look = [Finding(True, "coordinator", text, layer=Layer.COORDINATOR)]
            raise
        others = {
            part: why for part, why in faults.problems.items() if part not in (*StorageHealth.PARTS, "rebuilding")
        }
        self._from_last_look = [
            *findings.storage_findings(StorageFaults(others)),
            *outlook.findings,
            *(findings.previous_rule_finding(key_id, until) for key_id, until in awaiting_renewal.items()),
            *_weakened_keys(outlook.prospects, self._reporter.absent()),
            *findings.readiness_findings(outlook.prospects, int(self._clock())),
            *findings.waiting_job_findings(waiting_jobs),
        ]
        return outlook.prospects, outlook.calendar


def _not_serving(name: str, why: str, summary: str) -> Finding:
    return Finding(False, name, why, degrades=True, summary=summary, layer=Layer.CUSTODIANS)


def _weakened_keys(prospects: tuple[Prospect, ...], absent: dict[str, str]) -> Iterator[Finding]:
    """The keys that a custodian would not release although it serves, for example because it lacks the epoch."""
    for key in prospects:
        if key.kind == "key" and key.works and key.refusals.keys() - absent.keys():
            yield Finding(False, key.label, key.cause, degrades=True, layer=Layer.KEYS)

"""The checks of the coordinator's storage, and what the status concludes from them."""

import asyncio

import pytest

from keyquorum_coordinator.admin.status.probe import StorageProbe
from keyquorum_coordinator.jobs.dispatching.workers import WorkerRegistry
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_runtime.readiness.findings import (
    Finding,
    in_causal_order,
    ledger_findings,
    quorum_findings,
    state_and_cause,
    storage_findings,
)
from keyquorum_runtime.readiness.storage import DATABASE, LEDGER_DATABASE, STORE, TILES, StorageFaults, data_tag

QUORUM = Quorum({"at_least": 2}, [Custodian("ch-1", "CH"), Custodian("de-1", "DE"), Custodian("is-1", "IS")])


async def test_a_probe_reports_each_change_once_and_reuses_a_fresh_result():
    outcomes = [None, UnavailableError(Reason.STORAGE, "the store failed", actual="full"), ValueError("secret"), None]
    changes = []

    async def check():
        if (error := outcomes.pop(0)) is not None:
            raise error

    probe = StorageProbe("the store", check, lambda: changes.append(probe.problem))
    await asyncio.gather(probe.refresh(), probe.refresh())
    await probe.refresh(60)
    assert len(outcomes) == 3
    await probe.refresh(0)
    await probe.refresh(0)
    assert probe.problem == "the store cannot be checked: ValueError."
    await probe.refresh(0)
    assert changes == ["the store failed: full.", ""]


@pytest.mark.parametrize(
    ("faults", "stopped"),
    [
        (StorageFaults({"old versions": "remain", TILES: "full"}), ""),
        (StorageFaults({DATABASE: "full"}), "job pull other service"),
        (StorageFaults({LEDGER_DATABASE: "full"}), "job pull other service"),
        (StorageFaults({STORE: "full"}), "job"),
        (StorageFaults({STORE: "stopped"}, is_store_unreadable=True), "job pull other"),
        (StorageFaults(unusable_data={data_tag("aa"): "no blocks"}), "pull"),
    ],
)
def test_a_fault_stops_only_what_needs_that_part(faults, stopped):
    uses = {"job": (True, ()), "pull": (False, ("aa",)), "other": (False, ("bb",)), "service": (False, ())}
    assert [name for name, (runs_job, data) in uses.items() if faults.obstacle(runs_job=runs_job, data=data)] == (
        stopped.split()
    )


def test_the_first_line_names_the_cause_and_not_its_consequences():
    note = Finding(False, "roster", "expires soon")
    waiting = list(ledger_findings("asking", "no quorum has answered"))
    no_quorum = list(quorum_findings({"ch-1": "unreachable", "is-1": "locked"}, QUORUM))
    database = list(storage_findings(StorageFaults({"rebuilding": "wait", DATABASE: "read-only"})))
    tiles = list(storage_findings(StorageFaults({TILES: "full"})))
    assert state_and_cause([note, *quorum_findings({"ch-1": "locked"}, QUORUM)]) == ("healthy", "")
    assert state_and_cause([note, *tiles]) == ("degraded", "the ledger's tiles cannot be written")
    assert state_and_cause([*tiles, *waiting, *no_quorum]) == (
        "failing",
        "no quorum, because ch-1 is unreachable; is-1 is locked",
    )
    ordered = in_causal_order([note, *tiles, *waiting, *no_quorum, *database])
    assert [finding.about for finding in ordered] == [DATABASE, "custodians", "ledger", "rebuilding", TILES, "roster"]


def test_workers_are_an_obstacle_only_if_all_keep_failing_or_lack_collateral():
    now = [1000.0]
    workers, error = WorkerRegistry(lambda: now[0]), UnavailableError(Reason.EXPIRED, "the list is too old")
    assert workers.obstacle(()) == ""
    assert workers.obstacle({"gpu-2"}) == "gpu-2: it lacks the vendors' collateral"
    workers.blame("gpu-1", error)
    assert workers.obstacle({"gpu-2"}) == ""
    now[0] += 6
    workers.blame("gpu-1", error)
    assert workers.obstacle(()) == "gpu-1: it keeps failing with EXPIRED: the list is too old"
    workers.arrive("gpu-3", None)
    assert workers.obstacle({"gpu-2"}) == ""

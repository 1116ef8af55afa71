"""Tests that long lists are returned in pages, with no item lost or repeated."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from keyquorum_coordinator.admin.ceremonies.manager import CeremonyManager
from keyquorum_coordinator.admin.drills import store as drill_store
from keyquorum_coordinator.api import handlers as api
from keyquorum_coordinator.storage.database import CeremonyRow, DrillRow, KeyRow
from keyquorum_core.errors import Reason
from keyquorum_custodian.operator import quarantine
from keyquorum_custodian.server.calls import services
from keyquorum_custodian.server.calls.services import AdminService, CustodianService
from keyquorum_protos.v1 import coordinator_pb2
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc import paging
from tests.support.bed.committee import found_committee
from tests.support.direct import open_database


def alarms(*sizes: int) -> list[pb.LedgerAlarm]:
    return [pb.LedgerAlarm(number=number, known=bytes(size)) for number, size in enumerate(sizes, 1)]


@pytest.mark.parametrize(
    ("sizes", "fit", "more"), [((), 0, False), ((50, 30), 2, False), ((50, 60), 1, True), ((500, 1), 1, True)]
)
def test_a_page_has_what_fits_and_at_least_one(
    monkeypatch: pytest.MonkeyPatch, sizes: tuple[int, ...], fit: int, more: bool
) -> None:
    monkeypatch.setattr(paging, "PAGE_BYTES", 100)
    found = paging.fill_page(alarms(*sizes))
    assert (len(found[0]), found[1]) == (fit, more)
    assert paging.fill_page(alarms(*sizes), 1)[1] == (len(sizes) > 1)


async def test_an_operator_gets_every_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    committee = found_committee(tmp_path)
    node = committee.open("ch-1")
    for number in range(5):
        node.quarantine.put(reason=Reason.REVOKED, message=str(number), now=1, workers=[f"{number:064x}"])
    with node.keystore.transaction():
        for number in range(5):
            node.keystore.change(
                "INSERT INTO leases (job_id, recipient_sha256, key_id, epoch, granted_at, until, sealed)"
                " VALUES (?, '', 'key-1', 1, 1, ?, x'00')",
                str(number),
                int(node.clock()) + 100 + number,
            )
    monkeypatch.setattr(paging, "PAGE_BYTES", 300)
    monkeypatch.setattr(services, "_LISTED", 2)
    service: Any = AdminService(node, lambda: None)

    class Stub:
        async def ListQuarantine(self, request: pb.ListQuarantineRequest, timeout: float) -> pb.ListQuarantineResponse:
            answer: pb.ListQuarantineResponse = await service.ListQuarantine(request, None)
            assert len(answer.entries) < 5
            return answer

    first = await Stub().ListQuarantine(pb.ListQuarantineRequest(), 1)
    assert [each.message for each in await quarantine._all(Stub(), first)] == ["0", "1", "2", "3", "4"]
    jobs: list[str] = []
    request = pb.StatusRequest()
    while True:
        answer = await service.Status(request, None)
        jobs += [each.job_id for each in answer.leases]
        if not answer.more:
            break
        request = pb.StatusRequest(leases_received=len(jobs))
    assert jobs == ["0", "1", "2", "3", "4"]
    committee.close()


@pytest.mark.slow
async def test_a_custodian_repeats_epochs_only_after_a_change_and_names_owners_only_if_asked(tmp_path: Path) -> None:
    committee = found_committee(tmp_path)
    committee.open_all()
    committee.generate()
    node = committee.nodes["ch-1"]
    service: Any = CustodianService(node, None)  # type: ignore[arg-type]
    first = await service.Describe(pb.DescribeRequest(), None)
    assert [each.key_id for each in first.keys] == ["key-1"]
    again = await service.Describe(pb.DescribeRequest(keys_digest=first.keys_digest), None)
    assert (list(again.keys), again.keys_digest) == ([], first.keys_digest)
    node.epochs.retire("key-1", 1, 5)
    changed = await service.Describe(pb.DescribeRequest(keys_digest=first.keys_digest), None)
    assert [each.state for each in changed.keys] == ["retired"]

    # An earlier coordinator would show them to all owners, and does not ask.
    quota = node.gate.checks.own.quota
    quota.count("alice", changed.now, quota.limit)
    assert not (await service.Describe(pb.DescribeRequest(), None)).busy_owners
    asked = await service.Describe(pb.DescribeRequest(with_busy_owners=True), None)
    assert [each.owner for each in asked.busy_owners] == ["alice"]
    committee.close()


async def test_keys_epochs_ceremonies_and_drills_come_in_pages(tmp_path, monkeypatch):
    monkeypatch.setattr(paging, "PAGE_BYTES", 3500)
    monkeypatch.setattr(api, "_ROWS", 2)
    rows, large = [], bytes(1000)
    for n in range(1, 6):
        key = {"state": "active", "certificate": large, "ceremony_id": "c", "created_at": 1}
        rows += [KeyRow(key_id=name, epoch=n, **key) for name in "abcde"]
        ceremony = {"kind": "rotate", "plan": large, "key_id": "a", "step": "done", "created_at": 1, "updated_at": 1}
        rows.append(CeremonyRow(ceremony_id=str(n), number=n, epoch=n, **ceremony))
        drill = dict.fromkeys(("kind", "key_id", "state", "runner", "report_sha256"), "")
        drill |= dict.fromkeys(("heartbeat_at", "scheduled", "undone", "duration_ms"), 0)
        rows.append(DrillRow(drill_id=str(n), started_at=n // 2, **drill))
    with closing(open_database(tmp_path / "db")) as database:
        database.run_write(lambda session: session.add_all(rows))
        ceremonies = CeremonyManager(database, None, changes=None)
        for asked, expected in (
            (("", "", 0), ("a5 b5 c5", True)),
            (("", "c", 0), ("d5 e5", False)),
            (("b", "", 0), ("b5 b4 b3", True)),
            (("b", "b", 3), ("b2 b1", False)),
        ):
            page = await api.keys_page(ceremonies, *asked)
            assert (" ".join(f"{each.key_id}{each.epoch}" for each in page.keys), page.more) == expected
        for before, expected in ((0, ([5, 4, 3], 3)), (3, ([2, 1], 0))):
            page = await api.ceremonies_page(ceremonies, coordinator_pb2.ListCeremoniesRequest(before=before))
            assert ([each.epoch for each in page.ceremonies], page.next_before) == expected
        pages = database.run_read(lambda session: [drill_store.latest(session, 3, before) for before in ("", "2")])
        assert [[each.drill_id for each in page] for page in pages] == [["4", "5", "2"], ["3", "1"]]

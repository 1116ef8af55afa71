"""What an operator reads while a healthy cluster grows."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.admin.proposals import custodians
from keyquorum_coordinator.data.notices import NoticeRelay
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import Reason
from keyquorum_custodian.dry_runs.expiries import INVENTORY, REFERENCE_VALUES
from keyquorum_protos.v1 import data_notices_pb2 as pb
from tests.support.ceremonies import refused
from tests.support.logs.reads_in_a_fork import fork, witnessed
from tests.support.rights.teams import own

__all__ = ["own"]
pytestmark = pytest.mark.slow
APART = f"alice ({'a' * 64})"


@pytest.mark.parametrize(
    ("old", "new", "shown"),
    [
        ({"alice": 3}, {APART: 3}, {"alice": 3}),
        ({"alice": 3}, {APART: 4}, {"alice": 3, APART: 4}),
        ({"alice": 3}, {"alice": 3, APART: 3}, {"alice": 3, APART: 3}),
        ({APART: 3}, {APART: 3}, {APART: 3}),
    ],
)
def test_a_new_custodian_does_not_double_an_owner(old, new, shown):
    def answer(counts):
        rows = [pb.Dependent(key_id="demo", epoch=1, owner=owner, files=files) for owner, files in counts.items()]
        return pb.ListDependentsResponse(dependents=rows)

    notices = NoticeRelay(Mock(read=AsyncMock(return_value=[])), Mock())
    notices._ask_all = AsyncMock(return_value=({"jp-1": answer(new), "ch-1": answer(old)}, {}))
    assert {each.owner: each.files for each in asyncio.run(notices.report("demo")).dependents} == shown


def test_only_an_awaited_change_gets_no_warning(own, caplog, monkeypatch):
    committee, liar = witnessed(own)
    fork(committee, liar)
    change = own.operators_sign("revocations", {"revoked": [], "lifted": []})
    asyncio.run(liar.enter(change))
    monkeypatch.setattr(custodians, "_ask", lambda _, question: asyncio.run(question(liar.changes())))
    custodians.newest_changes(Path(), [name_of(change).digest])
    assert "not committed yet" not in caplog.text
    custodians.newest_changes(Path(), ["0" * 64])
    assert "not committed yet" in caplog.text


def test_a_cluster_without_workers_is_told_to_add_them(own, monkeypatch):
    monkeypatch.setattr(own.node.bulletins, "find", lambda _: None)
    for kind in (REFERENCE_VALUES, INVENTORY):
        assert "add `workers`" in refused(Reason.NOT_FOUND, own.node.bulletins.get, kind).next_step

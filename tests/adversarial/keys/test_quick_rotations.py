"""What a rotation leaves out must not help a liar (docs/adr/0076-a-rotation-keeps-its-messages.md)."""

from __future__ import annotations

import asyncio
import contextlib
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum_coordinator.background import BackgroundTask
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_custodian.server.calls.services import CeremoniesService
from keyquorum_protos.v1 import custodian_pb2 as pb


async def test_a_report_is_left_out_only_if_another_one_follows():
    reports: BackgroundTask[str] = BackgroundTask()
    reports.add("first")
    assert await reports.stays_last("first", 0)
    waiting = asyncio.create_task(reports.stays_last("first", 3600))
    await asyncio.sleep(0)
    reports.add("second")
    assert not await waiting


@pytest.mark.parametrize(("refusals", "calls"), [(2, 3), (9, 4)])
async def test_activate_waits_a_moment_for_the_decision_and_never_does_without_it(refusals, calls):
    undecided = UnavailableError(Reason.LEDGER_UNWITNESSED, "not committed yet")
    node, activate = Mock(), AsyncMock(side_effect=[*[undecided] * refusals, None])
    node.canary.any, node.ceremonies.steps.return_value.activate = False, activate
    with pytest.raises(UnavailableError) if refusals > calls else contextlib.nullcontext():
        await CeremoniesService(node).Activate(pb.ActivateRequest(), None)
    assert activate.await_count == calls

"""The gRPC service ``DrillEngine``: translates protobuf messages to domain values and back. It makes no decisions."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

from keyquorum_coordinator.admin.drills.engine import DrillEngine, TimelineEvent
from keyquorum_coordinator.admin.drills.rehearsal import Order
from keyquorum_coordinator.admin.drills.store import KindRecord
from keyquorum_core.drill_report import ABOUT, FULL, NAMES
from keyquorum_protos.v1 import drills_pb2 as pb
from keyquorum_protos.v1 import drills_pb2_grpc as rpc

ROLES = {"/keyquorum.v1.Drills/": frozenset({"operator"})}

_PAGE = 50

Context = Any


class DrillsService(rpc.DrillsServicer):
    def __init__(self, drills: DrillEngine) -> None:
        self._drills = drills

    async def List(self, request: pb.ListDrillsRequest, context: Context) -> pb.ListDrillsResponse:
        runs = await self._drills.runs(_PAGE + 1, request.before)
        return pb.ListDrillsResponse(
            more=len(runs) > _PAGE,
            kinds=await kind_messages(self._drills),
            running=self._drills.running,
            runs=[
                pb.DrillSummary(
                    drill_id=each.drill_id,
                    kind=each.kind,
                    key_id=each.key_id,
                    started_at=each.started_at,
                    duration_ms=each.duration_ms,
                    state=each.state,
                    report_sha256=each.report_sha256,
                )
                for each in runs[:_PAGE]
            ],
        )

    async def Run(self, request: pb.RunDrillRequest, context: Context) -> AsyncIterator[pb.DrillEvent]:
        order = Order(request.drill_id, request.kind, request.key_id, request.revoke, request.lift)
        async with aclosing(self._drills.run(order)) as events:
            async for event in events:
                yield _event(event)

    async def Cancel(self, request: pb.CancelDrillRequest, context: Context) -> pb.CancelDrillResponse:
        return pb.CancelDrillResponse(running=await self._drills.cancel(request.drill_id))

    async def GetReport(self, request: pb.GetDrillReportRequest, context: Context) -> pb.DrillReport:
        return pb.DrillReport(report=await self._drills.report(request.drill_id))


async def kind_messages(drills: DrillEngine) -> list[pb.DrillKind]:
    """All kinds of drills, with the times of their last success and next scheduled run."""
    records = await drills.kinds()
    about = {**ABOUT, FULL: "all kinds above, one after the other"}
    return [_kind(drills, kind, about[kind], records.get(kind, KindRecord())) for kind in NAMES]


def _kind(drills: DrillEngine, kind: str, about: str, record: KindRecord) -> pb.DrillKind:
    every = drills.settings.schedule.get(kind, 0)
    return pb.DrillKind(
        kind=kind,
        about=about,
        last_passed=record.last_passed,
        last_run=record.last_run,
        every_seconds=every,
        next_run=record.last_run + every if every else 0,
    )


def _event(event: TimelineEvent) -> pb.DrillEvent:
    moment = event.moment
    return pb.DrillEvent(
        drill_id=event.drill_id,
        kind=moment.kind,
        at_ms=moment.at_ms,
        step=moment.step,
        custodian=moment.custodian,
        text=moment.text,
        done=event.done,
        total=event.total,
        report=event.report,
    )

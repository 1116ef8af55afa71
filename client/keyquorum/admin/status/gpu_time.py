"""The GPU time of owners' jobs, as the coordinator has counted it."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import asdict, dataclass
from typing import Final

from keyquorum.cluster.arguments import wrong
from keyquorum.cluster.connection import ClientConnection
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.times import LAST_SECOND
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import shown

_PERIODS: Final = {"day": "%Y-%m-%d", "month": "%Y-%m", "year": "%Y"}
_MOST_PAGES: Final = 1000


@dataclass(frozen=True, slots=True)
class GpuHours:
    """For how long an owner's jobs held GPUs in a UTC ``period``, such as ``2027-01``. Two GPUs for one hour are two
    ``hours``."""

    owner: str
    period: str
    hours: float

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)


async def gpu_hours(connection: ClientConnection, since: int, until: int, by: str) -> tuple[GpuHours, ...]:
    """Sorted by period and owner. ``since`` and ``until`` are unix times."""
    if by not in _PERIODS:
        raise wrong("by", ", ".join(_PERIODS), by)
    if until <= since:
        raise wrong("until", "a time after `since`", until)
    seconds, request = Counter[tuple[str, str]](), pb.GpuTimeRequest(since=since, until=until)
    for _ in range(_MOST_PAGES):
        page = shown(await connection.unary(connection.cluster.GpuTime, request))
        for day in page.days:
            seconds[time.strftime(_PERIODS[by], time.gmtime(min(day.day, LAST_SECOND))), day.owner] += day.gpu_seconds
        if page.next_since <= request.since:
            return tuple(GpuHours(owner, period, total / 3600) for (period, owner), total in sorted(seconds.items()))
        request.since = page.next_since
    raise RefusedError(Reason.TOO_LARGE, "the coordinator reports too many days of GPU time")

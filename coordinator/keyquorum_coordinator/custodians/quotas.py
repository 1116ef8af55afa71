"""How much of their quotas owners have used, as the custodians last reported it. It only informs."""

from __future__ import annotations

from typing import Final, NamedTuple

from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_protos.v1 import coordinator_pb2 as pb

_MAX_OWNERS: Final = 256


class _Report(NamedTuple):
    custodian: str
    limit: int
    used: dict[str, int]


def quota_of(fanout: Fanout, owner: str) -> pb.QuotaUse | None:
    """The limit and the use at the last custodian of the quorum that has the most room. None without a quorum."""
    return _at_quorum(fanout, _reports(fanout), owner)


def busy_owners(fanout: Fanout) -> list[pb.QuotaUse]:
    """The owners that have used half of their quota, by :func:`quota_of`."""
    reports = _reports(fanout)
    named = {owner for report in reports for owner in report.used}
    uses = (_at_quorum(fanout, reports, owner) for owner in sorted(named))
    return [use for use in uses if use is not None and use.used][:_MAX_OWNERS]


def _at_quorum(fanout: Fanout, reports: list[_Report], owner: str) -> pb.QuotaUse | None:
    counted = []
    for report in sorted(reports, key=lambda each: each.used.get(owner, 0) - each.limit):
        counted.append(report.custodian)
        if fanout.quorum.is_qualified(counted):
            return pb.QuotaUse(owner=owner, limit=report.limit, used=report.used.get(owner, 0))
    return None


def _reports(fanout: Fanout) -> list[_Report]:
    reports = []
    for name, link in fanout.links.items():
        described = link.described
        if link.connected and described is not None and described.releases_per_owner_per_hour:
            used = {each.owner[:64]: each.releases for each in described.busy_owners[:_MAX_OWNERS]}
            reports.append(_Report(name, described.releases_per_owner_per_hour, used))
    return reports

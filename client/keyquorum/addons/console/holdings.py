"""The pages of data sets and services, and the rows that they share with the page of grants.

Each row joins what the coordinator lists for the owner with the custodians' verdict: would it be released now? An
operator gets the verdicts about all owners, and no lists.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from keyquorum.addons.console.caller import ConsoleUser
from keyquorum.addons.console.rendering import render
from keyquorum.admin.status.cluster import ClusterStatus
from keyquorum_runtime.readiness.verdicts import Prospect

_ROWS: Final = 100
_WORST_FIRST: Final = ("fails", "unknown", "works", "ended")


@dataclass(frozen=True, slots=True)
class HoldingRow:
    """``record`` is None for another owner's entry. ``prospect`` is None if the custodians did not judge it."""

    id: str
    title: str
    record: object
    prospect: Prospect | None

    @property
    def rank(self) -> tuple[int, int, str]:
        if self.prospect is None:
            return len(_WORST_FIRST), 0, self.title
        return _WORST_FIRST.index(self.prospect.state), self.prospect.losses, self.title


@dataclass(frozen=True, slots=True)
class SearchListing:
    """The rows that fit the ``search``, the worst first. ``more`` counts those that are not shown."""

    rows: list[HoldingRow]
    more: int
    search: str


def listing(
    request: Request, status: ClusterStatus, kind: str, records: Mapping[str, tuple[str, object]]
) -> SearchListing:
    """``records`` has the owner's own entries of this ``kind`` by id, each with its title."""
    rows = {name: HoldingRow(name, title, record, None) for name, (title, record) in records.items()}
    for each in status.prospects:
        if each.kind == kind:
            title = f"{each.owner}/{each.name}" + (f" to {each.grantee}" if each.grantee else "")
            rows[each.id] = HoldingRow(each.id, title, records.get(each.id, ("", None))[1], each)
    search = request.query_params.get("search", "").strip()
    words = search.casefold().split()
    found = [row for row in rows.values() if all(word in f"{row.title} {row.id}".casefold() for word in words)]
    found.sort(key=lambda row: row.rank)
    return SearchListing(found[:_ROWS], len(found[_ROWS:]), search)


class HoldingPages:
    """One method for each page."""

    def __init__(self, caller: ConsoleUser) -> None:
        self._caller = caller

    async def data_sets(self, request: Request) -> Response:
        client = await self._caller.client()
        owner, status = client.profile.owner, await client.status(patient=False)
        own = {each.digest: (f"{owner.name}/{each.name}", each) for each in await client.data_sets()} if owner else {}
        return render("data_sets", found=listing(request, status, "data", own))

    async def services(self, request: Request) -> Response:
        client = await self._caller.client()
        owner, status = client.profile.owner, await client.status(patient=False)
        own = {each.id: (f"{owner.name}/{each.name}", each) for each in await client.services()} if owner else {}
        return render("services", found=listing(request, status, "service", own))

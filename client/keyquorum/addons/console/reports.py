"""Audit and drill reports, the ledger's graphs and the calendar: what the commands give, after the same verification.

A link cannot carry the session's token, so the reports are in a folder with a secret name. The browser opens them in a
sandbox, without scripts and without access to the console.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from starlette.requests import Request
from starlette.responses import FileResponse, PlainTextResponse, Response

from keyquorum.addons.audit.report import AuditReport, Counted, count, make_report
from keyquorum.addons.console.background import BackgroundWork
from keyquorum.addons.console.caller import ConsoleUser
from keyquorum.addons.console.rendering import render
from keyquorum.admin.drills import drill_page
from keyquorum.admin.status.calendar import icalendar
from keyquorum.cluster.arguments import seconds, wrong
from keyquorum.cluster.ledger.trust import of_roster, open_source
from keyquorum.cluster.progress import ProgressCallback
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.disk.atomic import replace_file

_SANDBOX: Final = "sandbox allow-downloads; default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'"
_PERIODS: Final = {
    "1d": "Last day",
    "30d": "Last 30 days",
    "90d": "Last 90 days",
    "365d": "Last year",
    "all": "All time",
}
_ENTRIES: Final = 100
_PATIENCE: Final = 2.0  # seconds: a small ledger is shown at once
_FRESH: Final = 60.0


@dataclass(frozen=True, slots=True)
class _Period:
    """One of the periods that a page offers. It ends now."""

    name: str
    begin: int
    end: int

    @staticmethod
    def of(name: str) -> _Period:
        if name not in _PERIODS:
            raise wrong("the period", ", ".join(_PERIODS), name)
        now = int(time.time())
        return _Period(name, 0 if name == "all" else now - int(seconds(name, "the period")), now + 1)


class Reports:
    """Makes reports in the private ``folder``, one audit at a time. ``log`` and ``ca`` are for :func:`open_source`."""

    def __init__(self, caller: ConsoleUser, folder: Path, log: str | None, ca: Path | None) -> None:
        self._caller, self._folder, self._log, self._ca = caller, folder, log, ca
        self._secret = secrets.token_urlsafe(32)
        self._files: dict[str, Path] = {}
        self._audit: BackgroundWork[AuditReport] | None = None
        self._activity: BackgroundWork[Counted] | None = None
        self._audited = self._counted = _Period.of("30d")
        self._seen_at: float | None = None

    def _link(self, path: Path) -> str:
        link = f"/reports/{self._secret}/{path.name}"
        self._files[link] = path
        return link

    async def file(self, request: Request) -> Response:
        if path := self._files.get(request.url.path):
            return FileResponse(path, headers={"Content-Security-Policy": _SANDBOX})
        return PlainTextResponse("This report does not exist. Generate it again in the console.", 404)

    async def drill(self, request: Request) -> Response:
        report = (await (await self._caller.client()).drill_report(request.path_params["id"])).report
        path = self._folder / f"{report.digest}.html"
        await asyncio.to_thread(replace_file, path, drill_page.render(report).encode())
        return render("drill", report=report, link=self._link(path))

    async def calendar(self, request: Request) -> Response:
        client = await self._caller.client()
        status, path = await client.status(patient=False), self._folder / "calendar.ics"
        await asyncio.to_thread(
            lambda: replace_file(path, icalendar(status.calendar, client.profile.cluster, status.now))
        )
        search = request.query_params.get("search", "").strip()
        words = search.casefold().split()
        found = [
            each for each in status.calendar if all(word in f"{each.kind} {each.what}".casefold() for word in words)
        ]
        shown, more = found[:_ENTRIES], len(found[_ENTRIES:])
        return render("calendar", entries=shown, more=more, search=search, now=status.now, link=self._link(path))

    async def audit(self, request: Request) -> Response:
        """Shows the latest audit. ``POST`` starts the next one."""
        if request.method == "POST" and not (self._audit and self._audit.running):
            self._audited = period = _Period.of(request.query_params.get("period", "all"))
            make = partial(make_report, folder=self._folder, begin=period.begin, end=period.end)
            self._audit = BackgroundWork(partial(self._on_ledger, make))
        return render("audit", work=self._audit, link=self._link, period=self._audited, periods=_PERIODS)

    async def activity(self, request: Request) -> Response:
        """Shows the graphs. The first visit reads the ledger, and so do a visit after a minute and ``POST``."""
        work, period = self._activity, self._counted
        if work is None or (not work.running and (request.method == "POST" or self._is_old())):
            self._counted = period = _Period.of(request.query_params.get("period", period.name))
            self._activity = work = BackgroundWork(
                partial(self._on_ledger, partial(count, begin=period.begin, end=period.end))
            )
            self._seen_at = None
            await work.wait(_PATIENCE)
        # Only a result that someone has seen gets old. Otherwise a slow ledger would be read for ever.
        self._seen_at = None if work.running else self._seen_at or time.monotonic()
        return render("activity", work=work, period=period.name, periods=_PERIODS)

    def _is_old(self) -> bool:
        return self._seen_at is not None and time.monotonic() - self._seen_at > _FRESH

    async def _on_ledger[T](self, read: Callable[..., Awaitable[T]], progress: ProgressCallback) -> T:
        canaries = ["canary"]
        with suppress(KeyquorumError):  # the ledger can be read without the coordinator
            status = await (await self._caller.client()).status(patient=False)
            canaries = status.canaries
        who = of_roster((await self._caller.client()).profile.roster)
        source = open_source(who, self._log, ca=self._ca)
        try:
            return await read(source, who, canaries=canaries, progress=progress)
        finally:
            await source.close()

    async def close(self) -> None:
        for each in (self._audit, self._activity):
            if each is not None:
                await each.close()

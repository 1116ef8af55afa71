"""Defines the console's routes, and runs its server."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

from starlette.requests import Request
from starlette.responses import FileResponse, HTMLResponse, Response
from starlette.routing import Route, Router

from keyquorum.addons.console.approvals import ApprovalPages
from keyquorum.addons.console.background import unexpected
from keyquorum.addons.console.caller import ConsoleUser
from keyquorum.addons.console.followed_jobs import FollowedJobs
from keyquorum.addons.console.grants import GrantPages
from keyquorum.addons.console.guard import ConsoleGuard
from keyquorum.addons.console.holdings import HoldingPages
from keyquorum.addons.console.key_orders import KeyOrders
from keyquorum.addons.console.policy import PolicyPage
from keyquorum.addons.console.rendering import render
from keyquorum.addons.console.reports import Reports
from keyquorum.addons.console.signing import Signing
from keyquorum.addons.console.views import ConsolePages
from keyquorum.cluster.files.keyfiles import PassphraseSource
from keyquorum.cluster.request_warnings import collecting_warnings
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_core.times import duration
from keyquorum_runtime.listeners.http_listener import HttpListener

_PAGE_SECONDS: Final = 30.0
_STATUS: Final = {"malformed": 400, "refused": 403, "state": 409}


@asynccontextmanager
async def serving(
    profile: Path,
    passphrase: PassphraseSource,
    say: Callable[[str], None],
    *,
    port: int = 0,
    log: str | None = None,
    ca: Path | None = None,
) -> AsyncIterator[None]:
    """Serve the console on 127.0.0.1 during the block. ``say`` gets lines for the terminal, with the secret link."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keyquorum-console-")))
        caller, following = ConsoleUser(profile, passphrase), FollowedJobs()
        views, signing, reports = (
            ConsolePages(caller, following),
            Signing(caller, say),
            Reports(caller, folder, log, ca),
        )
        grants = GrantPages(caller, say, log, ca)
        approvals = ApprovalPages(caller, say)
        holdings, orders = HoldingPages(caller), KeyOrders(caller, say)
        for part in (caller, following, reports, orders):
            stack.push_async_callback(part.close)
        await (await caller.client()).unlock()
        public = [
            _static("/", "index.html", "text/html"),
            _static("/console.js", "console.js", "text/javascript"),
            _static("/console.css", "console.css", "text/css"),
            _static("/icon.svg", "icon.svg", "image/svg+xml"),
            Route("/reports/{secret}/{name}", reports.file),
        ]
        private = [
            _view("menu", views.menu),
            _view("cluster", views.cluster),
            _view("inbox", signing.inbox),
            _view("inbox/{digest}", signing.document),
            _view("inbox/{digest}", signing.decide, "POST"),
            _view("approvals", approvals.listing),
            _view("approvals/{digest}", approvals.decide, "POST"),
            _view("keys", views.keys),
            _view("keys/create", orders.create),
            _view("keys/create", orders.create, "POST"),
            _view("keys/rotate", orders.rotate),
            _view("keys/rotate", orders.rotate, "POST"),
            _view("data", holdings.data_sets),
            _view("services", holdings.services),
            _view("policy", PolicyPage(caller).show),
            _view("calendar", reports.calendar),
            _view("activity", reports.activity),
            _view("activity", reports.activity, "POST"),
            _view("ceremonies", views.ceremonies),
            _view("drills", views.drills),
            _view("drills/{id}", reports.drill),
            _view("jobs", views.jobs),
            _view("jobs/{id}", views.job),
            _view("grants", grants.listing),
            _view("grants/{id}", grants.review),
            _view("grants/{id}", grants.decide, "POST"),
            _view("uses/{data}", grants.uses),
            _view("certificates", views.certificates),
            _view("audit", reports.audit),
            _view("audit", reports.audit, "POST"),
            _view("{other:path}", _missing),
        ]
        guard = ConsoleGuard(Router(public), Router(private), say)
        listener = HttpListener(guard)
        stack.push_async_callback(listener.stop)
        guard.open(await listener.start(f"127.0.0.1:{port}"))
        yield


def _static(path: str, name: str, media_type: str) -> Route:
    return Route(path, lambda _: FileResponse(Path(__file__).with_name("static") / name, media_type=media_type))


def _view(path: str, handle: Callable[[Request], Awaitable[Response]], method: str = "GET") -> Route:
    async def answer(request: Request) -> Response:
        problem: KeyquorumError
        try:
            # A decision has no time limit: it would still take effect after the error.
            async with asyncio.timeout(_PAGE_SECONDS if method == "GET" else None):
                return await handle(request)
        except KeyquorumError as error:
            problem = error
        except TimeoutError:
            problem = UnavailableError(Reason.TIMEOUT, f"the coordinator did not answer in {duration(_PAGE_SECONDS)}")
        except Exception as error:
            problem = unexpected(error)
        return render("error", _STATUS.get(problem.kind, 503), error=problem)

    async def with_warnings(request: Request) -> Response:
        with collecting_warnings() as warnings:
            page = await answer(request)
        if not warnings or path == "menu":
            return page
        return HTMLResponse(b"".join((render("warnings", warnings=warnings).body, page.body)), page.status_code)

    return Route(f"/view/{path}", with_warnings, methods=[method])


async def _missing(request: Request) -> Response:
    raise StateError(Reason.NOT_FOUND, "there is no such page", next_step="Choose a page from the menu.")

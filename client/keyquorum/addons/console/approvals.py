"""The page of requests for approvals. A decision names the digest of the request that the page showed."""

from __future__ import annotations

from collections.abc import Callable

from starlette.requests import Request
from starlette.responses import Response

from keyquorum.addons.console.caller import ConsoleUser
from keyquorum.addons.console.rendering import render
from keyquorum.cluster.arguments import wrong
from keyquorum_core.errors import printable


class ApprovalPages:
    """``say`` gets a line before each use of the owner's key, because a failed call may have sent a signature."""

    def __init__(self, caller: ConsoleUser, say: Callable[[str], None]) -> None:
        self._caller, self._say = caller, say

    async def listing(self, request: Request) -> Response:
        return render("approvals", items=await (await self._caller.client()).approvals())

    async def decide(self, request: Request) -> Response:
        client, digest, form = await self._caller.client(), request.path_params["digest"], request.query_params
        decision = form.get("decision")
        if decision not in ("approve", "refuse"):
            raise wrong("the decision", "approve or refuse", decision)
        self._say(printable(f"The browser asks to {decision}: {digest}"))
        await client.approve(digest, refuse=form.get("reason", "") if decision == "refuse" else None)
        return await self.listing(request)

"""The pages of requests, held results and grants.

An approval names the digest that the page showed. The coordinator cannot put another item in its place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from starlette.requests import Request
from starlette.responses import Response

from keyquorum.addons.console.caller import ConsoleUser
from keyquorum.addons.console.holdings import listing
from keyquorum.addons.console.rendering import render
from keyquorum.cluster.arguments import wrong
from keyquorum_core.errors import printable


class GrantPages:
    """``say`` gets a line before each use of the owner's key, because a failed call may have sent a signature."""

    def __init__(self, caller: ConsoleUser, say: Callable[[str], None], log: str | None, ca: Path | None) -> None:
        self._caller, self._say, self._log, self._ca = caller, say, log, ca

    async def listing(self, request: Request) -> Response:
        client = await self._caller.client()
        owner, status = client.profile.owner, await client.status(patient=False)
        items, grants = (await client.grant_reviews(), await client.grants()) if owner else ((), ())
        own = {each.id: (f"{each.owner}/{each.name} to {each.grant.to}", each) for each in grants}
        return render("grants", items=items, found=listing(request, status, "grant", own), me=owner and owner.name)

    async def review(self, request: Request) -> Response:
        with await (await self._caller.client()).grant_review(request.path_params["id"]) as review:
            return render("review", review=review, files=await asyncio.to_thread(lambda: list(review.shown())))

    async def uses(self, request: Request) -> Response:
        client, gaps = await self._caller.client(), list[str]()
        uses = await client.grant_uses(request.path_params["data"], log=self._log, ca=self._ca, warn=gaps.append)
        return render("uses", uses=uses, gaps=gaps)

    async def decide(self, request: Request) -> Response:
        client, item, form = await self._caller.client(), request.path_params["id"], request.query_params
        decision = form.get("decision")
        if decision not in ("approve", "refuse"):
            raise wrong("the decision", "approve or refuse", decision)
        self._say(printable(f"The browser asks to {decision}: {item}"))
        if decision == "approve":
            done = await client.grant_approve(item, form.get("digest", ""), review_outputs="review_outputs" in form)
            return render("decided", item=item, state=done.state)
        await client.grant_refuse(item, form.get("reason", ""))
        return render("decided", item=item, state="refused")

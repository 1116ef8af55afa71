"""The pages of the inbox, and an operator's decisions. :mod:`keyquorum.admin.proposals` verifies and signs.

A decision names the digest of the document that the page showed. The coordinator cannot put another one in its place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from keyquorum.addons.console.caller import ConsoleUser
from keyquorum.addons.console.rendering import render
from keyquorum.admin.proposals import Inbox, Item
from keyquorum.cluster.arguments import wrong
from keyquorum.cluster.change_outcomes import RequiredOutcome, in_words, left_open

_DECISION_SECONDS: Final = 10


@dataclass(frozen=True, slots=True)
class _Outcome:
    name: str
    words: str
    everywhere: bool


class Signing:
    """The pages of the inbox.

    ``say`` gets a line before each use of the operator's key, because a signature may be sent even if the call fails.
    """

    def __init__(self, caller: ConsoleUser, say: Callable[[str], None]) -> None:
        self._caller, self._say = caller, say

    @cached_property
    def _inbox(self) -> Inbox:
        return Inbox(self._caller.path, self._caller.passphrase)

    async def inbox(self, request: Request) -> Response:
        items = await asyncio.to_thread(self._inbox.items, everything=True) if self._caller.joined else None
        return render("inbox", items=items, outcomes=await self._outcomes(items or ()))

    async def document(self, request: Request) -> Response:
        item = await asyncio.to_thread(self._inbox.item, request.path_params["digest"])
        return render("document", item=item, outcomes=await self._outcomes([item]))

    async def decide(self, request: Request) -> Response:
        item = await asyncio.to_thread(self._decide, request.path_params["digest"], request.query_params)
        return render("document", item=item, outcomes=await self._outcomes([item], _DECISION_SECONDS))

    async def _outcomes(self, items: Iterable[Item], seconds: float = 0) -> dict[str, _Outcome]:
        """Enough signatures do not put a document in force. Only the custodians' statements show that."""
        complete = [each.digest for each in items if each.state == "complete"]
        found = await asyncio.to_thread(self._inbox.outcomes, complete, seconds) if complete else {}
        return {
            digest: _Outcome(
                str(each.outcome), in_words(each) + left_open(each), RequiredOutcome.EVERYONE.is_met_by(each)
            )
            for digest, each in found.items()
        }

    def _decide(self, digest: str, form: Mapping[str, str]) -> Item:
        title = self._inbox.item(digest).title
        match form.get("decision"):
            case "sign":
                self._say(f"The browser asks to sign: {title}, {digest}")
                return self._inbox.sign(digest, form.get("words", ""), may_replace="replaces" in form)
            case "refuse":
                self._say(f"The browser asks to refuse: {title}, {digest}")
                self._inbox.refuse(digest, form.get("reason", ""))
            case "postpone":
                self._inbox.postpone(digest)
            case other:
                raise wrong("the decision", "sign, refuse or postpone", other)
        return self._inbox.item(digest)

"""The pages on which an operator creates and rotates keys.

A ceremony can wait for days for the custodians' admins. So it is followed in the background, and the page shows how far
it is. If the console stops, the coordinator continues it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from keyquorum.addons.console.background import BackgroundWork
from keyquorum.addons.console.caller import ConsoleClient, ConsoleUser
from keyquorum.addons.console.rendering import render
from keyquorum.cluster.arguments import seconds, wrong
from keyquorum.cluster.keys import KeyRecord
from keyquorum.cluster.progress import ProgressCallback
from keyquorum.cluster.request_warnings import pass_on
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.crypto.hpke import Suite
from keyquorum_core.encoding.names import KEY_ID, check
from keyquorum_core.errors import Reason, StateError

_PATIENCE: Final = 3.0  # seconds in which an error is shown next to the form, with all that was typed
_KEPT: Final = 20
_LONGEST: Final = 1 << 40


class KeyOrders:
    """``say`` gets a line before each use of the operator's key, because a failed call may have sent a signature."""

    def __init__(self, caller: ConsoleUser, say: Callable[[str], None]) -> None:
        self._caller, self._say = caller, say
        self._orders: dict[tuple[str, str], BackgroundWork[KeyRecord]] = {}

    async def _operator(self) -> ConsoleClient:
        client = await self._caller.client()
        client.profile.principal("operator")
        return client

    async def create(self, request: Request) -> Response:
        client, form = await self._operator(), request.query_params
        if request.method == "POST":
            key_id, policy, suite = _key_id(form), _policy(form), form.get("suite", "")
            if suite not in list(Suite):
                raise wrong("the suite", " or ".join(Suite), suite)
            await self._order(
                "create", key_id, lambda note: client.key_create(key_id, suite=suite, policy=policy, progress=note)
            )
        orders = [(key_id, work) for (kind, key_id), work in reversed(self._orders.items()) if kind == "create"]
        return render("key_create", orders=orders, suites=list(Suite), quorum=client.profile.quorum)

    async def rotate(self, request: Request) -> Response:
        client, form = await self._operator(), request.query_params
        key_id, fresh = _key_id(form), "fresh" in form
        if request.method == "POST":
            shown = await client.key(key_id)
            newest = shown.epoch
            # A second click, or a page from before another rotation, must not rotate the key once more.
            if form.get("epoch") != str(newest):
                raise StateError(
                    Reason.EPOCH,
                    f"key {key_id} is now at epoch {newest}",
                    next_step="Reload the page before you decide.",
                )
            await self._order(
                "rotate", key_id, lambda note: client.key_rotate(key_id, renew=fresh, after=shown, progress=note)
            )
        order = self._orders.get(("rotate", key_id))
        # The order is looked at first: the page must not show a finished order with the epoch from before it.
        running = order is not None and order.running
        key = await client.key(key_id)
        moved = key.quorum != client.profile.quorum
        return render("key_rotate", key=key, order=order, running=running, moved=moved)

    async def _order(self, kind: str, key_id: str, run: Callable[[ProgressCallback], Awaitable[KeyRecord]]) -> None:
        earlier = self._orders.get((kind, key_id))
        if earlier is not None and earlier.running:
            raise StateError(
                Reason.EXISTS, f"this ceremony is already running for key {key_id}", next_step="Wait until it finishes."
            )
        self._say(f"The browser asks to {kind} the key {key_id}")
        self._orders.pop((kind, key_id), None)
        for name in [name for name, each in self._orders.items() if not each.running][:-_KEPT]:
            del self._orders[name]
        work = self._orders[kind, key_id] = BackgroundWork(run)
        await work.wait(_PATIENCE)
        if work.error is not None:
            self._orders.pop((kind, key_id), None)
            pass_on(work.warnings)
            raise work.error

    async def close(self) -> None:
        await asyncio.gather(*(each.close() for each in self._orders.values()))


def _key_id(form: Mapping[str, str]) -> str:
    key_id = form.get("key", "").strip()
    check(KEY_ID, key_id, "key id")
    return key_id


def _policy(form: Mapping[str, str]) -> KeyPolicy:
    def duration(name: str, label: str) -> int:
        text = form.get(name, "").strip()
        return 0 if text == "never" else int(min(seconds(text, label), _LONGEST))

    retain = form.get("retain", "").strip()
    if retain == "never":  # it could mean "for ever" as well as "not at all"
        raise wrong("the time to keep a retired epoch", '"forever", or a duration such as "30d"', "never")
    return KeyPolicy(
        lease_seconds=duration("lease", "the lease"),
        reattest_seconds=duration("reattest", "the maximum age of attestation"),
        rotate_after_seconds=duration("rotate_after", "the time between rotations"),
        retain_seconds=None if retain == "forever" else duration("retain", "the time to keep a retired epoch"),
        canary="canary" in form,
        recoverable="recoverable" in form,
    )

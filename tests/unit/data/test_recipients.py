"""Tests that requests share a key for the custodians' answers only for a moment."""

from __future__ import annotations

import asyncio

import pytest

from keyquorum.cluster import recipients
from keyquorum.cluster.recipients import Recipients
from keyquorum_core.crypto.hpke import Suite

FIRST, SECOND = Suite


async def test_requests_of_one_suite_share_a_key_until_it_is_forgotten() -> None:
    made = Recipients()
    first = await made.take(FIRST)
    assert await made.take(FIRST) is first
    second = await made.take(SECOND)
    assert second.suite == SECOND
    made.forget()
    assert (await made.take(SECOND)).public != second.public
    made.forget()


async def test_a_key_ends_although_it_is_in_constant_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recipients, "_SECONDS", 0.01)
    made = Recipients()
    first = await made.take(FIRST)
    async with asyncio.timeout(30):
        while await made.take(FIRST) is first:  # noqa: ASYNC110
            await asyncio.sleep(0)
        while made._key is not None:  # noqa: ASYNC110 - and without a further request, nothing stays in memory
            await asyncio.sleep(0.005)

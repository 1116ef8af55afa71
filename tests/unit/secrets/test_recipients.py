"""Tests that a key for the custodians' answers is given out once, also if it was made ahead."""

from __future__ import annotations

import asyncio

import pytest

from keyquorum.cluster import recipients
from keyquorum.cluster.recipients import Recipients
from keyquorum_core.crypto.hpke import Suite

FIRST, SECOND = Suite


async def ready(made: Recipients) -> bytes:
    while made._ready is None:  # noqa: ASYNC110
        await asyncio.sleep(0)
    return made._ready.public


async def test_a_key_that_was_made_ahead_serves_one_request_of_its_suite(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recipients, "_WHILE_WAITING", 0)
    made = Recipients()
    taken = [await made.take(FIRST)]
    assert made._making is None, "a command with one request makes one key"
    taken.append(await made.take(FIRST))
    ahead = await ready(made)
    taken += await asyncio.gather(made.take(FIRST), made.take(FIRST))
    assert taken[2].public == ahead
    assert len({each.public for each in taken}) == 4

    await ready(made)
    assert (await made.take(SECOND)).suite == SECOND
    ahead = await ready(made)
    made.forget()
    assert (await made.take(SECOND)).public != ahead

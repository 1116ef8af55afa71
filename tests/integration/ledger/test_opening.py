"""Tests that a starting coordinator opens its ledger as soon as the custodians are connected."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

from keyquorum_coordinator.ledger.restoring import confirmation
from keyquorum_core.ledger.log_keys import LogSigner


async def test_a_connection_during_the_questions_leads_to_exactly_one_more_round(monkeypatch):
    monkeypatch.setattr(confirmation, "_PAUSE", 3600)
    link, rounds = SimpleNamespace(first_stream=asyncio.Event()), []
    log, fanout = LogSigner.generate("demo/ledger"), SimpleNamespace(links={"ch-1": link})
    term = SimpleNamespace(request=None)
    opening = confirmation.NewestLogCheck(log, Mock(), fanout, Mock(), term=term, pass_on=Mock())

    async def look():
        rounds.append(link.first_stream.is_set())
        link.first_stream.set()
        return False

    monkeypatch.setattr(opening, "_look", look)
    task = asyncio.create_task(opening.run())
    for _ in range(50):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert rounds == [False, True]

"""One custodian's offers take only a small part of the other custodians' time."""

import asyncio
from collections import Counter
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum_coordinator.ledger.offers import Offers
from keyquorum_coordinator.ledger.witnessing.round import Round
from keyquorum_core.changes.rules import name_of
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_protos.v1.custodian_pb2 import ReleaseAnswer
from keyquorum_protos.v1.ledger_copies_pb2 import NewestResponse
from tests.adversarial.floods.test_costly_contents import strangers_transfer
from tests.adversarial.promises.test_keys_as_stated import older, scene

__all__ = ["older", "scene"]

DAY = 86400


class Readers:
    """Custodians at a distance, with a simulated clock. An offer names the seconds that they need for it."""

    def __init__(self, round_trip=0.2):
        self.now, self.unread, self.round_trip = 0.0, 0.0, round_trip
        self.entered, self.spent, self.numbers = Counter(), Counter(), count()
        self.offers = Offers(self, self, lambda: self.now)

    async def keep_offered(self, content, custodian, position):
        return True

    async def append(self, content):
        name, seconds, _ = content.decode().split()
        self.entered[name] += 1
        self.spent[name] += float(seconds)
        self.unread += float(seconds)

    async def until_read(self):
        self.now, self.unread = self.now + self.unread + self.round_trip, 0.0

    async def take(self, custodian, offers):
        async def newest(*_, **__):
            return NewestResponse(offers=[f"{each} {next(self.numbers)}".encode() for each in offers])

        await self.offers.take(SimpleNamespace(id=custodian, ledger_copies=SimpleNamespace(Newest=newest)))


@pytest.mark.parametrize("at_once", [1, 1000])
async def test_a_flood_takes_a_quarter_of_an_hour_in_a_day(at_once):
    readers, rounds = Readers(), 0
    while readers.now < DAY:
        await readers.take("liar", ["costly 2"] * at_once)
        await readers.take("honest", ["cheap 0.005"])
        readers.now, rounds = readers.now + 10, rounds + 1
    assert readers.spent["costly"] == pytest.approx(864 + 30, abs=3)
    assert readers.entered["cheap"] == rounds


async def test_neither_distance_nor_earlier_changes_slow_an_honest_custodian():
    readers = Readers(round_trip=1.0)
    for _ in range(10):
        readers.unread += 60 * bool(readers.entered)
        await readers.take("honest", ["cheap 0.005"] * 100)
    assert readers.entered["cheap"] == 1000


async def test_the_last_offer_of_a_slowed_custodian_enters_too():
    readers = Readers()
    while readers.now < 2000:
        await readers.take("honest", ["costly 1"] * 40 + ["roster 0"])
        readers.now += 10
    assert readers.entered["roster"] == 1


@pytest.mark.parametrize("first", ["ab", "de"], ids=["liars answer at once", "liars hang"])
async def test_the_time_is_that_of_an_honest_custodian(first):
    quorum = Quorum({"at_least": 3}, [Custodian(f"{name}-1", "CH") for name in "abcde"])
    asked = Round(quorum.ids, None)
    waiting = asyncio.create_task(asked.wait_while(quorum.is_qualified))
    for name in first + "c":
        await asyncio.sleep(0)
        assert not waiting.done()
        asked.answered(f"{name}-1", ReleaseAnswer(), b"")
        await asyncio.sleep(0)
    assert waiting.done()


async def test_real_custodians_read_each_offer_before_the_next_one_enters(scene, monkeypatch):
    changes, unread = scene.running.server.changes, []
    flood, append = [strangers_transfer(scene.committee) for _ in range(3)], changes.append

    def is_unread(content):
        return all(node.changes.index_of(name_of(content).digest) is None for node in scene.committee.nodes.values())

    async def counting(content):
        if content in flood:
            unread.append(sum(map(is_unread, flood)))
        await append(content)

    monkeypatch.setattr(changes, "append", counting)
    liar = SimpleNamespace(Newest=AsyncMock(return_value=NewestResponse(offers=flood)))
    await changes._offers.take(SimpleNamespace(id="ch-1", ledger_copies=liar))
    assert unread == [3, 2, 1]

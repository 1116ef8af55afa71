"""Tests that a distant custodian gets *share* and *confirm* ahead of its answers, and that this changes no outcome."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace

import grpc.aio
import pytest

from keyquorum_coordinator.ceremonies.ahead import distant
from keyquorum_coordinator.ceremonies.maintenance import Tending
from keyquorum_coordinator.custodians.latency import Latency
from keyquorum_coordinator.legacy.ceremonies import OlderMaking
from keyquorum_core.ceremony.states import Kind
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_custodian.ceremonies.steps import Steps
from keyquorum_custodian.server.calls.services import CeremoniesService
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error
from tests.support.ceremonies import Make
from tests.support.custodian import THREE, build_committee
from tests.support.scenes.ceremony_scene import CeremonyScene, open_scene

pytestmark = pytest.mark.slow

FAR = "ch-1"


@pytest.fixture
async def scene(tmp_path, monkeypatch) -> AsyncIterator[CeremonyScene]:
    """Any three of four can make an epoch."""

    async def never(self) -> None:
        """The tests start each round themselves."""

    monkeypatch.setattr(Tending, "forever", never)
    monkeypatch.setattr("keyquorum_coordinator.ceremonies.driver._RETRIES", ())
    committee = build_committee(tmp_path / "custodians", (*THREE, ("se-1", "SE")), {"at_least": 2})
    async with open_scene(committee, tmp_path / "coordinator") as opened:
        await opened.generate()
        monkeypatch.setattr(OlderMaking, "_distant", lambda self, names: self.links[FAR] if FAR in names else None)
        yield opened


def delay(monkeypatch, step: str, *, until: str, lost: bool = False) -> None:
    """The distant custodian's answer to a step arrives only after it has taken the next one, or is then ``lost``."""
    first, second, taken = getattr(Steps, step), getattr(Steps, until), asyncio.Event()

    async def delayed(self, *arguments):
        answer = await first(self, *arguments)
        if self._seat.me == FAR:
            await taken.wait()
            if lost:
                raise UnavailableError(Reason.UNAVAILABLE, "the network is down")
        return answer

    async def following(self, *arguments):
        answer = await second(self, *arguments)
        if self._seat.me == FAR:
            taken.set()
        return answer

    monkeypatch.setattr(Steps, step, delayed)
    monkeypatch.setattr(Steps, until, following)
    # However slow the machine is, the call that comes ahead waits for the step before.
    monkeypatch.setattr("keyquorum_custodian.server.calls.services._OVERTAKEN", (0.02,) * 3000)
    monkeypatch.setattr("keyquorum_coordinator.ceremonies.driver.GRACE", 60)


async def test_two_steps_share_one_round_trip(scene, monkeypatch):
    delay(monkeypatch, "propose", until="share")
    delay(monkeypatch, "deliver", until="confirm")
    await scene.run(await scene.plan(Kind.ROTATE))
    newest = (await scene.epochs())[0]
    assert (newest.epoch, newest.stale) == (2, [])
    assert scene.root(2, FAR, "no-1") == scene.root(2, "is-1", "se-1") != scene.root(1)


async def test_a_custodian_that_refuses_a_call_ahead_is_asked_again(scene, monkeypatch):
    async def waits(self, *arguments):
        if self._seat.me == FAR:
            await ahead.wait()
        return await propose(self, *arguments)

    async def noted(self, *arguments):
        ahead.set()
        return []

    ahead, propose = asyncio.Event(), Steps.propose
    monkeypatch.setattr("keyquorum_coordinator.ceremonies.driver.GRACE", 60)
    monkeypatch.setattr(Steps, "propose", waits)
    monkeypatch.setattr(CeremoniesService, "_own", noted)
    await scene.run(await scene.plan(Kind.ROTATE))
    assert (await scene.epochs())[0].stale == []
    assert scene.root(2, FAR, "no-1") == scene.root(2, "is-1", "se-1")


async def test_the_others_go_on_if_it_vanishes_after_a_call_ahead_and_it_is_repaired(scene, monkeypatch):
    with monkeypatch.context() as patch:
        delay(patch, "propose", until="share", lost=True)
        await scene.run(await scene.plan(Kind.ROTATE))
    assert (await scene.epochs())[0].stale == [FAR]
    await scene.running.server.tending.look()
    assert (await scene.epochs())[0].stale == []
    assert scene.root(2, FAR, "no-1") == scene.root(2, "is-1", "se-1")
    assert scene.committee.nodes[FAR].keystore.select("SELECT 1 FROM parts UNION SELECT 1 FROM ceremony_keys") == []


async def test_a_call_ahead_is_the_same_request_as_the_ordinary_one(scene):
    make = Make.rotate(scene.committee, "key-1").propose()
    calls = scene.running.server.fanout.links[FAR].ceremonies
    others = [key for name, key in make.keys.items() if name != FAR]
    early = await calls.Share(pb.ShareRequest(ceremony_id=make.id, keys=others, ahead=True))
    assert await calls.Share(pb.ShareRequest(ceremony_id=make.id, keys=make.keys.values())) == early
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await calls.Share(pb.ShareRequest(ceremony_id=make.id, keys=others[:2], ahead=True))
    assert "a different share request" in from_rpc_error(caught.value, FAR).message


@pytest.mark.parametrize(
    ("second", "third", "found"),
    [
        ([0.002] * 4, [0.1] * 4, True),
        ([0.002] * 4, [0.1, 0.1, 0.002, 0.1], False),
        ([0.002] * 4, [0.1], False),
        ([0.09] * 4, [0.1] * 4, False),
    ],
)
def test_only_a_custodian_that_is_always_much_slower_than_all_others_is_distant(second, third, found):
    links = {name: SimpleNamespace(latency=Latency()) for name in "abc"}
    for link, samples in zip(links.values(), ([0.002] * 4, second, third), strict=True):
        for each in samples:
            link.latency.add(each)
    assert distant(links, "abc") is (links["c"] if found else None)

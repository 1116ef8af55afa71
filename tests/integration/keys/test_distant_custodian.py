"""Tests that a distant custodian gets *share* and *confirm* ahead of its answers, and that this changes no outcome."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from types import SimpleNamespace

import grpc.aio
import pytest

from keyquorum_coordinator.admin.ceremonies.maintenance import Tending
from keyquorum_coordinator.admin.ceremonies.pipelining import distant
from keyquorum_coordinator.custodians.latency import Latency
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error
from tests.support.ceremonies import Make
from tests.support.keys.four_custodians import four_with_key
from tests.support.scenes.ceremony_scene import CeremonyScene

pytestmark = pytest.mark.slow

FAR = "ch-1"


@pytest.fixture
async def scene(tmp_path, monkeypatch) -> AsyncIterator[CeremonyScene]:
    """Any three of four can make an epoch."""

    async def never(self) -> None:
        """The tests start each round themselves."""

    monkeypatch.setattr(Tending, "forever", never)
    monkeypatch.setattr("keyquorum_coordinator.admin.ceremonies.driver._RETRIES", 0)
    async with four_with_key(tmp_path) as opened:
        monkeypatch.setattr(
            "keyquorum_coordinator.admin.ceremonies.make.distant",
            lambda links, names: links[FAR] if FAR in names else None,
        )
        yield opened


@contextmanager
def delayed(scene, monkeypatch, step: str, *, until: str, lost: bool = False) -> Iterator[None]:
    """The distant custodian's answer to a step arrives only after it has taken the next one, or is then ``lost``."""
    taken = asyncio.Event()

    async def hold(answer):
        await taken.wait()
        if lost:
            raise UnavailableError(Reason.UNAVAILABLE, "the network is down")

    # However slow the machine is, the call that comes ahead waits for the step before.
    monkeypatch.setattr("keyquorum_custodian.server.calls.services._OVERTAKEN_RETRIES", 1500)
    monkeypatch.setattr("keyquorum_coordinator.admin.ceremonies.driver.GRACE", 60)
    with (
        scene.wire.rewrite(f"Ceremonies/{step}", hold, at=FAR),
        scene.wire.rewrite(f"Ceremonies/{until}", lambda _: taken.set(), at=FAR),
    ):
        yield


async def test_two_steps_share_one_round_trip(scene, monkeypatch):
    with (
        delayed(scene, monkeypatch, "Propose", until="Share"),
        delayed(scene, monkeypatch, "Deliver", until="Confirm"),
    ):
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
    newest = (await scene.epochs())[0]
    assert (newest.epoch, newest.stale) == (2, [])
    assert scene.root(2, FAR, "no-1") == scene.root(2, "is-1", "se-1") != scene.root(1)


async def test_a_custodian_that_refuses_a_call_ahead_is_asked_again(scene, monkeypatch):
    """The call that comes ahead overtakes the plan, and names a ceremony that the custodian does not know."""

    async def hold(request):
        await overtaken.wait()

    def note(request):
        if request.ahead:
            request.ceremony_id = "00" * 16
            overtaken.set()

    overtaken = asyncio.Event()
    monkeypatch.setattr("keyquorum_coordinator.admin.ceremonies.driver.GRACE", 60)
    scene.wire.rewrite_requests("Ceremonies/Propose", hold, at=FAR)
    with scene.wire.rewrite_requests("Ceremonies/Share", note, at=FAR) as calls:
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
    assert [(call.requests[0].ahead, len(call.answers)) for call in calls] == [(True, 0), (False, 1)]
    assert (await scene.epochs())[0].stale == []
    assert scene.root(2, FAR, "no-1") == scene.root(2, "is-1", "se-1")


async def test_the_others_go_on_if_it_vanishes_after_a_call_ahead_and_it_is_repaired(scene, monkeypatch):
    with monkeypatch.context() as patch, delayed(scene, patch, "Propose", until="Share", lost=True):
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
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

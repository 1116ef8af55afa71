"""Tests that a rotation's steps travel over the release streams, and that ordinary calls take over after a failure."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from keyquorum_coordinator.ceremonies.stream_steps import over_stream
from keyquorum_core.ceremony.states import Kind
from keyquorum_core.errors import Reason
from keyquorum_core.operators.roster import RELEASE
from keyquorum_custodian.server.calls import services
from keyquorum_custodian.server.calls.release_stream import MAX_GROUP
from keyquorum_custodian.server.calls.stream_steps import answer_step, take_steps, together
from keyquorum_custodian.server.listener import MAX_CALLS
from keyquorum_protos.v1 import coordinator_pb2
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.errors import from_status
from tests.adversarial.promises.test_keys_as_stated import next_roster
from tests.support.ceremonies import order
from tests.support.custodian import build_committee
from tests.support.scenes.ceremony_scene import CeremonyScene, open_scene

STEPS = ["propose", "share", "deliver", "confirm", "activate"]
ONE = "ch-1"


@pytest.fixture
async def scene(tmp_path) -> AsyncIterator[CeremonyScene]:
    committee = build_committee(tmp_path / "custodians")
    async with open_scene(committee, tmp_path / "coordinator") as opened:
        await opened.generate()
        await next_roster(opened, oldest_release=RELEASE)
        for link in opened.running.server.fanout.links.values():
            await link.first_stream.wait()
        yield opened


def watch(monkeypatch, spoil=lambda answer: None) -> list[str]:
    """The steps that one custodian answers over its stream from now on. ``spoil`` may change each answer."""
    seen = []

    async def watched(ceremonies, custodian, request):
        answer = await answer_step(ceremonies, custodian, request)
        if custodian == ONE:
            seen.append(request.step.WhichOneof("request"))
            spoil(answer)
        return answer

    monkeypatch.setattr(services, "answer_step", watched)
    return seen


async def rotates(scene) -> bool:
    await scene.run(await scene.plan(Kind.ROTATE))
    newest = (await scene.epochs())[0]
    return not newest.stale and scene.root(newest.epoch) != scene.root(1)


async def test_the_steps_need_no_calls_of_their_own_unless_the_custodian_is_older(scene, monkeypatch):
    seen, link = watch(monkeypatch), scene.running.server.fanout.links[ONE]
    assert await rotates(scene)
    assert seen == STEPS
    monkeypatch.setattr(
        type(link), "described", property(lambda self: pb.DescribeResponse(), lambda self, _: None), raising=False
    )
    assert await rotates(scene)
    assert seen == STEPS


@pytest.mark.parametrize(
    "spoil",
    [lambda answer: answer.refusal.SetInParent(), lambda answer: setattr(answer, "step", b"\xff")],
    ids=["refusal", "nonsense"],
)
async def test_an_ordinary_call_gets_the_answer_that_the_stream_did_not_bring(scene, monkeypatch, spoil):
    seen = watch(monkeypatch, spoil)
    assert await rotates(scene)
    assert seen == STEPS


async def test_a_caller_that_shows_no_progress_gets_only_the_outcome(scene):
    plan = order(scene.committee, await scene.plan(Kind.ROTATE))
    call = scene.operator.keys.RunCeremony(coordinator_pb2.RunCeremonyRequest(plan=plan, silent=True))
    assert [(event.step, bool(event.certificate)) async for event in call] == [("done", True)]


async def test_a_failed_step_is_refused_and_shows_no_secret():
    class Broken:
        async def Share(self, request, context):
            raise ValueError("the seed")

    for step, reason in ((pb.CeremonyStep(), Reason.UNSUPPORTED), (pb.CeremonyStep(share={}), Reason.INTERNAL)):
        answer = await answer_step(Broken(), ONE, pb.ReleaseRequest(request_id="r", step=step))
        assert (answer.request_id, from_status(answer.refusal).reason) == ("r", reason)
        assert b"the seed" not in answer.SerializeToString()


def test_steps_leave_their_group_and_their_answers_join_it():
    step, other = pb.ReleaseRequest(step=pb.CeremonyStep(share={})), pb.ReleaseRequest(leaf=b"leaf")
    assert take_steps(pb.ReleaseRequest(group=[step, other])) == (pb.ReleaseRequest(group=[other]), [step])
    too_large = pb.ReleaseRequest(group=[step] * (MAX_GROUP + 1))
    assert take_steps(too_large) == (too_large, [])
    a, b, c = (pb.ReleaseAnswer(request_id=name) for name in "abc")
    assert together([pb.ReleaseAnswer(group=[a, b]), c]) == pb.ReleaseAnswer(group=[a, b, c])


async def test_steps_over_the_stream_count_as_calls(scene, monkeypatch):
    def counted(step, reason="OK"):
        return scene.servers[ONE].metrics.calls.labels(f"/keyquorum.v1.Ceremonies/{step.title()}", reason)._value.get()

    seen, before = watch(monkeypatch), [counted(step) for step in STEPS]
    assert await rotates(scene)
    assert seen == STEPS
    assert all(counted(step) > count for step, count in zip(STEPS, before, strict=True))
    await over_stream(scene.running.server.fanout.links[ONE], pb.CeremonyStep(share={"ceremony_id": "unknown"}))
    assert counted("share", "NOT_FOUND") == 1


async def test_no_more_steps_wait_than_calls_may(scene, monkeypatch):
    """Each waiting step keeps its message in memory. The limit is for all streams together."""
    service, go_on, waiting = scene.servers[ONE]._custodian, asyncio.Event(), []

    async def share(request, context):
        waiting.append(request)
        await go_on.wait()
        return pb.ShareResponse()

    async def flood():
        for _ in range(MAX_CALLS // MAX_GROUP):
            yield pb.ReleaseRequest(group=[pb.ReleaseRequest(step={"share": {}})] * MAX_GROUP)
        sent.release()

    async def answers():
        return [each async for answer in service.Release(flood(), None) for each in answer.group or [answer]]

    monkeypatch.setattr(service.ceremonies, "Share", share)
    sent, streams = asyncio.Semaphore(0), [asyncio.create_task(answers()) for _ in range(3)]
    for _ in streams:
        await sent.acquire()
    go_on.set()
    outcomes = [each for stream in streams for each in await stream]
    assert len(waiting) == MAX_CALLS
    refusals = [from_status(each.refusal).reason for each in outcomes if each.HasField("refusal")]
    assert refusals == [Reason.QUOTA] * 2 * MAX_CALLS
    assert [each.WhichOneof("outcome") for each in await answers()].count("step") == MAX_CALLS

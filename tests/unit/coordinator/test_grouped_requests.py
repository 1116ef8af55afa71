"""Tests that requests waiting at the coordinator share one message, up to the group size that the custodian accepts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keyquorum_coordinator.api.services import _answer_events
from keyquorum_coordinator.custodians import fanout as fanouts
from keyquorum_coordinator.custodians import release_stream
from keyquorum_coordinator.custodians.fanout import Arrival, Fanout, Release
from keyquorum_coordinator.custodians.release_stream import framed
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.tls.connections import MAX_MESSAGE
from tests.support.fakes.fake_custodian import FakeCommittee

COUNT = 10
BIG = bytes(300_000)


@pytest.fixture
async def committee() -> AsyncIterator[FakeCommittee]:
    committee = await FakeCommittee.start()
    yield committee
    await committee.stop()


@pytest.fixture
async def fanout(committee: FakeCommittee) -> AsyncIterator[Fanout]:
    """One custodian accepts no groups, like an older release.

    One accepts small groups, and three accept more than are ever sent.
    """
    for name, group in (("ch-1", 0), ("de-1", 3), ("de-2", 99), ("is-1", 99), ("jp-1", 99)):
        committee.custodians[name].behaviour.group = group
    async with Fanout(committee.roster, committee.coordinator, deadline=60, hedge_at_least=60) as fanout:
        await fanout.ready()
        for link in fanout.links.values():
            await link.first_stream.wait()
        yield fanout


async def ask(fanout: Fanout, count: int, manifest: bytes = b"manifest") -> list[tuple[str, dict[str, str]]]:
    """Start releases at the same time. Return each one's id, and by custodian the id that came with its share."""
    requests = [pb.ReleaseRequest(manifest=manifest, leaf=b"leaf %d" % number) for number in range(count)]
    releases = [fanout.release(request) for request in requests]

    async def collect(place: int) -> tuple[str, dict[str, str]]:
        got = {a.custodian: a.answer.request_id async for a in releases[place] if a.answer.HasField("share")}
        return requests[place].request_id, got

    return await asyncio.gather(*(collect(place) for place in range(count)))


async def test_each_release_has_its_answers_however_requests_travelled(
    committee: FakeCommittee, fanout: Fanout
) -> None:
    outcomes = await ask(fanout, COUNT)
    for request_id, answers in outcomes:
        assert answers == dict.fromkeys(committee.custodians, request_id)
    for name, custodian in committee.custodians.items():
        assert [each.leaf for each in custodian.requests] == [b"leaf %d" % number for number in range(COUNT)], name
    assert committee.custodians["ch-1"].groups == []
    assert committee.custodians["de-1"].groups
    assert max(committee.custodians["de-1"].groups) <= 3
    assert max(committee.custodians["de-2"].groups) <= 16


async def test_one_alone_goes_as_it_is(committee: FakeCommittee, fanout: Fanout) -> None:
    for _ in range(3):
        await ask(fanout, 1)
    assert all(custodian.groups == [] for custodian in committee.custodians.values())


async def test_a_group_is_bounded_in_bytes(committee: FakeCommittee, fanout: Fanout) -> None:
    outcomes = await ask(fanout, COUNT, BIG)
    assert all(set(answers) == set(committee.custodians) for _, answers in outcomes)
    assert max(committee.custodians["de-2"].groups) == 3


@given(st.lists(st.binary(max_size=300) | st.integers(0, 70_000).map(bytes), min_size=1, max_size=4))
def test_framing_is_protobuf_s_own(manifests: list[bytes]) -> None:
    requests = [pb.ReleaseRequest(manifest=each) for each in manifests]
    wire = b"".join(part for each in requests for part in framed(each.SerializeToString()))
    assert wire == pb.ReleaseRequest(group=requests).SerializeToString()


def first_asked(fanout: Fanout, late: list[Arrival]) -> tuple[Release, list[str]]:
    """A release for a caller that needs only a quorum, and the custodians in the order in which it asks them."""
    fanout.links["ch-1"].latency.add(-1)  # it accepts no groups, so its requests are never held
    order = [link.id for link in fanout.ranked()]
    return fanout.release(pb.ReleaseRequest(manifest=b"manifest", leaf=b"leaf"), late=late.append), order


async def quorum_of(fanout: Fanout, release: Release) -> list[str]:
    answered: list[str] = []
    while not fanout.quorum.is_qualified(answered):
        answered.append((await anext(release)).custodian)
    return answered


async def test_the_rest_gets_a_single_request_when_its_caller_leaves_and_gathers_the_next_ones(
    committee: FakeCommittee, fanout: Fanout, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fanouts, "HOLD", 3600)
    monkeypatch.setattr(release_stream, "GATHER", 3600)
    order = [fanout.links[name] for name in sorted(fanout.links)]
    monkeypatch.setattr(fanout, "ranked", lambda: order)
    late: asyncio.Queue[Arrival] = asyncio.Queue()

    async def one() -> list[str]:
        request = pb.ReleaseRequest(manifest=b"manifest", leaf=b"leaf")
        async with fanout.release(request, late=late.put_nowait) as release:
            return [link.id for link in order[len(await quorum_of(fanout, release)) :]]

    spare = await one()
    assert sorted([(await late.get()).custodian for _ in spare]) == spare
    await one()
    await one()
    assert {len(committee.custodians[name].requests) for name in spare} == {1}
    await ask(fanout, 1)
    assert {len(committee.custodians[name].requests) for name in spare} == {4}


async def test_the_rest_is_asked_after_a_quorum_and_its_refusals_are_heard(
    committee: FakeCommittee, fanout: Fanout, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fanouts, "HOLD", 3600)
    late: list[Arrival] = []
    release, order = first_asked(fanout, late)
    async with release:
        spare = order[len(await quorum_of(fanout, release)) :]
        assert spare
        assert not any(committee.custodians[name].requests for name in spare)
        committee.custodians[spare[0]].behaviour.refusal = RefusedError(Reason.POLICY, "no")
    await ask(fanout, 1)
    assert sorted(each.custodian for each in late) == sorted(spare)
    assert [each.custodian for each in late if each.answer.HasField("refusal")] == spare[:1]
    for custodian in committee.custodians.values():
        assert [each.leaf for each in custodian.requests] == [b"leaf", b"leaf 0"], "every custodian counts it"


async def test_the_rest_is_asked_at_once_if_one_of_the_quorum_refuses(
    committee: FakeCommittee, fanout: Fanout, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fanouts, "HOLD", 3600)
    committee.custodians["ch-1"].behaviour.refusal = RefusedError(Reason.POLICY, "no")
    release, order = first_asked(fanout, [])
    assert sorted([each.custodian async for each in release]) == sorted(order)
    release.conclude()


async def test_a_held_request_leaves_by_itself(fanout: Fanout) -> None:
    release, order = first_asked(fanout, [])
    assert sorted([each.custodian async for each in release if each.window_statement]) == sorted(order)


@pytest.mark.parametrize(("liars", "sealed"), [(("ch-1",), MAX_MESSAGE - 4096), (("ch-1", "de-1"), MAX_MESSAGE // 2)])
async def test_huge_answers_do_not_make_a_message_too_large_for_the_caller(
    committee: FakeCommittee, fanout: Fanout, liars: tuple[str, ...], sealed: int
) -> None:
    for name in liars:  # no quorum is complete without them
        committee.custodians[name].behaviour.sealed = sealed
    missing = {"is-1", "jp-1"}
    for name in missing:
        committee.custodians[name].behaviour.holding = asyncio.Event()
    release = fanout.release(pb.ReleaseRequest(manifest=b"manifest", leaf=b"leaf"), late=lambda _: None)
    shown, shares = Mock(leaf=b"leaf", proof=b"proof"), set()
    async with release:
        async for event in _answer_events(((shown, each) async for each in release), "id"):
            size = event.ByteSize()  # a failed assertion must not print the event
            assert size <= MAX_MESSAGE
            shares |= {each.answer.custodian for each in (event, *event.more) if each.answer.HasField("share")}
            for name in missing:
                committee.custodians[name].behaviour.holding.set()
    assert shares >= committee.custodians.keys() - set(liars)

"""Tests that requests waiting at the coordinator share one message, up to the group size that the custodian accepts."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keyquorum_coordinator.api.handlers import _answer_events
from keyquorum_coordinator.custodians import fanout as fanouts
from keyquorum_coordinator.custodians.fanout import Arrival, Fanout, Release, Rest
from keyquorum_coordinator.custodians.release_stream import MAX_GROUP, framed
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing import spares
from keyquorum_coordinator.ledger.witnessing.cosigning import Witnesses
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.ledger.merkle import leaf_hash, verify_inclusion
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.tls.connections import MAX_MESSAGE
from tests.support.fakes.fake_custodian import FakeCommittee
from tests.support.scenes.ledger_log import make_log

pytestmark = pytest.mark.slow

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


@pytest.mark.quick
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


@pytest.mark.quick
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


@pytest.mark.quick
async def test_the_fastest_quorum_changes_only_for_a_custodian_that_is_clearly_faster(fanout: Fanout) -> None:
    for link in fanout.links.values():
        link.latency.mean = 0.02
    spare = list(fanout.beyond())
    fanout.links[spare[-1]].latency.mean = 0.018
    assert sorted(fanout.beyond()) == sorted(spare)
    fanout.links[spare[-1]].latency.mean = 0.01
    assert spare[-1] not in fanout.beyond()


class Asking:
    """Makes releases for callers that need only a quorum. ``late`` gets the answers that come after they have left."""

    def __init__(self, sequencer: Sequencer, fanout: Fanout) -> None:
        self.sequencer, self.witnesses = sequencer, Witnesses(sequencer, fanout)
        self.witnesses._ready.set()
        self.spare = fanout.beyond()
        self.first = [name for name in fanout.links if name not in self.spare]
        self.late: asyncio.Queue[Arrival] = asyncio.Queue()
        self._numbers = itertools.count()

    async def begin(self) -> Release:
        leaf = b"leaf %d" % next(self._numbers)
        entry, request = await self.sequencer.append(leaf, leaf), pb.ReleaseRequest(manifest=b"manifest", leaf=leaf)
        return await self.witnesses.release(entry, request, late=self.late.put_nowait)

    async def one(self) -> None:
        async with await self.begin() as release:
            assert sorted([(await anext(release)).custodian for _ in self.first]) == sorted(self.first)

    async def heard(self, count: int = 1) -> list[Arrival]:
        """Wait until each of the rest has answered so many more."""
        arrivals = [await self.late.get() for _ in self.spare * count]
        assert sorted(each.custodian for each in arrivals) == sorted(self.spare * count)
        return arrivals


@pytest.fixture
async def asking(fanout: Fanout, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Asking]:
    """No round of cosigning runs, and no request leaves because time has passed."""
    monkeypatch.setattr(fanouts, "HOLD", 3600)
    monkeypatch.setattr(spares, "GATHER", 3600)
    order = [fanout.links[name] for name in sorted(fanout.links)]
    monkeypatch.setattr(fanout, "ranked", lambda: order)
    made = Asking(Sequencer(make_log(tmp_path)[1]), fanout)
    assert made.spare
    running = asyncio.create_task(made.witnesses._ask_spares())
    yield made
    running.cancel()
    await asyncio.wait([running])
    await made.sequencer.close()


async def test_the_rest_gets_a_single_request_when_its_caller_leaves_and_its_refusals_are_heard(
    committee: FakeCommittee, asking: Asking
) -> None:
    committee.custodians[asking.spare[0]].behaviour.refusal = RefusedError(Reason.POLICY, "no")
    async with await asking.begin() as release:
        for _ in asking.first:
            await anext(release)
        assert not any(committee.custodians[name].requests for name in asking.spare)
    assert [each.custodian for each in await asking.heard() if each.answer.HasField("refusal")] == asking.spare[:1]


@pytest.mark.parametrize("cause", ["a full group", "a release for all", "new leaves", "the end"])
async def test_gathered_requests_share_one_checkpoint_and_come_before_anything_else(
    committee: FakeCommittee, asking: Asking, cause: str
) -> None:
    await asking.one()
    await asking.heard()
    count = MAX_GROUP if cause == "a full group" else 3
    for _ in range(count):
        assert {len(committee.custodians[name].requests) for name in asking.spare} == {1}
        await asking.one()
    checkpoint = asking.sequencer.latest
    later = await asking.sequencer.append(b"later", b"later") if cause != "a full group" else None
    if later and cause == "a release for all":
        assert [each async for each in await asking.witnesses.release(later, pb.ReleaseRequest(leaf=b"later"))]
    elif cause == "new leaves":
        await asking.witnesses.show()
    elif cause == "the end":
        await asking.witnesses.finish()
    await asking.heard(count)

    tree = checkpoint.checkpoint
    for name in asking.spare:
        gathered = committee.custodians[name].requests[1 : 1 + count]
        assert [each.leaf for each in gathered] == [b"leaf %d" % number for number in range(1, 1 + count)]
        assert [each.update.checkpoint for each in gathered] == [checkpoint.encode()] + [b""] * (count - 1)
        assert all(each.unheard for each in gathered)
        assert list(gathered[0].update.leaves) == [each.leaf for each in gathered]
        for each in gathered:
            verify_inclusion(leaf_hash(each.leaf), each.leaf_index, each.tree_size, each.inclusion_proof, tree.root)


async def test_the_rest_is_asked_at_once_if_one_of_the_quorum_refuses(committee: FakeCommittee, asking: Asking) -> None:
    committee.custodians[asking.first[0]].behaviour.refusal = RefusedError(Reason.POLICY, "no")
    release = await asking.begin()
    assert sorted([each.custodian async for each in release]) == sorted(committee.custodians)
    release.conclude()


@pytest.mark.quick
async def test_a_held_request_leaves_by_itself(
    committee: FakeCommittee, asking: Asking, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fanouts, "HOLD", 0.01)
    shares = [each.custodian async for each in await asking.begin() if each.window_statement]
    assert sorted(shares) == sorted(committee.custodians)
    assert not any(each.unheard for custodian in committee.custodians.values() for each in custodian.requests)


async def test_a_caller_hears_that_a_held_request_could_not_be_sent(
    asking: Asking, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = await asking.begin()
    failing = AsyncMock(side_effect=UnavailableError(Reason.STORAGE, "the ledger's database failed"))
    monkeypatch.setattr(asking.sequencer, "consistency", failing)
    await asking.witnesses.finish()
    assert sorted([each.custodian async for each in release if each.answer.HasField("refusal")]) == asking.spare


async def test_held_requests_are_not_lost_with_the_caller_whose_release_was_sending_them(
    asking: Asking, monkeypatch: pytest.MonkeyPatch
) -> None:
    await asking.one()
    await asking.heard()
    await asking.one()
    entry, reading = await asking.sequencer.append(b"later", b"later"), asyncio.Event()

    async def slow(*_: int) -> None:
        reading.set()
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(asking.sequencer, "consistency", slow)
        leaving = asyncio.create_task(asking.witnesses.release(entry, pb.ReleaseRequest(leaf=b"later")))
        await reading.wait()
        leaving.cancel()
    await asyncio.wait([leaving])
    first = await asking.late.get()  # it needs no other release to get its request
    await asking.witnesses.finish()
    rest = [await asking.late.get() for _ in asking.spare[1:]]
    assert sorted(each.custodian for each in (first, *rest)) == asking.spare


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("liars", "sealed"), [(("ch-1",), MAX_MESSAGE - 4096), (("ch-1", "de-1"), MAX_MESSAGE // 2)])
async def test_huge_answers_do_not_make_a_message_too_large_for_the_caller(
    committee: FakeCommittee, fanout: Fanout, liars: tuple[str, ...], sealed: int
) -> None:
    for name in liars:  # no quorum is complete without them
        committee.custodians[name].behaviour.sealed = sealed
    missing = {"is-1", "jp-1"}
    for name in missing:
        committee.custodians[name].behaviour.holding = asyncio.Event()
    release = fanout.release(pb.ReleaseRequest(manifest=b"manifest", leaf=b"leaf"), rest=Rest((), Mock(), Mock()))
    shown, shares = Mock(leaf=b"leaf", proof=b"proof"), set()
    async with release:
        async for event in _answer_events(((shown, each) async for each in release), "id"):
            size = event.ByteSize()  # a failed assertion must not print the event
            assert size <= MAX_MESSAGE
            shares |= {each.answer.custodian for each in (event, *event.more) if each.answer.HasField("share")}
            for name in missing:
                committee.custodians[name].behaviour.holding.set()
    assert shares >= committee.custodians.keys() - set(liars)

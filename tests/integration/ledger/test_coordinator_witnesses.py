"""Tests the coordinator's ledger with real custodians as witnesses: what each sees and cosigns, and disagreements."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from keyquorum.cluster.ledger.own_witness import create_witness, open_witness, parse_log_keys
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing import round as rounds
from keyquorum_coordinator.ledger.witnessing.cosigning import Witnesses
from keyquorum_core.entries.types import AlarmEntry, parse_ledger_entry
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.ledger.tiles import EntryBundle, decode_bundle
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_core.operators.roster_entries import IndependentWitness
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_custodian.ledger.witness import CheckpointUpdate, Tail
from keyquorum_custodian.server.serve import CustodianServer
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1 import custodian_pb2 as custodian_pb
from keyquorum_protos.v1 import custodian_pb2_grpc as custodian_rpc
from keyquorum_protos.v1.custodian_pb2 import CosignedNote
from keyquorum_runtime.listeners.witness_http import WitnessListener
from tests.support.bed.cluster import next_roster, running_cluster, scene
from tests.support.bed.committee import found_committee
from tests.support.custodian import Committee, save_keys
from tests.support.fakes.fake_custodian import FakeCommittee, FakeCustodian
from tests.support.ledger import MemoryLog
from tests.support.logs.witnesses import outcomes
from tests.support.scenes.ceremony_scene import CeremonyScene
from tests.support.scenes.coordinator import Owner, Running, submit
from tests.support.scenes.ledger_log import make_log
from tests.support.scenes.lost_operators import next_roster as roster_with_operators

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow

ALL = dict.fromkeys(("ch-1", "is-1", "no-1"), "share")


async def release(scene: CeremonyScene) -> list[pb.AnswerEvent]:
    """Submit and open one job, and return every custodian's answer."""
    keys, alice = scene.committee.owner, scene.running.caller("owner", "alice")
    return await alice.open(await submit(alice, Owner(keys.name, keys.identity, keys.recipient), key_id="key-1"))


async def leaves_of(scene: CeremonyScene) -> list[bytes]:
    sequencer = scene.running.server.sequencer
    size = sequencer.latest.checkpoint.size
    return list(decode_bundle(await sequencer.tile(EntryBundle(0, size)), size))


async def until(true: Callable[[], Awaitable[bool]], seconds: float = 20.0) -> None:
    """Poll. Raises :class:`TimeoutError`."""
    async with asyncio.timeout(seconds):
        while not await true():  # noqa: ASYNC110 - what is waited for is in other processes' hands
            await asyncio.sleep(0.02)


def trust(committee: Committee) -> LogTrust:
    found = committee.roster.log_trust()
    assert found is not None
    return found


async def test_a_release_is_logged_shown_to_all_and_cosigned_by_a_quorum(scene: CeremonyScene) -> None:
    events = await release(scene)
    assert outcomes(events) == ALL
    leaf = ReleaseEntry.parse(events[0].leaf)
    proof = TlogProof.parse(events[0].leaf_proof)
    proof.verify(leaf.hash(), scene.committee.log.keys)
    assert events[0].leaf in await leaves_of(scene)

    async def covered() -> bool:
        signed = scene.running.server.sequencer.witnessed
        return signed is not None and signed.checkpoint.size > proof.index

    await until(covered)
    published = await scene.running.server.sequencer.published()
    seen = trust(scene.committee).verify(published.encode(), now=int(time.time()))
    assert set(seen.times) == set(scene.committee.ids)


async def test_many_releases_at_once_are_each_answered_by_all(scene: CeremonyScene) -> None:
    found = await asyncio.gather(*(release(scene) for _ in range(24)))
    assert [outcomes(events) for events in found] == [ALL] * 24
    sizes = {scene.committee.nodes[name].witness.size for name in scene.committee.ids}
    assert len(sizes) == 1


async def test_a_custodian_that_was_away_is_brought_up_to_date(scene: CeremonyScene) -> None:
    await release(scene)
    await scene.down("no-1")
    events = await release(scene)
    assert {name for name, what in outcomes(events).items() if what == "share"} == {"ch-1", "is-1"}
    await scene.up("no-1")

    async def back() -> bool:
        return outcomes(await release(scene)) == ALL

    await until(back)
    assert scene.committee.nodes["no-1"].witness.size == scene.committee.nodes["ch-1"].witness.size


async def test_custodians_that_somebody_else_moved_on_are_asked_again_from_where_they_are(scene: CeremonyScene) -> None:
    """Another coordinator on the same log has updated the custodians.

    They first answer with their position, and then with a share.
    """
    await release(scene)
    for number in range(3):
        entry = await scene.running.server.sequencer.append(b"of another coordinator %d" % number, b"%d" % number)
        size = entry.checkpoint.checkpoint.size
        for name in scene.committee.ids:
            witness = scene.committee.nodes[name].witness
            proof = await scene.running.server.sequencer.consistency(witness.size, size)
            tail = Tail(witness.size, tuple((await leaves_of(scene))[witness.size : size]))
            witness.update(CheckpointUpdate(witness.size, proof, entry.checkpoint.encode(), tail=tail))
        assert outcomes(await release(scene)) == ALL


async def test_a_restarted_custodian_knows_no_quorum_and_is_told_with_the_next_release(scene: CeremonyScene) -> None:
    await release(scene)
    await scene.down("ch-1")
    await scene.up("ch-1")
    assert scene.committee.nodes["ch-1"].witness.witnessed_at == 0

    async def connected() -> bool:
        return scene.running.server.fanout.links["ch-1"].connections > 1

    await until(connected)
    assert outcomes(await release(scene)) == ALL
    assert scene.committee.nodes["ch-1"].witness.witnessed_at > 0


async def test_a_coordinator_that_starts_anew_goes_on(scene: CeremonyScene) -> None:
    await release(scene)
    config = scene.running.config
    await scene.running.stop()
    scene.running = await Running.again(config, scene.committee)
    assert outcomes(await release(scene)) == ALL


async def test_an_alarm_stops_one_custodian_and_comes_to_be_in_the_ledger(scene: CeremonyScene) -> None:
    """One custodian has proof that the log forked. The others continue, and the log itself records the alarm."""
    await release(scene)
    witness = scene.committee.nodes["no-1"].witness
    fork = MemoryLog(scene.committee.log, time.time)
    fork.fill(witness.size)
    with pytest.raises(Exception, match="LEDGER_FORK"):
        witness.update(fork.update(0))
    events = await release(scene)
    assert outcomes(events) == {**ALL, "no-1": "refusal"}

    async def logged() -> bool:
        scene.running.server.witnesses.poke()
        return any(isinstance(parse_ledger_entry(leaf), AlarmEntry) for leaf in await leaves_of(scene))

    await until(logged)
    (alarm,) = [leaf for leaf in map(parse_ledger_entry, await leaves_of(scene)) if isinstance(leaf, AlarmEntry)]
    assert (alarm.alarm, alarm.seat) == ("fork", "custodian/no-1")
    assert alarm.evidence_sha256 == witness.open_alarms[0].evidence.hex()
    witness.clear(1, "a test")

    async def back() -> bool:
        return outcomes(await release(scene)) == ALL

    await until(back)
    alarms = [leaf for leaf in map(parse_ledger_entry, await leaves_of(scene)) if isinstance(leaf, AlarmEntry)]
    assert len(alarms) == 1, "each alarm once"


async def test_one_bad_cosignature_spoils_nothing(scene: CeremonyScene) -> None:
    """A lying custodian's lines are left out: a note with one bad line would be refused by everybody."""

    def spoil(answer: custodian_pb.ReleaseAnswer) -> None:
        lines = answer.cosignatures.splitlines(keepends=True)
        answer.cosignatures = b"".join(line[:-20] + b"A" * 12 + line[-8:] for line in lines)

    scene.wire.rewrite("Custodian/Release", spoil, at="is-1")
    await release(scene)
    sequencer = scene.running.server.sequencer
    size = sequencer.latest.checkpoint.size

    async def covered() -> bool:
        return sequencer.witnessed is not None and sequencer.witnessed.checkpoint.size >= size

    await until(covered)
    seen = trust(scene.committee).verify((await sequencer.published()).encode(), now=int(time.time()))
    assert set(seen.times) == {"ch-1", "no-1"}


async def test_without_a_quorum_nothing_is_cosigned_and_the_refusal_says_so(scene: CeremonyScene) -> None:
    for name in ("ch-1", "is-1"):
        await scene.down(name)
    await scene.down("no-1")
    await scene.up("no-1")
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(scene.running.server.fanout.links["no-1"].first_stream.wait(), 5)
    with pytest.raises(Exception, match="no quorum"):
        await release(scene)


async def test_a_log_that_stands_still_is_cosigned_again_and_again(scene: CeremonyScene) -> None:
    await scene.running.stop()
    scene.running = await Running.again(dataclasses.replace(scene.running.config, cosign_interval=1), scene.committee)
    await release(scene)
    witness = scene.committee.nodes["ch-1"].witness
    first = witness.witnessed_at

    async def again() -> bool:
        return witness.witnessed_at > first

    await until(again)


async def test_independent_witnesses_are_asked_and_custodians_and_readers_hear_of_them(scene, tmp_path) -> None:
    committee = scene.committee
    keys = create_witness(tmp_path / "w", "w1.example", "only for tests")
    with open_witness(tmp_path / "w", "only for tests", [parse_log_keys(committee.log.keys.encode())]) as own:
        listener = WitnessListener(own, lambda path, reference, error: print(path, repr(error)))
        url = f"http://{await listener.start('127.0.0.1:0')}"
        try:
            began = int(time.time())
            scene.running.config = dataclasses.replace(scene.running.config, witness_interval=1, cosign_interval=1)
            await next_roster(scene, witnesses=(IndependentWitness("w1", url, keys.pair),))
            server = scene.running.server

            async def heard() -> bool:
                return all(node.witness.vouched_until["w1"] >= began for node in committee.nodes.values())

            await until(heard)
            (status,) = (await server.status_reporter.status()).ledger.witnesses
            assert (status.name, status.problem) == ("w1", "")
            assert status.cosigned_at >= began

            async def published() -> bool:  # the log is not growing, so all are on the same checkpoint
                note = server.cosignatures.complete(await server.sequencer.published())
                return "w1" in cosigners(trust(committee), note.encode())

            await until(published)
            assert outcomes(await release(scene)) == ALL
        finally:
            await listener.stop()


async def test_the_last_word_of_a_custodian_that_is_down_outlives_the_coordinator(tmp_path: Path) -> None:
    """Custodians need its last cosignature for a day, including one that starts only now and has never seen it."""
    committee = await FakeCommittee.start()
    trust = committee.roster.log_trust()
    assert trust is not None
    running = await Running.start(tmp_path / "coordinator", committee, cosign_interval=1)

    def heard(custodian: FakeCustodian, name: str) -> list[CosignedNote]:
        return [each for update in custodian.updates for each in update.vouched if name in cosigners(trust, each.note)]

    try:
        jp, ch = committee.custodians["jp-1"], committee.custodians["ch-1"]

        async def everybody() -> bool:
            return len(running.server.cosignatures.newest) == len(committee.custodians)

        await until(everybody)
        assert not heard(ch, "jp-1"), "it is in the note that a quorum cosigned"
        await jp.stop()
        await running.server.sequencer.append(b"a leaf", b"1")  # the lines on one checkpoint add up
        config = running.config
        await running.stop()
        running = await Running.again(config, committee)

        async def told() -> bool:
            return bool(heard(ch, "jp-1"))

        await until(told)
        (note,) = heard(ch, "jp-1")
        assert "jp-1" in cosigners(trust, note.note)  # and those whose newest cosignature is on the same checkpoint
    finally:
        await running.stop()
        await committee.stop()


def cosigners(trust: LogTrust, note: bytes) -> set[str]:
    """Raises unless all of its lines verify."""
    return set(trust.look(trust.open(note), now=int(time.time())).current)


# -- two streams -------------------------------------------------------------------------------------------------------


async def test_a_request_that_is_hedged_takes_its_checkpoint_along(tmp_path):
    """The second stream may be the first over which the custodian hears of that checkpoint.

    No coordinator runs here, because any of its background commits could bring the checkpoint before the request does.
    """
    async with contextlib.AsyncExitStack() as stack:
        committee = await FakeCommittee.start()
        stack.push_async_callback(committee.stop)
        stalled = committee.custodians["jp-1"]
        stalled.behaviour.stall = True
        sequencer = Sequencer(make_log(tmp_path)[1])
        stack.push_async_callback(sequencer.close)
        fanout = await stack.enter_async_context(Fanout(committee.roster, committee.coordinator, deadline=60))
        await fanout.links["jp-1"].first_stream.wait()

        entry = await sequencer.append(b"a release", b"1")
        request = custodian_pb.ReleaseRequest(leaf=b"a release")
        async with await Witnesses(sequencer, fanout).release(entry, request) as asked:
            shares = {arrival.custodian async for arrival in asked if arrival.answer.HasField("share")}

        assert shares == set(committee.custodians)
        first, hedged = stalled.requests
        assert hedged == first
        assert hedged.update.checkpoint == entry.checkpoint.encode()
        assert list(hedged.update.leaves) == [b"a release"]


async def test_a_slow_custodian_delays_no_proof_and_its_cosignature_still_counts(scene, monkeypatch):
    async def cosigners(size):
        await scene.running.server.witnesses.cosigned(size)
        signed = scene.running.server.sequencer.witnessed
        if signed is None or signed.checkpoint.size < size:
            return set()
        return set(trust(scene.committee).look(signed, now=int(time.time())).current)

    async def until_cosigned(leaf, names):
        entry = await scene.running.server.sequencer.append(leaf, leaf)

        async def by_these():
            return await cosigners(entry.index + 1) == names

        await until(by_these)

    await release(scene)
    await until_cosigned(b"first", set(ALL))
    answered, late = rounds.CosigningRound.answered, []

    def hold(asked, custodian, *answer):
        if custodian == "no-1":
            late.append((asked, custodian, *answer))
        else:
            answered(asked, custodian, *answer)

    monkeypatch.setattr(rounds, "_ROUND_SECONDS", 600)
    monkeypatch.setattr(rounds.CosigningRound, "answered", hold)
    await until_cosigned(b"second", {"ch-1", "is-1"})
    await until_cosigned(b"third", {"ch-1", "is-1"})

    monkeypatch.setattr(scene.running.server.witnesses, "_round", AsyncMock(return_value=True))
    monkeypatch.setattr(rounds.CosigningRound, "answered", answered)
    for each in reversed(late):
        answered(*each)
    await until_cosigned(b"third", set(ALL))
    newest = scene.running.server.witnesses._cosignatures.newest
    assert {each.signed.checkpoint for each in newest.values()} == {scene.running.server.sequencer.witnessed.checkpoint}


async def test_the_same_request_over_two_streams_is_answered_over_both(tmp_path: Path) -> None:
    committee, name = found_committee(tmp_path), "ch-1"
    committee.generate()
    node = committee.nodes.pop(name)
    committee.close()
    server = CustodianServer(node)
    await server.start()
    try:
        message = committee.message(name, committee.owner_request())
        assert message.HasField("update")
        async with committee.channel(name, server.address) as channel:
            streams = [custodian_rpc.CustodianStub(channel).Release() for _ in range(2)]
            for stream in streams:
                await stream.write(message)
            for stream in streams:
                answer = await stream.read()
                assert isinstance(answer, custodian_pb.ReleaseAnswer)
                assert answer.HasField("share"), answer
                await stream.done_writing()
        assert node.witness.size == committee.ledger.size
    finally:
        await server.stop(0)
        node.close()


async def test_new_operators_that_a_custodian_announces_are_in_the_ledger_once(scene: CeremonyScene) -> None:
    async def logged() -> list[AlarmEntry]:
        leaves = [parse_ledger_entry(leaf) for leaf in await leaves_of(scene)]
        return [leaf for leaf in leaves if isinstance(leaf, AlarmEntry) and leaf.alarm == "new-operators"]

    async def some() -> bool:
        return bool(await logged())

    per = save_keys(scene.committee.folder, "per", "operator")
    found = scene.committee.nodes["ch-1"].operator_recovery.announce(roster_with_operators(scene.committee, per))
    await until(some)
    config = scene.running.config
    await scene.running.stop()  # another process of the coordinator does not enter it again
    scene.running = await Running.again(config, scene.committee)
    await asyncio.sleep(1)
    (alarm,) = await logged()
    assert (alarm.seat, alarm.evidence_sha256) == ("custodian/ch-1", found.roster.digest)

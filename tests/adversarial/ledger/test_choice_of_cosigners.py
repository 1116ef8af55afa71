"""Promise (G6): an honest quorum serves, and witnesses decide, whatever dates the other custodians cosign with."""

import asyncio
from contextlib import AsyncExitStack

import grpc
import pytest

from keyquorum.cluster.ledger.own_witness import create_witness, open_witness, parse_log_keys
from keyquorum_core.ledger.cosignatures import CLOCK_SKEW
from keyquorum_core.operators.roster_entries import IndependentWitness
from keyquorum_runtime.listeners.witness_http import WitnessListener
from tests.support.custodian import THREE, TWO_OF_THREE
from tests.support.logs.false_dates import release, with_false_dates
from tests.support.logs.monitors import NINE

pytestmark = pytest.mark.slow

EIGHT_OR_TWO = {"any_of": [{"at_least": 8}, {"at_least": 2, "of": ["no-1", "se-1"]}]}


@pytest.fixture
async def add_witness(tmp_path):
    async def add(committee):
        keys = create_witness(tmp_path / "w", "w1.example", "only for tests")
        logs = [parse_log_keys(committee.log.keys.encode())]
        listener = WitnessListener(stack.enter_context(open_witness(tmp_path / "w", "only for tests", logs)), print)
        url = f"http://{await listener.start('127.0.0.1:0')}"
        stack.push_async_callback(listener.stop)
        return IndependentWitness("w1", url, keys.pair)

    async with AsyncExitStack() as stack:
        yield add


def delay_answers(scene, name, seconds):
    return scene.wire.rewrite("Custodian/Release", lambda _: asyncio.sleep(seconds), at=name)


async def require_release(scene, names):
    answers = await release(scene)
    assert {answers[name] for name in names} == {"share"}


async def test_a_rule_with_a_large_and_a_small_quorum_releases_and_proves(tmp_path):
    async with with_false_dates(tmp_path, NINE, EIGHT_OR_TWO, {}) as scene:
        await require_release(scene, scene.committee.ids)
        # The first eight cosignatures are a quorum, but do not fit into one checkpoint.
        server = scene.running.server
        with delay_answers(scene, "se-1", 0.6):
            await server.sequencer.append(b"a change", b"change")
            server.witnesses._awaited_proofs += 1
            async with asyncio.TaskGroup() as tasks:
                assert await server.witnesses._round(tasks, tell=True)


async def test_a_quorum_of_eight_cannot_cosign(tmp_path):
    """This shows a stated limit."""
    async with with_false_dates(tmp_path, NINE, EIGHT_OR_TWO, {"se-1": 3600}) as scene:
        with pytest.raises(grpc.aio.AioRpcError, match="LEDGER_UNWITNESSED"):
            await release(scene)


async def test_liars_that_are_a_majority_but_no_quorum_stop_no_release(tmp_path):
    liars = {f"at-{number}": CLOCK_SKEW + 1 for number in range(5)}
    custodians = (*((name, "AT") for name in liars), *THREE)
    async with with_false_dates(tmp_path, custodians, {"jurisdictions": 3}, liars, ahead=1) as scene:
        await scene.running.server.witnesses.decide()
        await require_release(scene, dict(THREE))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("custodians", "first", "then", "ahead"),
    [(THREE, 0, CLOCK_SKEW + 1, 1), (NINE, CLOCK_SKEW, 0, 0)],
    ids=["too late", "going back"],
)
async def test_a_false_date_keeps_no_witness_from_deciding(tmp_path, add_witness, custodians, first, then, ahead):
    *honest, liar = dict(custodians)
    shifts = {liar: first}
    async with with_false_dates(
        tmp_path, custodians, {"at_least": 2}, shifts, ahead=ahead, add_witness=add_witness
    ) as scene:
        server = scene.running.server
        await release(scene)
        await server.witnesses.decide()
        await asyncio.sleep(1)
        shifts[liar] = then
        entry = await server.sequencer.append(b"a change", b"change")
        for _ in range(3):
            await server.witnesses.decide()
        assert min(scene.committee.nodes[name].witness.committed_size for name in honest) > entry.index


async def test_a_hurried_proof_with_a_postdated_cosignature_stops_no_release(tmp_path):
    async with with_false_dates(tmp_path, THREE, TWO_OF_THREE, {"ch-1": CLOCK_SKEW + 1}, ahead=1) as scene:
        server, honest = scene.running.server, scene.committee.ids[1:]
        await require_release(scene, honest)
        await asyncio.sleep(2)
        for leaf in (b"first", b"second", b"third"):
            with delay_answers(scene, "no-1", 1.5):
                entry = await server.sequencer.append(leaf, leaf)
                await server.witnesses.cosigned(entry.index + 1)  # as when an owner fetches a result
            await require_release(scene, honest)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("shift", [CLOCK_SKEW + 1, 1 - CLOCK_SKEW])
async def test_a_false_date_displaces_no_honest_cosignature(tmp_path, shift):
    liar, *honest = dict(NINE)
    async with with_false_dates(tmp_path, NINE, {"at_least": 7}, {liar: shift}, ahead=1, max_age=45) as scene:
        await scene.running.server.witnesses.decide()
        await require_release(scene, honest)

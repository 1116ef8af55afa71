"""Promise (G6): an honest quorum serves, and witnesses decide, whatever the other custodians answer."""

import asyncio
import time
from contextlib import asynccontextmanager

import grpc
import pytest

from keyquorum.cluster.ledger.own_witness import create_witness, open_witness, parse_log_keys
from keyquorum_coordinator.ledger.witnessing.round import Round
from keyquorum_core.ledger.cosignatures import CLOCK_SKEW
from keyquorum_core.operators.roster import IndependentWitness
from keyquorum_runtime.listeners.witness_http import WitnessListener
from tests.support.custodian import THREE, build_committee, new_roster
from tests.support.logs.monitors import NINE
from tests.support.logs.witnesses import Scene, outcomes

pytestmark = pytest.mark.slow

EIGHT_OR_TWO = {"any_of": [{"at_least": 8}, {"at_least": 2, "of": ["no-1", "se-1"]}]}


def committee_of(folder, custodians, rule):
    start = int(time.time())
    committee = build_committee(folder / "custodians", custodians, rule, clock=lambda: start)
    committee.generate()
    committee.close()
    return committee


@asynccontextmanager
async def serving(committee, folder, shifts, ahead=0):
    """``shifts`` has the seconds that each liar adds to its dates. The coordinator's clock is ``ahead``."""
    made = Scene(committee, folder)
    for name in committee.ids:
        await made.serve(name)
    for name in shifts:
        cosigner = made.witness(name)._cosigner
        cosigner.cosign = lambda tree, now, name=name, cosign=cosigner.cosign: cosign(tree, now + shifts[name])
    await made.begin(clock=lambda: committee.clock() + ahead)
    try:
        await made.sequencer.writable()
        yield made
    finally:
        await made.running.stop()
        for name in list(made.servers):
            await made.down(name)


@asynccontextmanager
async def with_a_witness(committee, folder):
    keys = create_witness(folder / "w", "w1.example", "only for tests")
    with open_witness(folder / "w", "only for tests", [parse_log_keys(committee.log.keys.encode())]) as own:
        listener = WitnessListener(own, print)
        url = f"http://{await listener.start('127.0.0.1:0')}"
        new_roster(committee, witnesses=(IndependentWitness("w1", url, keys.pair),))
        try:
            yield
        finally:
            await listener.stop()


async def test_a_rule_with_a_large_and_a_small_quorum_releases(tmp_path):
    async with serving(committee_of(tmp_path, NINE, EIGHT_OR_TWO), tmp_path, {}) as made:
        assert set(outcomes(await made.release()).values()) == {"share"}


async def test_a_quorum_of_eight_cannot_cosign(tmp_path):
    """This shows a stated limit."""
    async with serving(committee_of(tmp_path, NINE, EIGHT_OR_TWO), tmp_path, {"se-1": 3600}) as made:
        with pytest.raises(grpc.aio.AioRpcError, match="LEDGER_UNWITNESSED"):
            await made.release()


async def test_liars_that_are_a_majority_but_no_quorum_stop_no_release(tmp_path):
    liars = {f"at-{number}": CLOCK_SKEW + 1 for number in range(5)}
    committee = committee_of(tmp_path, (*((name, "AT") for name in liars), *THREE), {"jurisdictions": 3})
    async with serving(committee, tmp_path, liars, ahead=1) as made:
        await made.witnesses.decide()
        found = outcomes(await made.release())
        assert {found[name] for name, _ in THREE} == {"share"}


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("custodians", "first", "then", "ahead"),
    [(THREE, 0, CLOCK_SKEW + 1, 1), (NINE, CLOCK_SKEW, 0, 0)],
    ids=["too late", "going back"],
)
async def test_a_false_date_keeps_no_witness_from_deciding(tmp_path, custodians, first, then, ahead):
    committee = committee_of(tmp_path, custodians, {"at_least": 2})
    *honest, liar = committee.ids
    shifts = {liar: first}
    async with with_a_witness(committee, tmp_path), serving(committee, tmp_path, shifts, ahead) as made:
        await made.release()
        await made.witnesses.decide()
        await asyncio.sleep(1)
        shifts[liar] = then
        entry = await made.sequencer.append(b"a change", b"change")
        for _ in range(3):
            await made.witnesses.decide()
        assert min(made.witness(name).decided_size for name in honest) > entry.index


async def test_a_proof_waits_for_a_quorum_that_fits(tmp_path, monkeypatch):
    answered = Round.answered

    def slow(self, name, *rest):
        asyncio.get_running_loop().call_later(0.6 if name == "se-1" else 0, answered, self, name, *rest)

    async with serving(committee_of(tmp_path, NINE, EIGHT_OR_TWO), tmp_path, {}) as cluster:
        await cluster.release()
        monkeypatch.setattr(Round, "answered", slow)
        await cluster.sequencer.append(b"a change", b"change")
        cluster.witnesses._awaited_proofs += 1
        async with asyncio.TaskGroup() as tasks:
            assert await cluster.witnesses._round(tasks, tell=True)

"""Promise (G6): the date in one custodian's cosignature cannot keep an honest quorum from serving."""

import asyncio
import re
import time
from contextlib import asynccontextmanager

import pytest

from keyquorum_coordinator.ledger.witnessing.round import Round
from keyquorum_core.ledger.cosignatures import CLOCK_SKEW
from tests.support.custodian import THREE, build_committee
from tests.support.logs.monitors import NINE
from tests.support.logs.witnesses import Scene, outcomes

pytestmark = pytest.mark.slow


@asynccontextmanager
async def beside_a_liar(folder, custodians, needed, shift, max_age=600):
    """The first custodian shifts its dates. The coordinator's clock is one second ahead of the custodians'."""
    start = int(time.time())
    committee = build_committee(folder / "custodians", custodians, {"at_least": needed}, clock=lambda: start)
    committee.generate()
    committee.close()
    scene = Scene(committee, folder)
    for name in committee.ids:
        path = committee.directory(name) / "custodian.toml"
        path.write_text(re.sub(r"(?<=max_cosignature_age = )\d+", str(max_age), path.read_text()))
        await scene.serve(name)
    cosigner = scene.witness(committee.ids[0])._cosigner
    cosign = cosigner.cosign
    cosigner.cosign = lambda checkpoint, now: cosign(checkpoint, now + shift)
    await scene.begin(clock=lambda: start + 1)
    try:
        yield scene
    finally:
        await scene.running.stop()
        for name in committee.ids:
            await scene.down(name)


async def require_release(scene):
    events = await scene.release()
    assert {outcomes(events)[name] for name in scene.committee.ids[1:]} == {"share"}


async def test_a_hurried_proof_with_a_postdated_cosignature_stops_no_release(tmp_path, monkeypatch):
    answered = Round.answered

    def slow_line(asked, name, *answer):
        asyncio.get_running_loop().call_later(1.5 if name == "no-1" else 0, answered, asked, name, *answer)

    async with beside_a_liar(tmp_path, THREE, 2, CLOCK_SKEW + 1) as scene:
        await require_release(scene)
        await asyncio.sleep(2)
        monkeypatch.setattr(Round, "answered", slow_line)
        for leaf in (b"first", b"second", b"third"):
            entry = await scene.sequencer.append(leaf, leaf)
            await scene.witnesses.cosigned(entry.index + 1)  # as when an owner fetches a result
            await require_release(scene)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("shift", [CLOCK_SKEW + 1, 1 - CLOCK_SKEW])
async def test_a_false_date_displaces_no_honest_cosignature(tmp_path, shift):
    async with beside_a_liar(tmp_path, NINE, 7, shift, max_age=45) as scene:
        await scene.sequencer.writable()
        await scene.witnesses.decide()
        await require_release(scene)

"""Promise (G6): one custodian cannot keep the cosignatures of an honest quorum from counting."""

import time

from keyquorum_core.ledger.cosignatures import CLOCK_SKEW
from keyquorum_core.ledger.merkle import leaf_hash
from keyquorum_custodian.ledger.witness import Inclusion
from tests.support.custodian import build_committee
from tests.support.scenes.ceremony_scene import CeremonyScene
from tests.support.scenes.coordinator import Running

NINE = tuple((f"{each}-1", each.upper()) for each in ("at", "be", "ch", "de", "dk", "fi", "is", "no", "se"))


async def test_a_postdated_cosignature_does_not_displace_an_honest_one(tmp_path, monkeypatch):
    """A note has room for seven. The coordinator's clock is one second ahead of the custodians'."""
    start = int(time.time())
    committee = build_committee(tmp_path / "custodians", NINE, {"at_least": 7}, clock=lambda: start)
    scene, (liar, *honest) = CeremonyScene(committee, tmp_path / "coordinator"), committee.ids
    for name in committee.ids:
        await scene.up(name)
    cosigner = committee.nodes[liar].witness._cosigner
    cosign = cosigner.cosign
    monkeypatch.setattr(cosigner, "cosign", lambda checkpoint, now: cosign(checkpoint, now + 1 + CLOCK_SKEW))
    scene.running = await Running.start(scene.folder, committee, clock=lambda: committee.clock() + 1)
    try:
        server = scene.running.server
        await server.sequencer.writable()
        entry = await server.sequencer.append(b"a release", b"release")
        for _ in range(3):
            await server.witnesses.decide()
        shown = Inclusion(entry.index, entry.checkpoint.checkpoint.size, entry.proof)
        for name in honest:
            committee.nodes[name].witness.require_shown(leaf_hash(b"a release"), shown)
    finally:
        await scene.stop()

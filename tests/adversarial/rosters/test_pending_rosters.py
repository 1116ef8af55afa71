"""Promise: a reader counts the voters of its roster only if a quorum states that it is in force (G3)."""

import json
import time
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from keyquorum.cli import run
from keyquorum.cluster.ledger.export import export
from keyquorum.cluster.ledger.http import HttpSource
from keyquorum.cluster.ledger.source import DirectorySource
from keyquorum_coordinator.ledger.committed_rosters import QUESTION, CommittedRosters
from keyquorum_coordinator.ledger.http import LedgerReader
from keyquorum_core.changes.statement import TopicState
from keyquorum_core.changes.topics import ROSTER
from keyquorum_custodian.server.calls.statements import state
from tests.support.bed.cluster import connect, next_roster, running_cluster, scene
from tests.support.bed.committee import found_committee
from tests.support.logs.roster_decisions import CORRUPT, DECEIVED, later, split
from tests.support.scenes.changes import ask, signed_statements
from tests.support.scenes.ledger_world import TestLog, World
from tests.support.scenes.transitions import DAY, FIVE, Clock
from tests.support.two_faced import TwoFaced

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


def test_a_new_witness_proves_no_fork(tmp_path, capsys):
    clock = Clock()
    clock.now = int(time.time()) - 3 * (DAY + 1)
    committee = found_committee(tmp_path, FIVE, {"at_least": 3}, clock=clock)
    try:
        committee.open_all()
        committee.generate()
        previous, public = committee.roster_envelope, committee.ledger
        hidden, coordinator = split(committee), TwoFaced(committee, CORRUPT)
        for _ in range(3):
            later(committee, hidden, public)
            assert coordinator.release(hidden, *DECEIVED) == dict.fromkeys(DECEIVED)
            signed = coordinator.vouch(public, "no-1")
        assert not ask(committee, names=(*DECEIVED, "no-1")).current
        stated, false = signed_statements(committee, QUESTION), TopicState(ROSTER.tag, decided=committee.roster.digest)
        lie = replace(state(committee.nodes["no-1"], QUESTION), topics=(false,), decided_at=clock.now)
        stated |= {name: lie.sign(committee.nodes[name].identity) for name in CORRUPT}
        stated[DECEIVED[0]] = stated[CORRUPT[0]]
    finally:
        committee.close()
    served = TestLog(World(), public._leaves)
    witnessed = public.witnesses["w1"].cosign(signed.checkpoint, clock.now)
    served.files["checkpoint"] = signed.with_signatures(*witnessed).encode()
    served.files |= {f"decided/{name}": each for name, each in stated.items()}
    files = ["--log", str(served.write(tmp_path / "log")), "--operators", str(tmp_path / "operators.json")]

    def is_the_only_history(roster):
        (tmp_path / "pinned.json").write_bytes(roster)
        capsys.readouterr()
        assert run(["ledger", "verify", "--json", "--roster", str(tmp_path / "pinned.json"), *files]) == 0
        return json.loads(capsys.readouterr().out)["decided"]

    assert not is_the_only_history(previous)
    assert not is_the_only_history(committee.roster_envelope)
    run(
        [
            "audit",
            "watch",
            "--once",
            "--state",
            str(tmp_path / "watch"),
            "--roster",
            str(tmp_path / "pinned.json"),
            *files,
        ]
    )
    assert f"states that roster {committee.roster.version} is in force" in " ".join(capsys.readouterr().out.split())


async def test_a_copy_of_the_log_proves_only_the_present_roster(scene, tmp_path, monkeypatch):
    before = scene.committee.roster
    await next_roster(scene)
    server, present = scene.running.server, scene.committee.roster
    await server.witnesses.cosigned(server.sequencer.latest.checkpoint.size)
    monkeypatch.setattr(server.changes, "ask", asked := AsyncMock(wraps=server.changes.ask))
    reader = LedgerReader(server.sequencer, server.cosignatures, CommittedRosters(server.changes, present))
    source = HttpSource(await reader.start("127.0.0.1:0"))
    try:
        assert not (await export(source, present.log_trust(), tmp_path / "copy")).gap
    finally:
        await source.close()
        await reader.stop()
    assert [call.args[0].nonce for call in asked.call_args_list].count("0" * 32) == 1

    async def gap(roster):
        return (await export(DirectorySource(tmp_path / "copy"), roster.log_trust(), tmp_path / "again")).gap

    assert not await gap(present)
    assert "pending or replaced" in await gap(before)
    assert "pending or replaced" in await gap(replace(present, expires_at=present.expires_at - 1))


async def test_a_running_program_lists_uses_after_a_new_roster(scene):
    async with connect(scene) as alice:
        await next_roster(scene)
        server = scene.running.server
        rosters = CommittedRosters(server.changes, scene.committee.roster)
        reader = LedgerReader(server.sequencer, server.cosignatures, rosters)
        try:
            assert await alice.grant_uses("0" * 64, log=await reader.start("127.0.0.1:0")) == ()
        finally:
            await reader.stop()

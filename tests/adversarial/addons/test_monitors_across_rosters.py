"""Promise: a monitor reports a fork within `max_decision_age`, with an undecided or replaced roster too (G3)."""

import time
from dataclasses import replace

import pytest

from keyquorum.addons.audit.watch import EventKind, Monitor, Watching, WatchState
from keyquorum.cluster.ledger.source import DirectorySource
from keyquorum_coordinator.ledger.committed_rosters import QUESTION
from keyquorum_custodian.server.calls.statements import state
from tests.support.logs.roster_decisions import CORRUPT, DECEIVED, five, later, split
from tests.support.scenes.changes import signed_statements
from tests.support.scenes.ledger_world import TestLog, World
from tests.support.scenes.transitions import DAY, serving, vouch
from tests.support.two_faced import TwoFaced

__all__ = ["five"]
pytestmark = pytest.mark.slow


@pytest.fixture
def warns(five, tmp_path, monkeypatch):
    """One round of a monitor that has restarted."""
    monkeypatch.setattr(time, "time", five.clock)
    state = WatchState(tmp_path / "watch", tmp_path / "evidence")

    async def look(roster, log, signed, stated=None):
        served, events = TestLog(World(), log._leaves), []
        stated = stated or signed_statements(five, QUESTION)
        served.files |= {"checkpoint": signed.encode()} | {f"decided/{name}": each for name, each in stated.items()}
        source = DirectorySource(served.write(tmp_path / f"log-{five.clock.now}-{roster.version}"))
        await Monitor(source, roster.log_trust, state, Watching(max_decision_age=DAY)).round(events.append)
        standing = [each.kind for each in events if each.standing]
        assert standing in ([], [EventKind.UNDECIDED])
        return bool(standing)

    return look


async def test_new_rosters_do_not_put_off_the_warning(five, warns):
    public, found = five.ledger, []
    assert not await warns(five.roster, public, public.cosigned())
    hidden, coordinator = split(five), TwoFaced(five, CORRUPT)
    for _ in range(3):
        five.clock.now += DAY * 3 // 4
        hidden.fill(1)
        coordinator.vouch(hidden, *DECEIVED)
        assert serving(five, DECEIVED) == set(DECEIVED)
        signed = coordinator.vouch(public, "no-1")
        signed = signed.with_signatures(*public.witnesses["w1"].cosign(signed.checkpoint, five.clock.now))
        found.append(await warns(replace(five.roster, issued_at=five.clock.now), public, signed))
    assert found == [False, True, True]


async def test_a_replaced_roster_proves_no_fork(five, warns):
    previous, old, found = five.roster, signed_statements(five, QUESTION), []
    split(five)
    vouch(five, (*DECEIVED, "no-1"), CORRUPT)
    fork = five.ledger.fork(five.ledger.size)
    fork.fill(2)
    for _ in range(3):
        later(five, fork, five.ledger)
        vouch(five, ["no-1"], (*CORRUPT, "w1"))
        assert serving(five, ["no-1"]) == {"no-1"}
        signed = TwoFaced(five, CORRUPT).vouch(fork, *DECEIVED)
        found.append(await warns(previous, fork, signed, old))
    assert found == [False, True, True]
    five.clock.now += 1
    assert await warns(previous, fork, signed)
    assert await warns(five.roster, fork, signed)


async def test_a_roster_that_the_hidden_log_decides_proves_no_fork(five, warns):
    public, found = five.ledger, []
    assert not await warns(five.roster, public, public.cosigned())
    hidden, coordinator = split(five), TwoFaced(five, CORRUPT)
    for step in range(4):
        five.clock.now += DAY * 3 // 4
        hidden.fill(1)
        coordinator.vouch(hidden, *DECEIVED)
        if step == 3:
            hidden.enter(five.roster_envelope)
            coordinator.vouch(hidden, *DECEIVED)
        assert serving(five, DECEIVED) == set(DECEIVED)
        signed = coordinator.vouch(public, "no-1")
        signed = signed.with_signatures(*public.witnesses["w1"].cosign(signed.checkpoint, five.clock.now))
        true = state(five.nodes[DECEIVED[0]], QUESTION)
        stated = signed_statements(five, QUESTION) | {name: true.sign(five.nodes[name].identity) for name in CORRUPT}
        found.append(await warns(five.roster, public, signed, stated))
    assert true.topics[0].decided == five.roster.digest
    assert found == [False, True, True, True]

"""Which clock counts as wrong, and the time that a coordinator uses then."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from keyquorum.admin.status.clocks import clock_findings
from keyquorum_coordinator.custodians.clock import QuorumClock
from keyquorum_core.quorum import Custodian, Quorum

NAMES = ("ch-1", "de-1", "is-1")
TWO_OF_THREE = Quorum({"at_least": 2}, [Custodian(name, name[:2].upper()) for name in NAMES])
HOURS = 8 * 3600


def clock_with(own_error, *custodians_errors):
    machine = SimpleNamespace(error=own_error)
    clock = QuorumClock(lambda: time.time() + machine.error)
    clock.listen_to(SimpleNamespace(quorum=TWO_OF_THREE, links={}))
    for name, error in zip(NAMES, custodians_errors, strict=False):
        clock.hear(name, time.time() + error)
    return clock, machine


@pytest.mark.parametrize(
    ("own", "custodians", "used", "for_deleting"),
    [
        (HOURS, (0, 0, 0), 0, 0),
        (-HOURS, (0, 0), 0, -HOURS),
        (5, (0, 0, 0), 5, 5),
        (0, (HOURS, 0, 0), 0, 0),
        (0, (-HOURS, 0), 0, 0),
        (0, (HOURS,), 0, 0),
        (HOURS, (HOURS, 0, 0), 0, 0),
        (0, (HOURS, HOURS, 0), HOURS, 0),
    ],
)
def test_only_a_quorum_corrects_the_time_and_never_towards_deleting(own, custodians, used, for_deleting):
    clock, _ = clock_with(own, *custodians)
    assert clock() - time.time() == pytest.approx(used, abs=2)
    assert clock.earliest() - time.time() == pytest.approx(for_deleting, abs=2)


def test_a_jump_is_noticed_and_forgotten_without_a_new_answer():
    clock, machine = clock_with(0, 0, 0)
    machine.error = HOURS
    assert clock.error() == pytest.approx(HOURS, abs=2)
    machine.error = 0
    assert clock.error() == 0


async def test_a_clock_that_no_custodian_shares_is_not_used():
    clock, _ = clock_with(HOURS, 0)
    checking = asyncio.create_task(clock.checked())
    await asyncio.sleep(0.01)
    assert not checking.done()
    clock.hear("de-1", time.time())
    await asyncio.wait_for(checking, 5)
    await asyncio.wait_for(clock_with(0, 0)[0].checked(), 5)


@pytest.mark.parametrize(
    ("skews", "reported", "named"),
    [
        ((0, 0, 0), 0, {}),
        ((-HOURS, -HOURS, -HOURS), 0, {"coordinator": "8 h ahead of"}),
        ((-HOURS, -HOURS, -HOURS), HOURS, {"coordinator": "8 h ahead of"}),
        ((HOURS, HOURS), 0, {"coordinator": "8 h behind"}),
        ((HOURS, 0, 0), 0, {"ch-1": "forget-time"}),
        ((0, -HOURS), 0, {"de-1": "8 h behind"}),
        ((0, 0, 0), -HOURS, {"this machine": "8 h ahead of"}),
        ((), HOURS, {"coordinator": "Correct the one that is wrong"}),
    ],
)
def test_the_status_names_only_the_machine_that_is_wrong(skews, reported, named):
    custodians = [
        SimpleNamespace(custodian=name, clock_skew_ms=1000 * skew, described_at=1)
        for name, skew in zip(NAMES, skews, strict=False)
    ]
    found = {each.about: each.text for each in clock_findings(custodians, TWO_OF_THREE, 1000 * reported, 5)}
    assert found.keys() == named.keys()
    assert all(text in found[name] for name, text in named.items())

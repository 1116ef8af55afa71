"""A continuation leaves out a roster with a witness. Only no-1 knows that this roster is decided."""

import pytest

from keyquorum_core.operators.roster import peek_roster
from tests.support.logs.missed_rosters import CORRUPT, DECEIVED, five, others, restart_with
from tests.support.logs.roster_decisions import later, withdrawal, withhold
from tests.support.scenes.transitions import (
    add_witness,
    approve,
    continue_log,
    knowing_decided,
    next_roster,
    serving,
    successor,
    vouch,
)

__all__ = ["five"]
pytestmark = pytest.mark.slow

WITNESS = ["w1"]


@pytest.fixture
def old_log(five):
    """The continuation also leaves out no-1, which is stopped. The next roster names it again."""
    old, changes, everyone = five.ledger, sorted(five.ledger.contents), five.roster.custodians
    rival = successor(five, independent=(add_witness(five),), witnesses_needed=1)
    old.enter(rival)
    restart_with(five, [DECEIVED], rival)
    vouch(five, ["ch-2"])  # the coordinator passes on its cosignature only to no-1
    vouch(five, [DECEIVED], [*CORRUPT, "ch-2"])
    assert knowing_decided(five, rival) == {DECEIVED}
    continue_log(five, old.checkpoint().checkpoint, changes, remove=DECEIVED)
    for kind in ("continuation", "lost-custodian"):
        vouch(five)
        for node in five.nodes.values():
            approve(node, kind)
    vouch(five)
    assert knowing_decided(five, five.roster_envelope) == set(others(five))
    five.roster_envelope = successor(five, custodians=everyone)
    five.roster = peek_roster(five.roster_envelope)
    five.ledger.enter(five.roster_envelope)
    withhold(five, others(five), five.roster_envelope)
    restart_with(five, [DECEIVED], rival)
    vouch(five, others(five))
    return old


def test_no_custodian_serves_a_lost_roster_for_days_without_a_decided_withdrawal(five, old_log):
    change = withdrawal(five)
    five.ledger.enter(change)
    for _ in range(3):
        later(five, old_log, five.ledger)
        vouch(five, others(five))
        vouch(five, [DECEIVED], [*CORRUPT, *WITNESS], old_log)
    assert not (knowing_decided(five, change) and DECEIVED in serving(five))


def test_the_others_serve_when_the_custodian_with_the_lost_roster_is_removed(five, old_log):
    next_roster(five, remove=DECEIVED)
    later(five)
    vouch(five)
    assert serving(five) == set(five.ids)

"""The roster that first sets a minimum cluster version gives no second history."""

from contextlib import closing

import pytest

from keyquorum_core.operators.roster import RELEASE
from tests.support.bed.clock import Clock
from tests.support.custodian import build_committee, new_roster
from tests.support.legacy.committees import older_five
from tests.support.logs.roster_decisions import (
    CORRUPT,
    DECEIVED,
    later,
    withhold,
)
from tests.support.logs.witnesses import reopen
from tests.support.scenes.changes import let_ledger_decide
from tests.support.scenes.transitions import (
    add_witness,
    asked,
    enter_offers,
    next_roster,
    serving,
    vouch,
)

__all__ = ["older_five"]
pytestmark = pytest.mark.slow


def test_a_newcomer_waits_for_a_quorums_word_about_the_voters_before_an_upgrade(older_five):
    """The first roster with an oldest release could have replaced custodians that go on under the one before."""
    committee = older_five
    committee.open_all()
    next_roster(committee, oldest_release=RELEASE, add=("se-1", "SE"))
    vouch(committee)
    assert serving(committee) == set(committee.ids) - {"se-1"}
    assert "since the upgrade" in asked(committee.nodes["se-1"], "lost-custodian")[0].difference[0]
    enter_offers(committee, *CORRUPT)
    vouch(committee)
    assert not serving(committee, ["se-1"])
    enter_offers(committee, "no-1")
    vouch(committee)
    assert serving(committee, ["se-1"])
    assert not asked(committee.nodes["se-1"], "lost-custodian")


@pytest.mark.quick
def test_a_newcomer_that_has_the_roster_from_before_the_upgrade_still_needs_the_others(tmp_path):
    """A ceremony can bring that roster. It does not show that the custodian has served under it."""
    with closing(build_committee(tmp_path, clock=Clock())) as committee:
        let_ledger_decide(committee)
        witnesses = (add_witness(committee),)
        next_roster(committee, witnesses=witnesses)
        vouch(committee, keys=["w1"])
        for name in ("is-1", "no-1"):
            committee.close()
            committee.directory(name).rename(committee.folder / f"lost-{name}")
            next_roster(committee, witnesses=witnesses, replace=name)
            vouch(committee, keys=["w1"])
            enter_offers(committee, *committee.ids)
        next_roster(committee, witnesses=witnesses, add=("se-1", "SE"))
        for row in committee.nodes["ch-1"].keystore.select("SELECT * FROM rosters"):
            committee.nodes["se-1"].keystore.keep_roster(*row)
        committee.nodes.pop("se-1").close()
        committee.open("se-1", shown=False)
        vouch(committee, ["se-1"], ["ch-1", "w1"])
        assert "se-1" not in serving(committee)
        vouch(committee, keys=["w1"])
        assert "se-1" in serving(committee)


def test_a_first_roster_with_a_witness_cannot_be_skipped(older_five):
    """Two honest custodians never see it decided, and get the next one, which has no witness."""
    committee = older_five
    committee.open_all()
    next_roster(committee, oldest_release=RELEASE, witnesses=(add_witness(committee),))
    for name in DECEIVED:
        vouch(committee, [name])
    vouch(committee, ["no-1"], (*DECEIVED, *CORRUPT, "w1"))
    first, hidden = committee.roster_envelope, committee.ledger.fork(committee.ledger.size)
    committee.close()
    new_roster(committee)
    committee.ledger.enter(committee.roster_envelope)
    withhold(committee, ["no-1"], first)
    reopen(committee)
    later(committee, hidden, committee.ledger)
    vouch(committee, ["no-1"], (*CORRUPT, "w1"), hidden)
    vouch(committee, DECEIVED, CORRUPT)
    assert serving(committee, (*DECEIVED, "no-1")) == {"no-1"}

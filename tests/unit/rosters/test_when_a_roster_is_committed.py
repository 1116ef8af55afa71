"""Whose cosignatures a custodian needs for a new roster, and when it decides nothing more."""

from dataclasses import replace

import pytest

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.operators.roster import peek_roster, sign_roster
from tests.support.logs.roster_decisions import later, three, withhold
from tests.support.scenes.transitions import (
    add_witness,
    approve,
    asked,
    enter_offers,
    knowing_decided,
    next_roster,
    successor,
    vouch,
    with_other_operators,
    withhold_decisions,
)

__all__ = ["three"]

ME, OTHERS = "ch-1", ("is-1", "no-1")


def waits_for(committee):
    """Why the custodian has not decided the ledger's roster."""
    start = "the ledger has not committed the roster yet, so no other change is committed: "
    return [each.removeprefix(start) for each in committee.nodes[ME].warnings() if each.startswith(start)]


def test_a_custodian_does_not_read_a_rival_of_its_roster(three):
    index, before = three.ledger.size, three.roster
    three.ledger.enter(with_other_operators(three, "enough"))
    next_roster(three, entered=False)
    vouch(three, [ME], OTHERS)
    assert (three.nodes[ME].reader.read, three.nodes[ME].changes.roster) == (index, before)


def test_a_rival_that_was_read_before_the_installation_is_never_decided(three):
    three.ledger.enter(rival := with_other_operators(three, "enough"))
    withhold_decisions(three)
    vouch(three, [ME])
    next_roster(three, entered=False)
    vouch(three, [ME], OTHERS)
    assert three.nodes[ME].changes.roster == peek_roster(rival)
    assert not knowing_decided(three, rival)


@pytest.mark.parametrize(("operator", "goes_on"), [("enough", True), ("replaced", False)])
def test_a_decided_roster_stops_the_decision_time_only_if_it_withdraws_something(three, operator, goes_on):
    three.ledger.enter(roster := with_other_operators(three, operator))
    vouch(three, [ME], OTHERS)
    assert knowing_decided(three, roster) == {ME}
    before = three.nodes[ME].witness.decided_at
    later(three)
    vouch(three, [ME], OTHERS)
    assert three.nodes[ME].witness.decided_at == (three.clock.now if goes_on else before)


def test_voters_that_an_outdated_roster_lacks_do_not_count_as_lost(three):
    *staying, last = three.roster.custodians
    keys = {"identity": Identity.generate().public, "witness_key": Cosigner.generate(last.witness_key.name).witness_key}
    three.ledger.enter(first := successor(three, custodians=(*staying, replace(last, **keys))))
    roster = peek_roster(first)
    roster = replace(roster, version=roster.version + 1, previous=roster.digest)
    three.ledger.enter(second := sign_roster(roster, [three.operator.identity]))
    vouch(three, [ME], OTHERS)
    assert (knowing_decided(three, first), knowing_decided(three, second)) == ({ME}, set())
    assert waits_for(three) == [
        f"this custodian must install roster {roster.version}, because it lacks its voters' keys"
    ]
    assert not asked(three.nodes[ME], "lost-custodian")


def test_after_a_loss_the_word_of_a_remaining_custodian_does_not_replace_its_cosignature(three):
    next_roster(three, remove="no-1")
    vouch(three, ["is-1"], [ME])
    approve(three.nodes["is-1"], "lost-custodian")
    vouch(three, ["is-1"], [ME])
    size = three.ledger.size
    enter_offers(three, "is-1")
    assert three.ledger.size > size
    vouch(three, [ME])
    approve(three.nodes[ME], "lost-custodian")
    vouch(three, [ME])
    assert knowing_decided(three, three.roster_envelope) == {"is-1"}
    assert waits_for(three) == ["it needs the cosignatures of is-1"]
    vouch(three)
    assert knowing_decided(three, three.roster_envelope) == {ME, "is-1"}


def test_a_returning_custodian_asks_its_admin_if_the_witness_and_too_few_custodians_have_cosigned(three):
    # Without it, the other two are all custodians. They can decide another history without the witness.
    next_roster(three, witnesses=(add_witness(three),))
    vouch(three, keys=["w1"])
    me, staying, leaving = three.roster.custodians
    without = peek_roster(removal := successor(three, custodians=(staying, leaving)))
    again = replace(without, version=without.version + 1, previous=without.digest, custodians=(me, staying))
    three.ledger.enter(removal)
    three.ledger.enter(back := sign_roster(again, [three.operator.identity]))
    three.close()
    withhold(three, [ME], back)
    (three.directory(ME) / "rosters").mkdir(exist_ok=True)
    (three.directory(ME) / "rosters" / f"{without.version}.json").write_bytes(removal)
    node = three.open(ME, shown=False)
    vouch(three, [ME], [staying.id, "w1"])
    assert (knowing_decided(three, removal), knowing_decided(three, back)) == ({ME}, set())
    assert f"no longer has the keys of {leaving.id}," in approve(node, "lost-custodian").difference[0]
    vouch(three, [ME], [staying.id, "w1"])
    assert knowing_decided(three, back) == {ME}

"""A new roster is a decision of the old roster's voters. Withholding it gives a coordinator no second history."""

from dataclasses import replace

import pytest

from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import operators_file
from keyquorum_core.operators.succession import own_signatures
from keyquorum_custodian.ledger.witness import CosignedNote
from keyquorum_custodian.server.calls.description import CustodianDescriber
from tests.support.logs.roster_decisions import (
    CORRUPT,
    DECEIVED,
    five,
    later,
    split,
    three,
    with_new_operator,
    withdrawal,
    withhold,
)
from tests.support.logs.witnesses import reopen
from tests.support.renewing import NEXT, copied, open_copy, prepared
from tests.support.scenes.changes import ask
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import (
    DAY,
    add_witness,
    approve,
    asked,
    continue_log,
    enter_offers,
    knowing_decided,
    next_roster,
    serving,
    vouch,
)

__all__ = ["five", "three"]
pytestmark = pytest.mark.slow


@pytest.mark.quick
def test_a_withheld_roster_with_a_witness_gives_no_second_history(five):
    committee = five
    hidden = split(committee)
    for _ in range(2):
        later(committee, hidden, committee.ledger)
        vouch(committee, DECEIVED, CORRUPT, hidden)
        vouch(committee, ["no-1"], (*CORRUPT, "w1"))
    assert serving(committee, (*DECEIVED, "no-1")) == set(DECEIVED)
    assert not knowing_decided(committee, committee.roster_envelope)
    assert any("has not committed the roster" in each for each in committee.nodes["no-1"].warnings())


def test_a_new_custodian_does_not_serve_a_roster_that_the_old_ones_never_saw(five):
    hidden = split(five, add=("se-1", "SE"))
    later(five, hidden, five.ledger)
    vouch(five, DECEIVED, CORRUPT, hidden)
    vouch(five, ["no-1", "se-1"], (*CORRUPT, "w1"))
    assert serving(five, (*DECEIVED, "no-1", "se-1")) == set(DECEIVED)


def test_old_voters_decide_nothing_after_the_rosters_leaf_even_where_the_old_roster_is_installed(five):
    split(five)
    vouch(five, (*DECEIVED, "no-1"), CORRUPT)
    assert knowing_decided(five, five.roster_envelope) == {*DECEIVED, "no-1"}
    hidden, change = five.ledger.fork(five.ledger.size), withdrawal(five)
    hidden.enter(change)
    later(five, hidden, five.ledger)
    vouch(five, DECEIVED, CORRUPT, hidden)
    vouch(five, ["no-1"], (*CORRUPT, "w1"))
    assert serving(five, (*DECEIVED, "no-1")) == {"no-1"}
    assert not knowing_decided(five, change)


def test_a_late_roster_does_not_revive_a_stale_custodian(three):
    later(three)
    next_roster(three, witnesses=(add_witness(three),))
    vouch(three, ["ch-1"], ["is-1", "w1"])
    assert not serving(three)
    vouch(three)
    assert serving(three) == set(three.ids)


def test_releases_go_on_while_custodians_are_added_and_a_new_one_waits_for_the_others(three):
    old = set(three.ids)
    next_roster(three, add=("se-1", "SE"))
    assert serving(three) == old
    vouch(three, old)
    assert knowing_decided(three, three.roster_envelope) == old
    vouch(three, ["se-1"], ["ch-1"])
    assert "se-1" not in serving(three)
    later(three)
    vouch(three)
    assert serving(three) == knowing_decided(three, three.roster_envelope) == set(three.ids)


def test_witnesses_alone_do_not_introduce_a_new_custodian(three):
    witnesses = (add_witness(three),)
    next_roster(three, witnesses=witnesses)
    vouch(three, keys=["w1"])
    next_roster(three, witnesses=witnesses, add=("se-1", "SE"))
    vouch(three, ["se-1"], ["ch-1", "w1"])
    assert "se-1" not in serving(three)
    vouch(three, keys=["w1"])
    assert "se-1" in serving(three)


@pytest.mark.quick
def test_a_new_custodian_that_has_learnt_the_earlier_rosters_still_needs_the_others(three):
    witnesses = (add_witness(three),)
    next_roster(three, witnesses=witnesses)
    vouch(three, keys=["w1"])
    for name in ("is-1", "no-1"):
        three.close()
        three.directory(name).rename(three.folder / f"lost-{name}")
        next_roster(three, witnesses=witnesses, replace=name)
        vouch(three, keys=["w1"])
        enter_offers(three, *three.ids)
    next_roster(three, witnesses=witnesses, add=("se-1", "SE"))
    for row in three.nodes["ch-1"].keystore.select("SELECT * FROM rosters"):  # as before a ceremony
        three.nodes["se-1"].keystore.keep_roster(*row)
    three.nodes.pop("se-1").close()
    three.open("se-1", shown=False)
    vouch(three, ["se-1"], ["ch-1", "w1"])
    assert "se-1" not in serving(three)
    vouch(three, keys=["w1"])
    assert "se-1" in serving(three)


@pytest.mark.quick
@pytest.mark.parametrize("change", [{"replace": "no-1"}, {"remove": "no-1"}], ids=["replaced", "removed"])
def test_without_a_lost_custodian_each_remaining_one_needs_its_operator_and_the_others(three, change):
    three.close()
    three.directory("no-1").rename(three.folder / "lost")
    next_roster(three, **change)
    vouch(three, ["ch-1"])
    assert "no-1" in approve(three.nodes["ch-1"], "lost-custodian").difference[0]
    later(three)
    vouch(three, ["ch-1"])
    assert not serving(three)
    vouch(three)
    assert "ch-1" in serving(three)
    assert "is-1" not in serving(three)
    approve(three.nodes["is-1"], "lost-custodian")
    vouch(three)
    assert serving(three) == knowing_decided(three, three.roster_envelope) == set(three.ids)


def test_no_approval_is_needed_if_the_remaining_custodians_can_decide(five):
    next_roster(five, remove="no-1")
    later(five)
    vouch(five)
    assert serving(five) == set(five.ids)
    assert not asked(five.nodes["ch-1"], "lost-custodian")


@pytest.mark.quick
def test_no_approval_replaces_the_old_witnesses(three):
    next_roster(three, witnesses=(add_witness(three),))
    vouch(three)
    next_roster(three, remove="no-1")
    vouch(three)
    assert not knowing_decided(three, three.roster_envelope)
    assert not asked(three.nodes["ch-1"], "lost-custodian")


def test_a_removed_custodian_follows_no_witness_past_its_removal(three):
    witnesses = (add_witness(three),)
    next_roster(three, witnesses=witnesses)
    vouch(three, keys=["w1"])
    next_roster(three, witnesses=witnesses, remove="no-1")
    change = withdrawal(three)
    three.ledger.enter(change)
    three.open("no-1", shown=False)
    later(three)
    vouch(three, keys=["w1"])
    assert serving(three) == knowing_decided(three, change) == {"ch-1", "is-1"}


def test_renewed_keys_vote_for_the_old_ones_only_with_the_old_identitys_signature(three):
    made = prepared(three, "no-1")
    three.close()
    enrol(three, made.card.custodian, NEXT)
    three.ledger.enter(three.roster_envelope)
    three.open_all()
    offers = [each for offer in three.nodes["no-1"].changes.offers for each in offer()]
    (offer,) = (each for each in offers if name_of(each).topic.kind == "handover")
    three.ledger.enter(sign_bulletin(peek_bulletin(offer), [three.nodes["no-1"].keystore.identity()]))
    vouch(three)
    assert "ch-1" not in knowing_decided(three, three.roster_envelope)
    three.ledger.enter(offer)
    later(three)
    vouch(three)
    assert serving(three) == knowing_decided(three, three.roster_envelope) == set(three.ids)
    assert not asked(three.nodes["ch-1"], "lost-custodian")


def test_an_old_cosignature_decides_nothing(three):
    change = withdrawal(three)
    three.ledger.enter(change)
    old = three.ledger.cosigned(by=["is-1", "no-1"])
    three.clock.now += DAY + 1
    witness = three.nodes["ch-1"].witness
    witness.update(replace(three.ledger.update(witness.size), vouched=(CosignedNote(old.encode(), ()),)))
    assert not knowing_decided(three, change)


def test_the_decision_time_survives_a_restart(three):
    later(three)
    vouch(three)
    three.close()
    reopen(three)
    assert serving(three) == set(three.ids)


def test_a_custodian_that_starts_from_an_older_copy_says_so_and_catches_up(three):
    copy = copied(three, "ch-1", three.folder / "copy")
    change = withdrawal(three)
    three.ledger.enter(change)
    vouch(three)
    own = CosignedNote(three.ledger.cosigned(by=["ch-1"]).encode(), ())
    three.nodes.pop("ch-1").close()
    node = three.nodes["ch-1"] = open_copy(three, copy)
    assert not node.ledger_warnings()
    node.witness.update(replace(three.ledger.update(node.witness.size), vouched=(own,)))
    assert "OLDER COPY" in CustodianDescriber(node).describe().ledger_warnings[0]
    vouch(three)
    assert knowing_decided(three, change) == set(three.ids)


# -- the ledger and the folder -----------------------------------------------------------------------------------------


@pytest.mark.quick
def test_a_custodian_installs_the_ledgers_roster_when_its_operator_has_approved(three):
    roster, envelope = with_new_operator(three)
    three.ledger.enter(envelope)
    vouch(three)
    node = three.nodes["ch-1"]
    assert not node.rosters.follow()
    assert ask(three, [ROSTER]).valid["ch-1"].held_back == (roster.digest,)
    assert any(each.startswith("+ operator per") for each in approve(node, "roster").difference)
    assert node.rosters.follow()
    three.close()
    assert (three.open("ch-1").roster, three.open("is-1").roster) == (roster, three.roster)


@pytest.mark.quick
@pytest.mark.parametrize("fault", ["removed", "early", "expired"])
def test_a_custodian_does_not_ask_to_install_a_roster_with_which_it_could_not_start(three, fault):
    now, (me, *others) = three.clock.now, three.roster.custodians
    changes = {
        "removed": {"custodians": (replace(me, identity=Identity.generate().public), *others)},
        "early": {"issued_at": now + 60},
        "expired": {"expires_at": now},
    }
    roster, envelope = with_new_operator(three, **changes[fault])
    three.ledger.enter(envelope)
    vouch(three)
    node = three.nodes["ch-1"]
    assert node.changes.roster == roster
    assert not node.rosters.follow()
    assert not asked(node, "roster")


def test_a_custodian_offers_the_signatures_that_the_coordinators_copy_lacks(three):
    roster, envelope = with_new_operator(three)
    short, folder = own_signatures(envelope, three.roster), three.directory("ch-1")
    three.close()
    (folder / "rosters").mkdir(exist_ok=True)
    (folder / f"rosters/{roster.version}.json").write_bytes(envelope)
    (folder / "operators.json").write_bytes(operators_file(roster.operator_identities(), 1))
    withhold(three, ["ch-1"], short)
    three.ledger.enter(short)
    assert three.open("ch-1").changes.roster == three.roster
    enter_offers(three, "ch-1")
    vouch(three)
    assert three.nodes["ch-1"].changes.roster == roster


def test_a_custodian_that_joins_after_a_continuation_does_not_count_runs_from_zero(three):
    now, identity = three.clock.now, three.owner.identity.public.fingerprint
    grant = Grant("ab" * 32, "alice", now, now + 86400, "cd" * 16, runs=1, to_identity=identity)
    three.nodes["ch-1"].reader.runs.require_left(grant, "a" * 26, "2" * 64)
    three.clock.now += 7200
    continue_log(three, three.ledger.checkpoint().checkpoint, three.ledger.contents)
    vouch(three)
    next_roster(three, add=("se-1", "SE"))
    vouch(three)
    with pytest.raises(KeyquorumError, match="older than this ledger"):
        three.nodes["se-1"].reader.runs.require_left(grant, "a" * 26, "2" * 64)

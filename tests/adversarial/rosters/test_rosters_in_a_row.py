"""Promise: several rosters in a row give no second history, and no custodian installs one that stops it for good."""

from dataclasses import replace

import pytest

from keyquorum_core.changes.commit_declarations import CommitDeclaration
from keyquorum_core.changes.rules import next_history
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.operators.roster import operators_file, sign_roster
from keyquorum_core.operators.roster_entries import Operator
from keyquorum_custodian.ledger.witness import CheckpointUpdate
from keyquorum_custodian.server import serve
from keyquorum_custodian.trust.roster_files import read_next
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import refused
from tests.support.custodian import new_roster
from tests.support.logs.continuations import last
from tests.support.logs.roster_decisions import (
    CORRUPT,
    DECEIVED,
    five,
    later,
    three,
    withdrawal,
    withhold,
)
from tests.support.logs.witnesses import reopen, with_witness
from tests.support.renewing import NEXT, prepared
from tests.support.scenes import restoring
from tests.support.scenes.transitions import (
    Clock,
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


def after(roster, **changes):
    return replace(
        roster, version=roster.version + 1, previous=roster.digest, first_roster=roster.cluster_id, **changes
    )


def sign_one_roster_for_all_changes(committee, before):
    """Make the committee's newest roster the direct successor of ``before``."""
    committee.roster = replace(committee.roster, version=before.version + 1, previous=before.digest)
    committee.roster_envelope = sign_roster(committee.roster, [committee.operator.identity])
    withhold(committee, committee.ids, committee.roster_envelope)
    for name in committee.ids:
        (committee.directory(name) / "rosters" / f"{committee.roster.version}.json").unlink(missing_ok=True)
    committee.ledger.enter(committee.roster_envelope)
    reopen(committee)


def test_new_custodians_need_their_admins_if_those_that_they_replace_can_decide_with_corrupt_ones(five):
    replace_the_deceived(five)
    vouch(five, (*DECEIVED, "no-1"), CORRUPT)
    assert not serving(five, DECEIVED)
    for name in DECEIVED:
        assert "ch-1, ch-2" in approve(five.nodes[name], "lost-custodian").difference[0]
    vouch(five)
    assert serving(five, DECEIVED) == set(DECEIVED)


def test_withheld_handovers_do_not_let_a_corrupt_custodian_decide_alone(three):
    honest, before, change = ("ch-1", "no-1"), three.roster, withdrawal(three)
    cards = [prepared(three, name).card.custodian for name in honest]
    three.close()
    for card in cards:
        restoring.enrol(three, card, NEXT)
    three.ledger.enter(change)
    sign_one_roster_for_all_changes(three, before)
    vouch(three, ["ch-1"], ["is-1"])
    assert not knowing_decided(three, change)
    enter_offers(three, *honest)
    vouch(three)
    assert knowing_decided(three, three.roster_envelope) == set(three.ids)
    assert not any(asked(node, "lost-custodian") for node in three.nodes.values())


def test_a_new_custodian_needs_the_voters_of_every_earlier_roster(five):
    """Two honest custodians never see a later roster than the first, and can go on with the corrupt ones."""
    witnesses, added = (add_witness(five),), ("se-1", "se-2", "se-3")
    five.close()
    for name in added:
        new_roster(five, witnesses=witnesses, add=(name, "SE"))
        five.ledger.enter(five.roster_envelope)
    for name in added:
        five.open(name, shown=False)
    vouch(five, added, ("no-1", *CORRUPT, "w1"))
    assert not serving(five, added)
    assert any("any 4 of ch-1, ch-2" in each for each in five.nodes["se-3"].ledger_warnings())
    vouch(five, added, ("ch-1", "no-1", *CORRUPT, "w1"))
    assert serving(five, added) == set(added)


def replace_the_deceived(committee):
    """One roster replaces two custodians that still run, and never see it."""
    before = committee.roster
    committee.close()
    for name in DECEIVED:
        committee.directory(name).rename(committee.folder / f"{name} still runs")
        new_roster(committee, replace=name)
    sign_one_roster_for_all_changes(committee, before)


def test_a_second_roster_does_not_spare_a_newcomer_the_question_about_those_that_the_first_replaced(five):
    replace_the_deceived(five)
    next_roster(five, add=("se-1", "SE"))
    vouch(five)
    assert not serving(five, ["se-1", *DECEIVED])
    for name in ("se-1", *DECEIVED):
        assert "ch-1, ch-2" in approve(five.nodes[name], "lost-custodian").difference[0]
    vouch(five)
    assert serving(five, ["se-1", *DECEIVED]) == {"se-1", *DECEIVED}


def test_a_newcomer_is_not_asked_about_rosters_that_a_quorum_has_confirmed(five):
    for name in ("ch-1", "ch-2", "no-1"):
        five.close()
        five.directory(name).rename(five.folder / f"{name} has stopped")
        next_roster(five, replace=name)
        vouch(five)
        assert serving(five) == set(five.ids)
        enter_offers(five, *five.ids)
    assert not any(asked(node, "lost-custodian") for node in five.nodes.values())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lie", ["too few", "another history", "keys that have left"])
def test_only_a_quorum_of_its_own_roster_confirms_this_history_to_a_newcomer(five, lie):
    keys = {name: node.keystore.identity() for name, node in five.nodes.items()}
    history = five.nodes["no-1"].changes.history
    signers = {"too few": CORRUPT, "another history": (*CORRUPT, "no-1"), "keys that have left": (*CORRUPT, "ch-1")}
    replace_the_deceived(five)
    vouch(five, ["no-1"])
    if lie != "another history":
        history = five.nodes["no-1"].changes.history
    else:
        history = next_history(history, b"another change")
    for name in signers[lie]:
        five.ledger.enter(
            CommitDeclaration(history, keys[name].public.fingerprint).sign(keys[name], five.roster, five.clock.now)
        )
    vouch(five)
    assert not serving(five, DECEIVED)


@pytest.mark.quick
@pytest.mark.parametrize("keys", [["is-1", "w1"], ["ch-1", "is-1"]], ids=["the witness", "all custodians"])
def test_a_further_roster_lets_nobody_decide_the_old_log_after_its_continuation(three, keys):
    with_witness(three)
    moved, change = after(three.roster, log_key=LogSigner.generate("demo/next").keys), withdrawal(three)
    envelopes = [sign_roster(each, [three.operator.identity]) for each in (moved, after(moved))]
    three.ledger.enter(envelopes[0])
    vouch(three, ["no-1"], ["ch-1", "is-1"])  # a continuation waits for every custodian
    for content in (change, envelopes[1]):
        three.ledger.enter(content)
    vouch(three, ["no-1"], keys)
    assert knowing_decided(three, envelopes[0]) == {"no-1"}
    assert not knowing_decided(three, change)


@pytest.mark.quick
@pytest.mark.parametrize("has_installed", [False, True])
def test_the_witness_decides_nothing_for_a_custodian_between_its_removal_and_its_return(three, has_installed):
    """Meanwhile the other two are all custodians, and can decide another history."""
    with_witness(three)
    everyone, change = three.roster.custodians, withdrawal(three)
    without = after(three.roster, custodians=tuple(each for each in everyone if each.id != "no-1"))
    left, back = (
        sign_roster(each, [three.operator.identity]) for each in (without, after(without, custodians=everyone))
    )
    for content in (left, change, back):
        three.ledger.enter(content)
    if has_installed:
        three.close()
        withhold(three, ["no-1"], back)
        (three.directory("no-1") / "rosters").mkdir(exist_ok=True)
        (three.directory("no-1") / "rosters" / f"{without.version}.json").write_bytes(left)
        three.open("no-1", shown=False)
    later(three)
    vouch(three, ["no-1"], ["w1"])
    assert knowing_decided(three, left) == {"no-1"}
    assert not knowing_decided(three, change)
    assert not serving(three, ["no-1"])
    vouch(three, ["no-1"], ["ch-1", "is-1", "w1"])
    assert bool(serving(three, ["no-1"])) == has_installed


def test_the_witness_is_not_enough_for_a_newcomer_while_all_earlier_custodians_can_go_on(three):
    witnesses, honest = with_witness(three), ("ch-1", "no-1")
    for name in honest:
        three.close()
        three.directory(name).rename(three.folder / f"{name} still runs")
        next_roster(three, replace=name, witnesses=witnesses)
    vouch(three, honest, ["is-1", "w1"])
    assert not serving(three, honest)
    assert "ch-1, no-1" in approve(three.nodes["ch-1"], "lost-custodian").difference[0]
    vouch(three, honest, ["is-1", "w1"])
    assert serving(three, honest) == {"ch-1"}


def test_a_confirmation_counts_only_with_a_cosignature(five):
    """no-1 could have decided the same changes on a branch with other releases."""
    keys = {name: five.nodes[name].keystore.identity() for name in (*CORRUPT, "no-1")}
    replace_the_deceived(five)
    vouch(five, ["no-1"])
    history = five.nodes["no-1"].changes.history
    for key in keys.values():
        five.ledger.enter(CommitDeclaration(history, key.public.fingerprint).sign(key, five.roster, five.clock.now))
    next_roster(five, add=("se-1", "SE"))
    vouch(five, ["se-1", *DECEIVED], CORRUPT)
    assert not serving(five, ["se-1"])
    vouch(five)
    assert serving(five, ["se-1"])


def test_a_continuation_cannot_drop_a_change_that_was_accepted_but_not_read(three):
    old, witness = three.ledger, three.nodes["ch-1"].witness
    read = dict(old.contents)
    old.enter(withdrawal(three))
    update = old.update(witness.size)
    witness.update(CheckpointUpdate(update.old_size, update.proof, update.checkpoint))
    continue_log(three, last(old), read)
    assert vouch(three, ["ch-1"])
    assert "has not read" in approve(three.nodes["ch-1"], "continuation").difference[0]
    assert not vouch(three, ["ch-1"])


def require_signatures(committee, name, count):
    file = committee.directory(name) / "custodian.toml"
    lines = [each for each in file.read_text().splitlines() if not each.startswith("bulletin_threshold")]
    file.write_text("\n".join([f"bulletin_threshold = {count}", *lines, ""]))


@pytest.fixture
def two_operators(three):
    """ch-1 uses a roster with two operators. Returns it, and their keys."""
    keys = [three.operator.identity, Identity.generate()]
    roster = after(three.roster, operators=(*three.roster.operators, Operator("per", keys[1].public)))
    three.ledger.enter(sign_roster(roster, keys))
    vouch(three)
    node = three.nodes["ch-1"]
    node.rosters.follow()
    approve(node, "roster")
    assert node.rosters.follow()
    three.close()
    return roster, keys


@pytest.mark.quick
def test_no_roster_is_installed_with_fewer_operators_than_the_custodian_requires(three, two_operators):
    roster, keys = two_operators
    require_signatures(three, "ch-1", 2)
    fewer = sign_roster(after(roster, operators=roster.operators[:1]), keys)
    three.ledger.enter(fewer)
    node = three.open("ch-1")
    assert not node.rosters.follow()
    assert not asked(node, "roster")
    assert "bulletin_threshold" in node.rosters.warnings(node.current_until)[0]
    refused(Reason.ROSTER, read_next, three.directory("ch-1"), fewer)


@pytest.mark.quick
def test_no_roster_is_installed_with_fewer_signatures_than_the_admin_has_pinned(three, two_operators):
    roster, keys = two_operators
    (three.directory("ch-1") / "operators.json").write_bytes(operators_file(roster.operator_identities(), 2))
    three.ledger.enter(sign_roster(after(roster), keys[:1]))
    node = three.open("ch-1")
    node.rosters.follow()
    approve(node, "roster")
    assert not node.rosters.follow()
    assert "cannot be installed" in node.rosters.warnings(node.current_until)[0]
    three.close()
    assert three.open("ch-1").roster == roster


def test_a_reload_with_too_high_a_threshold_is_refused(three):
    require_signatures(three, "ch-1", 2)
    refused(Reason.ROSTER, serve._reloaded, three.nodes["ch-1"])


def test_a_restored_custodian_is_not_asked_about_its_own_predecessor(tmp_path):
    """Under "2 of 2", the old one and a corrupt one could decide."""
    committee = found_committee(tmp_path, (("ch-1", "CH"), ("is-1", "IS")), {"at_least": 2}, clock=Clock())
    try:
        committee.open_all()
        restoring.wreck_and_restore(committee, "ch-1")
        committee.ledger.enter(committee.roster_envelope)
        reopen(committee)
        vouch(committee)
        assert knowing_decided(committee, committee.roster_envelope) == {"ch-1"}
    finally:
        committee.close()

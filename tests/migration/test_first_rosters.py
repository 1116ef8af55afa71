"""The roster of a migration is a decision of the custodians before and after it, and gives no second history."""

from contextlib import closing

import pytest

from keyquorum_core.operators.roster import RELEASE
from tests.support.ceremonies import certificate_of
from tests.support.custodian import new_roster
from tests.support.fuses import Death, Fuse, MortalKeystore, burning, restart
from tests.support.logs.continuations import shown
from tests.support.logs.roster_decisions import CORRUPT
from tests.support.migration.committees import migrated, older_committee
from tests.support.scenes.transitions import (
    add_witness,
    asked,
    enter_offers,
    knowing_decided,
    next_roster,
    serving,
    vouch,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def older_five(tmp_path):
    with closing(older_committee("five", tmp_path)) as committee:
        yield committee


@pytest.mark.quick
def test_a_first_roster_needs_a_deciding_set_of_its_own_voters(older_five):
    # Four of five decide under the old rule. The new one needs all five.
    next_roster(older_five, oldest_release=RELEASE, rule={"at_least": 4})
    vouch(older_five, ["ch-1"], older_five.ids[1:4])
    assert not knowing_decided(older_five, older_five.roster_envelope)
    missing = f"it needs the cosignatures of {older_five.roster.log_trust().deciders()}"
    assert any(warning.endswith(missing) for warning in older_five.nodes["ch-1"].warnings())
    vouch(older_five, ["ch-1"], older_five.ids[1:])
    assert knowing_decided(older_five, older_five.roster_envelope) == {"ch-1"}


def test_a_newcomer_waits_for_a_quorums_word_about_the_voters_before_an_upgrade(older_five):
    """The first roster with an oldest release could have replaced custodians that go on under the one before."""
    committee = older_five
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
    with migrated("three-without-a-key", tmp_path) as committee:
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


def test_the_import_survives_a_kill_at_any_write_of_a_custodians_first_start(tmp_path):
    def migrate_with(fuse):
        with closing(older_committee("three", tmp_path / f"{fuse.when}-{fuse.number}")) as committee:
            committee.keystore, keystore = MortalKeystore, committee.directory("ch-1") / "keystore.db"
            new_roster(committee, oldest_release=RELEASE)
            committee.ledger.enter(committee.roster_envelope)
            burning[keystore] = fuse
            try:
                start_and_import(committee)
            except Death:
                if "ch-1" in committee.nodes:
                    restart(committee, "ch-1")
                start_and_import(committee)
            finally:
                burning.pop(keystore, None)
            assert serving(committee) == set(committee.ids)
            assert shown(committee, certificate_of(committee, "key-1", 1)[1]) == "active"

    def start_and_import(committee):
        for name in committee.ids:
            committee.open(name, shown=False)
        for _ in range(2):
            vouch(committee)
            enter_offers(committee, *committee.ids)
        vouch(committee)

    migrate_with(counting := Fuse())
    assert counting.writes > 2
    for number in range(1, counting.writes + 1):
        migrate_with(Fuse(number, "after"))

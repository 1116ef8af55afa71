"""Replaced keys and removed custodians take no profile to a rival of its roster."""

from contextlib import suppress
from dataclasses import replace
from unittest.mock import patch

import pytest

from keyquorum.cluster.changes import ClusterChanges
from keyquorum.cluster.profile import Profile, load_profile
from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.statement import LedgerStatement
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import peek_roster, sign_roster
from keyquorum_core.operators.roster_entries import Operator
from tests.support.custodian import new_roster
from tests.support.logs.lying_answers import Coordinator, Echoing, changed
from tests.support.logs.missed_rosters import CORRUPT, DECEIVED, five, others, restart_with, settle
from tests.support.logs.roster_decisions import withdrawal
from tests.support.scenes.transitions import add_witness, continue_log, knowing_decided, next_roster, successor, vouch

__all__ = ["changed", "five"]
pytestmark = pytest.mark.slow


class Forging(Coordinator):
    """States the last roster as decided with stolen ``keys``. It sends the rosters only at the second request."""

    def __init__(self, committee, rosters, keys, meanwhile=None):
        super().__init__(committee, rosters, ["ch-1"])
        self.keys, self.meanwhile, self.was_asked = keys, meanwhile, False

    async def unary(self, method, request):
        answer, false = await super().unary(method, request), list(self.rosters)[-1]
        if request.rosters_after:
            if not self.was_asked:
                if self.meanwhile:
                    await self.meanwhile()
                answer.contents.clear()
            self.was_asked = True
            return answer
        true = LedgerStatement.peek(answer.statements.pop("ch-1"))
        lie = replace(true, roster=false, topics=tuple(replace(each, decided=false) for each in true.topics))
        answer.statements.update({name: lie.sign(key) for name, key in self.keys.items()})
        return answer


def steal_and_replace(committee, name):
    stolen = committee.nodes[name].keystore.identity()
    committee.close()
    committee.directory(name).rename(committee.folder / f"stolen-{name}")
    next_roster(committee, replace=name)
    settle(committee)
    assert knowing_decided(committee, committee.roster_envelope) == set(committee.ids)
    return stolen


def pinning(committee, *earlier):
    pins = committee.roster, committee.roster_envelope, committee.roster.quorum_of()
    known = {each.digest: each for each in earlier}
    return Profile("demo", "", "main", *pins, owner=None, operator=None, state_dir=committee.folder, earlier=known)


async def test_a_delayed_call_takes_no_file_from_the_decided_roster(changed):
    committee, profile, rosters = changed
    profile.advance(rosters)
    lost = successor(committee)
    keys = {"is-1": steal_and_replace(committee, "is-1"), "ch-1": committee.nodes["ch-1"].keystore.identity()}

    async def another_command():
        await ClusterChanges(Coordinator(committee, [committee.roster_envelope]), load_profile(profile.path)).ask()
        assert load_profile(profile.path).roster == committee.roster

    with suppress(KeyquorumError):
        await ClusterChanges(Forging(committee, [*rosters, lost], keys, another_command), profile).ask()
    assert load_profile(profile.path).roster.digest == committee.roster.digest


@pytest.mark.sampled(1)
@pytest.mark.parametrize("after_lost", [False, True])
async def test_keys_that_the_pinned_roster_has_replaced_appoint_no_operators(five, after_lost):
    first, thief, chain = five.roster, Identity.generate(), [successor(five)] * after_lost
    replaced = steal_and_replace(five, "jp-1")
    profile = pinning(five, first)
    keys = {"ch-2": steal_and_replace(five, "ch-2")}
    keys |= {name: five.nodes[name].keystore.identity() for name in CORRUPT}
    before = peek_roster(chain[0]) if chain else first
    place = {"version": before.version + 1, "previous": before.digest, "first_roster": first.cluster_id}
    false = replace(before, **place, operators=(Operator("thief", thief.public),), expires_at=first.expires_at + 10**7)
    chain.append(sign_roster(false, [thief, replaced, *keys.values()]))
    coordinator = Forging(five, chain, keys)
    coordinator.clock = lambda: first.expires_at + 1
    with pytest.raises(KeyquorumError):
        await ClusterChanges(coordinator, profile).ask()
    assert profile.roster.operators == first.operators


async def test_a_custodian_that_has_left_and_returned_takes_no_caller_to_its_old_log(five):
    first, envelope, old = five.roster, five.roster_envelope, five.ledger
    changes, witnesses, lost = sorted(old.contents), (add_witness(five),), []
    five.close()
    for _ in range(2):
        new_roster(five, witnesses=witnesses)
        lost.append(five.roster_envelope)
        old.enter(lost[-1])
    (five.directory(DECEIVED) / "rosters").mkdir(exist_ok=True)
    (five.directory(DECEIVED) / f"rosters/{first.version + 1}.json").write_bytes(lost[0])
    staying = others(five)
    restart_with(five, staying, envelope)
    vouch(five, ["ch-2", "jp-1"])
    vouch(five, [DECEIVED], [*staying, "w1"])
    five.roster = first

    def install(_, *, entered=True, **members):
        five.roster_envelope = successor(five, **members)
        five.ledger.enter(five.roster_envelope)
        restart_with(five, staying, five.roster_envelope)
        five.roster = peek_roster(five.roster_envelope)
        settle(five, staying)

    with patch("tests.support.scenes.transitions.next_roster", install):
        continue_log(five, old.checkpoint().checkpoint, changes, custodians=tuple(map(first.custodian, staying)))
    assert knowing_decided(five, five.roster_envelope) == set(staying)
    second = five.roster
    install(five, custodians=first.custodians)
    if DECEIVED not in five.nodes:
        five.open(DECEIVED, shown=False)
    profile = pinning(five, first, second)
    await ClusterChanges(Coordinator(five, []), profile).ask()
    old.enter(change := withdrawal(five))
    vouch(five, [DECEIVED], [*CORRUPT, "w1"], old)
    assert knowing_decided(five, change) == {DECEIVED}
    digest, outcome = name_of(change).digest, ChangeOutcome.UNKNOWN
    with suppress(KeyquorumError):
        reading = await ClusterChanges(Echoing(five, lost, [DECEIVED]), profile).ask(changes=[digest])
        outcome = reading.statements.confirmation(digest).outcome
    assert (outcome, profile.roster.digest) == (ChangeOutcome.UNKNOWN, five.roster.digest)

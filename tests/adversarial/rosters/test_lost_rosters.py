"""A profile that pins the lost one of two rosters returns to the decided one, and to no other."""

import asyncio
from dataclasses import replace

import pytest

from keyquorum.cluster.changes import Changes
from keyquorum.cluster.profile import load_profile
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import Operator, peek_roster, sign_roster
from tests.adversarial.ledger import test_client_follows_custodians
from tests.adversarial.ledger.test_client_follows_custodians import Coordinator
from tests.support.scenes.transitions import next_roster, vouch, withhold_decisions

changed = test_client_follows_custodians.changed


def mislead(changed, steps, *cosigners, **changes):
    """Pins the last of ``steps`` rosters that no custodian has seen."""
    committee, profile, rosters = changed
    like = peek_roster(rosters[0])
    for _ in range(steps):
        place = {"version": profile.roster.version + 1, "previous": profile.roster.digest}
        lost = replace(like, expires_at=like.expires_at - 1, **place, **changes)
        profile.advance([sign_roster(lost, [committee.operator.identity, *cosigners])])
    return profile.roster


@pytest.mark.parametrize("steps", [1, 2])
async def test_a_client_and_its_file_return_to_the_decided_roster(changed, steps):
    committee, profile, rosters = changed
    earlier = {profile.roster.digest, peek_roster(rosters[0]).digest}
    mislead(changed, steps)
    other = load_profile(profile.path)
    calls = (Changes(Coordinator(committee, rosters), each).ask([ROSTER]) for each in (profile, profile, other))
    for reading in await asyncio.gather(*calls):
        assert reading.statements.decided(ROSTER).digest == committee.roster.digest
    for each in (profile, other, load_profile(profile.path)):
        assert (each.roster, set(each.earlier)) == (committee.roster, earlier)


@pytest.mark.parametrize("rival", ["undecided", "of a lower version", "of replaced operators"])
async def test_a_client_takes_no_other_rival(changed, rival):
    committee, profile, rosters = changed
    if rival == "of replaced operators":
        new = Identity.generate()
        pinned = mislead(changed, 1, new, operators=(Operator("per", new.public),))
    else:
        pinned = mislead(changed, 3)
    if rival == "undecided":
        next_roster(committee)
        withhold_decisions(committee)
        vouch(committee)
        rosters.append(committee.roster_envelope)
    with pytest.raises(KeyquorumError):
        await Changes(Coordinator(committee, rosters), profile).ask([ROSTER])
    assert profile.roster == load_profile(profile.path).roster == pinned

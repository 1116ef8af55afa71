"""The first roster that sets a minimum cluster version is a decision of the voters before and after it."""

import pytest
from keyquorum_core.legacy.grant_revocation import GrantRevocation

from keyquorum_core.changes.rules import name_of
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import Reason
from keyquorum_core.migration.revocation_lists import revoked
from keyquorum_core.operators.roster import RELEASE
from keyquorum_custodian.transitions.admin_requests import AdminRequests
from tests.support import ceremonies
from tests.support.custodian import build_committee
from tests.support.legacy.committees import older_five, open_older_committee
from tests.support.logs.continuations import GRANT, last
from tests.support.logs.reported_revocations import is_in_force, keeping_after_loss, read_only, renew_unseen, revoke
from tests.support.logs.roster_decisions import CORRUPT, DECEIVED, later, split
from tests.support.scenes.changes import let_ledger_decide
from tests.support.scenes.transitions import (
    DAY,
    Clock,
    approve,
    continue_log,
    enter_offers,
    knowing_decided,
    next_roster,
    serving,
    vouch,
    withhold_decisions,
)

__all__ = ["older_five"]
pytestmark = pytest.mark.slow


@pytest.mark.quick
def test_a_withheld_roster_with_a_witness_gives_no_second_history(older_five):
    committee = older_five
    committee.open_all()
    hidden = split(committee, oldest_release=RELEASE)
    for _ in range(2):
        later(committee, hidden, committee.ledger)
        vouch(committee, DECEIVED, CORRUPT, hidden)
        vouch(committee, ["no-1"], (*CORRUPT, "w1"))
    assert serving(committee, (*DECEIVED, "no-1")) == set(DECEIVED)
    assert not knowing_decided(committee, committee.roster_envelope)
    assert any("has not committed the roster" in each for each in committee.nodes["no-1"].warnings())


def test_the_decision_time_survives_a_restart_and_an_upgrade(older_five):
    older_five.open_all()
    next_roster(older_five, oldest_release=RELEASE, entered=False)
    assert serving(older_five) == set(older_five.ids)
    later(older_five)
    assert not serving(older_five)
    older_five.ledger.enter(older_five.roster_envelope)
    vouch(older_five)
    older_five.close()
    for name in older_five.ids:
        older_five.open(name, shown=False)
    assert serving(older_five) == set(older_five.ids)


@pytest.mark.quick
def test_a_first_roster_needs_a_deciding_set_of_its_own_voters(older_five):
    # Four of five decide under the old rule. The new one needs all five.
    older_five.open("ch-1")
    next_roster(older_five, oldest_release=RELEASE, rule={"at_least": 4})
    vouch(older_five, ["ch-1"], older_five.ids[1:4])
    assert not knowing_decided(older_five, older_five.roster_envelope)
    missing = f"it needs the cosignatures of {older_five.roster.log_trust().deciders()}"
    assert any(warning.endswith(missing) for warning in older_five.nodes["ch-1"].warnings())
    vouch(older_five, ["ch-1"], older_five.ids[1:])
    assert knowing_decided(older_five, older_five.roster_envelope) == {"ch-1"}


def test_a_later_custodian_notices_a_continuation_from_before_the_upgrade(tmp_path):
    committee = build_committee(tmp_path, clock=Clock())
    now, identity = committee.clock.now, committee.owner.identity.public.fingerprint
    grant = Grant("ab" * 32, "alice", now, now + DAY, GRANT, runs=1, to_identity=identity)
    committee.ledger.fill(1)
    continue_log(committee, last(committee.ledger), [], late_by=7200)
    let_ledger_decide(committee)
    next_roster(committee, add=("se-1", "SE"))
    vouch(committee)
    ceremonies.refused(Reason.GRANT, committee.nodes["se-1"].reader.runs.require_left, grant, "a" * 26, "2" * 64)
    committee.close()


def test_a_custodian_offers_its_old_revocations_again_if_a_new_log_has_made_them_void(tmp_path, request):
    committee = build_committee(tmp_path, clock=Clock())
    request.addfinalizer(committee.close)
    let_ledger_decide(committee)
    owner, node = committee.owner, committee.nodes["ch-1"]
    withhold_decisions(committee)
    for grant in ("cd" * 16, GRANT):
        node.revoked_grants.add(GrantRevocation("demo", owner.name, grant).sign(owner.identity), 1)
        enter_offers(committee, "ch-1")
        vouch(committee)
    contents = committee.ledger.contents
    *_, one, two = lists = [index for index, each in contents.items() if name_of(each).topic.kind == "old-revocations"]
    continue_log(committee, last(committee.ledger), [*(each for each in contents if each not in lists), two, one])
    vouch(committee)
    for node in committee.nodes.values():
        approve(node, "continuation")
    vouch(committee)
    committee.clock.now += 10
    enter_offers(committee, "ch-1")
    vouch(committee)
    assert all(node.changes.committed(revoked(owner.name, GRANT)) for node in committee.nodes.values())


def test_an_upgraded_custodian_keeps_a_reported_revocation_after_two_continuations_and_new_keys(tmp_path, monkeypatch):
    monkeypatch.setattr(AdminRequests, "approved", lambda *_: True)
    with open_older_committee(tmp_path, 3) as (c, _):
        next_roster(c, oldest_release=RELEASE)
        assert is_in_force(c, content := revoke(c))
        continue_log(c, last(c.ledger), c.ledger.contents)
        read_only(c)
        renew_unseen(c, "ch-1")
        assert keeping_after_loss(c, content) == set(c.ids)

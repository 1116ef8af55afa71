"""A reviewer refuses the delegates that custodians refuse, also after a continuation or an undecided lift (G9)."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.cluster.team import require_still_delegated
from keyquorum.jobs.outcomes.held import _shares
from keyquorum_core.changes.delegations import Delegation
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.job.options import JobOptions
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from tests.support.ceremonies import refused
from tests.support.logs.continuations import committee, leave_out_last_change
from tests.support.logs.revocations import Coordinator
from tests.support.scenes.transitions import DAY, Clock, knowing_decided, vouch, withhold_decisions

__all__ = ["committee"]
pytestmark = pytest.mark.slow

CI = Delegation(
    name="ci", actions=("submit",), not_after=Clock.now + DAY, nonce="0" * 32, issuer="git", claims={"sub": "app"}
)
WORKLOAD = Delegate("ci", Identity.generate().public, "git")


def delegate(coordinator, nonce):
    asyncio.run(coordinator.listing().delegate(replace(CI, nonce=nonce * 32)))


def review(committee):
    manifest = committee.manifest(options=JobOptions(delegate=WORKLOAD))
    asyncio.run(require_still_delegated(Coordinator(committee), manifest, committee.clock))


def list_workload(committee, how, replaces=""):
    now = committee.clock.now
    entry = {"target": "owner", "subject": WORKLOAD.identity.fingerprint, "reason": "stolen", "at": now}
    body = {"revoked": [], "lifted": [], how: [entry]}
    place = {"cluster_id": committee.roster.cluster_id, "replaces": replaces}
    change = Bulletin("demo", "revocations", 2 if replaces else 1, now, now + DAY, body, **place)
    committee.ledger.enter(sign_bulletin(change, [committee.operator.identity]))
    vouch(committee)
    return change.digest


def test_a_withheld_renewal_does_not_undo_a_lost_removal(committee):
    coordinator = Coordinator(committee)
    delegate(coordinator, "1")
    review(committee)
    coordinator.withhold(delegate, coordinator, "2")
    withhold_decisions(committee)
    assert asyncio.run(coordinator.listing().end_delegation("ci"))
    leave_out_last_change(committee)
    refused(Reason.DELEGATION, review, committee)
    committee.ledger.enter(coordinator.kept[0])
    vouch(committee)
    assert knowing_decided(committee, coordinator.kept[0])
    refused(Reason.DELEGATION, review, committee)
    committee.clock.now += 10
    delegate(coordinator, "3")
    review(committee)


def test_a_workload_stays_revoked_after_a_continuation(committee):
    delegate(Coordinator(committee), "1")
    withhold_decisions(committee)
    list_workload(committee, "revoked")
    refused(Reason.REVOKED, review, committee)
    leave_out_last_change(committee)
    refused(Reason.REVOKED, review, committee)


def test_a_workload_stays_revoked_until_its_lift_is_decided(committee):
    delegate(Coordinator(committee), "1")
    revocation = list_workload(committee, "revoked")
    withhold_decisions(committee)
    list_workload(committee, "lifted", revocation)
    refused(Reason.REVOKED, review, committee)
    committee.close()
    committee.open_all()
    vouch(committee)
    review(committee)


def test_a_team_learns_that_only_its_delegate_can_open_a_held_result(committee):
    team, reviewer = committee.owner, SimpleNamespace(name="hospital", identity=Identity.generate().public)
    lock = SimpleNamespace(job_id="job", grantee=team.name, readers=[team.name], reviewers=[reviewer])
    own = committee.manifest(options=JobOptions(delegate=WORKLOAD), owner_hpke=team.recipient.public)
    refused(Reason.APPROVAL, _shares, lock, "", [], team, own)
    other = replace(own, owner_hpke=RecipientKey.generate(team.recipient.suite).public)
    assert "held for ci" in refused(Reason.DELEGATION, _shares, lock, "", [], team, other).message

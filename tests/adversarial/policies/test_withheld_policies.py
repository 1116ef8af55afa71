"""The coordinator enters the roster that adds a custodian, and withholds the policy that was signed with it."""

import pytest

from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import Reason
from keyquorum_core.joining.documents import CUSTODIANS_POLICY
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import peek_roster
from keyquorum_custodian.trust.review import DocumentReview
from keyquorum_runtime.joining.memory import JoiningStore
from tests.support.boards import founded as hidden
from tests.support.boards.founded import founded, scene
from tests.support.ceremonies import refused
from tests.support.logs import documents
from tests.support.logs.documents import cluster
from tests.support.logs.missed_rosters import restart_with
from tests.support.scenes import changes
from tests.support.scenes.transitions import next_roster, successor, vouch

__all__ = ["cluster", "founded", "scene"]
pytestmark = pytest.mark.slow

ALL, OTHERS = ("ch-1", "is-1", "no-1"), ("is-1", "no-1")


@pytest.fixture(params=["before the removal", "while it is away", "after its return"])
def strict(cluster, request):
    """ch-1 has left and returned. This policy for all others has entered at a time that the coordinator chose."""
    committee, first = cluster.committee, cluster.committee.roster
    for name in OTHERS:
        DocumentReview(committee.nodes[name].config).choose("automatic")
    changes.enter(committee, lax := cluster.policy(custodians=ALL, expires_at=2**40))
    made = cluster.policy("medical", custodians=OTHERS, after=lax, expires_at=2**40)
    if request.param == "before the removal":
        committee.ledger.enter(made)
    next_roster(committee, remove="ch-1")
    if request.param == "while it is away":
        committee.ledger.enter(made)
    vouch(committee)
    (missed := committee.directory("ch-1") / "rosters").mkdir(exist_ok=True)
    (missed / f"{committee.roster.version}.json").write_bytes(committee.roster_envelope)
    committee.roster_envelope = successor(committee, custodians=first.custodians, quorum=first.quorum)
    committee.roster = peek_roster(committee.roster_envelope)
    committee.ledger.enter(committee.roster_envelope)
    restart_with(committee, ALL, committee.roster_envelope)
    if request.param == "after its return":
        committee.ledger.enter(made)
    vouch(committee)
    cluster.clock.now += 3 * documents.DAY
    vouch(committee)
    cluster.node = committee.nodes["ch-1"]
    return made


@pytest.mark.quick
@pytest.mark.sampled(1)
def test_a_returned_custodian_serves_no_replaced_policy(cluster, strict):
    digest = peek_bulletin(strict).digest
    stated = changes.ask(cluster.committee, [Topic("policy")], [digest])
    assert stated.confirmation_as_newest(digest).outcome is ChangeOutcome.IN_FORCE
    assert cluster.ask("medical") is Reason.POLICY
    refused(Reason.POLICY, cluster.node.gate.dry_run().require_ready)
    cluster.enter(cluster.policy(custodians=ALL, after=strict), decided=False)
    assert cluster.ask("medical") is Reason.POLICY
    cluster.decide()
    assert cluster.ask("medical") is None


@pytest.mark.sampled(1)
def test_its_admin_can_install_a_later_policy(cluster, strict):
    cluster.node.bulletins.accept(cluster.policy("medical", replaces=""))
    assert (cluster.ask(), cluster.ask("medical")) == (None, Reason.POLICY)


def test_a_custodian_that_stays_keeps_its_policy(cluster):
    cluster.enter(shared := cluster.policy(custodians=ALL))
    cluster.enter(cluster.policy("medical", custodians=OTHERS, after=shared))
    assert cluster.ask("medical") is None


def test_plans_bring_no_replaced_policy_back_with_a_new_folder_and_new_keys(scene):
    scene.join("custodian", "no-1")
    others = scene.words("de-1", "is-1", "no-1")
    hidden.agree(scene, custodians=others, classifications=["research"])
    scene.enter_signed()
    scene.join("custodian", "ch-1", folder="new")
    JoiningStore(scene.root / "new").trust(scene.request("olga"))
    hidden.agree(scene, custodians=others | {"ch-1": scene.request("new").words}, classifications=["research"])
    scene.enter(scene.board.register.chain[-1].envelope)
    scene.deliver("new", enter=False)
    with scene.custodian("new") as node:
        assert node.policy.in_force()[0].bundle_digest == scene.board.register.accepted[CUSTODIANS_POLICY].digest


def test_a_plans_policy_binds_a_custodian_whose_removal_is_withheld(scene):
    scene.join("custodian", "no-1")
    hidden.agree(scene, custodians=scene.words("de-1", "is-1", "no-1"), classifications=["research"])
    policy = scene.board.register.accepted[CUSTODIANS_POLICY]
    scene.enter(policy.envelope)
    with scene.custodian("ch-1") as node:
        assert node.policy.in_force()[0].bundle_digest == policy.digest

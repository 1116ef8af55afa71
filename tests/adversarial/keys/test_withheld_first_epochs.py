"""Promise: one operator cannot weaken a key, also while the coordinator withholds the key's first certificate."""

import pytest

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.checks import check_commitments
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import COMMITMENTS_TYPE, Commitments
from keyquorum_core.ceremony.plan import NO_EPOCH, PLAN_TYPE
from keyquorum_core.crypto.signing import peek_payload, sign_many
from keyquorum_core.errors import Reason
from tests.support.ceremonies import Make, approve, refused
from tests.support.custodian import save_keys
from tests.support.scenes.changes import enter, show
from tests.support.scenes.promises import open_committee
from tests.support.scenes.transitions import asked, next_roster

pytestmark = pytest.mark.slow

WEAK = KeyPolicy(recoverable=True, retain_seconds=0)


@pytest.fixture
def committee(tmp_path):
    """Two operators must sign."""
    with open_committee(tmp_path) as (made, _):
        made.further_operators.append(save_keys(tmp_path, "per", "operator"))
        next_roster(made, operator_threshold=2)
        show(made)
        yield made


def renewal(committee, digest, policy):
    """One operator orders a fresh epoch after this certificate, and all admins approve."""
    make = Make(committee, committee.plan("new", 3, certificate=digest, policy=policy))
    make.envelope = sign_many([committee.operator.identity], PLAN_TYPE, make.plan.to_payload())
    for name in committee.ids:
        approve(committee, name, make.envelope)
    return make


def first_epoch(committee):
    return Make(committee, committee.plan("new"))


def digest_of(make):
    return peek_certificate(make.certificate).digest


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("policy", "reason"), [(WEAK, Reason.SIGNATURE_MISSING), (KeyPolicy(canary=True), Reason.CANARY)]
)
@pytest.mark.parametrize("is_hidden", [False, True])
def test_a_withheld_first_epoch_gets_no_weaker_successor(committee, policy, reason, is_hidden):
    first = first_epoch(committee).confirm()
    if is_hidden:  # behind a later first epoch that has the weak policy
        first.cancel()
        Make(committee, committee.plan("new", 2, certificate=NO_EPOCH, policy=policy)).confirm()
    refused(reason, renewal, committee, digest_of(first), policy)


@pytest.mark.parametrize("confirmed", ["the first epoch", "its successor"])
def test_a_successor_that_begins_before_the_first_epoch_is_confirmed_does_not_weaken_it(committee, confirmed):
    first = first_epoch(committee).deliver()
    stated = {n: Commitments.parse(peek_payload(each, COMMITMENTS_TYPE, "it")) for n, each in first.commitments.items()}
    second = renewal(committee, check_commitments(first.plan, first.plan.quorum, stated).digest, WEAK).deliver()
    if confirmed == "the first epoch":
        first.confirm()
        refused(Reason.SIGNATURE_MISSING, second.confirm)
    else:
        second.confirm()
        refused(Reason.EXISTS, first.confirm)


def test_the_admin_sees_how_the_threshold_changes_a_withheld_epoch(committee):
    first = first_epoch(committee).confirm()
    second = Make(committee, committee.plan("new", 2, certificate=digest_of(first), policy=WEAK))
    refused(Reason.APPROVAL, second.propose_one, "ch-1")
    (request,) = asked(committee.nodes["ch-1"], "renew")
    assert any(line.startswith("- policy") for line in request.difference)


def test_one_operator_can_order_a_harmless_successor(committee):
    first, policy = first_epoch(committee).confirm(), KeyPolicy(absent_at_most=0)
    second = renewal(committee, digest_of(first), policy).confirm()
    enter(committee, first.certificate)
    enter(committee, second.certificate)
    assert {node.epochs.newest("new").policy for node in committee.nodes.values()} == {policy}

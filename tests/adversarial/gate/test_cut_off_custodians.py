"""Promise: outside the gate too, a custodian acts only on a view of the ledger that others have vouched for lately."""

import secrets

import pytest

from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.statement import Question
from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_custodian.server.calls.statements import state
from keyquorum_protos.v1 import custodian_pb2 as pb
from tests.support.ceremonies import Destroy, Make, Rebuild, refused
from tests.support.keys.epochs import DAY, call, cancel, committee, epochs, five, forbid
from tests.support.logs.documents import cluster
from tests.support.renewing import NEXT, prepared
from tests.support.scenes.changes import enter, show, signed_statements
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import enter_offers, vouch

__all__ = ["cluster", "committee", "five"]
pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("has_read_it", "reason"), [(True, Reason.ROSTER), (False, Reason.LEDGER_UNWITNESSED)])
def test_a_custodian_on_the_old_roster_gives_no_seeds_to_replaced_keys(five, has_read_it, reason):
    old, old_envelope = five.roster, five.roster_envelope
    renewal = prepared(five, "no-1")
    five.close()
    enrol(five, renewal.card.custodian, NEXT)
    five.ledger.enter(five.roster_envelope)
    (five.directory("ch-1") / "roster.json").write_bytes(old_envelope)
    for name in five.ids:
        five.open(name, shown=False)
    enter_offers(five, "no-1")
    vouch(five, five.ids[1:])
    witness = five.nodes["ch-1"].witness
    if has_read_it:
        witness.update(five.ledger.update(witness.size))
    else:
        five.clock.now += 2 * DAY
    repair = Rebuild(five, "key-1", 1, "no-1", ordered_by=OrderedBy.POLICY, roster_digest=old.digest)
    refused(reason, repair.propose_one, "ch-1")


def test_a_custodian_that_is_cut_off_endorses_no_sealing_key(committee):
    node, request = committee.nodes["ch-1"], pb.EndorseRequest(key_id="key-1", epoch=1)
    enter_offers(committee, *committee.ids)  # the import of epoch 1
    committee.clock.now += 2 * DAY
    refused(Reason.LEDGER_UNWITNESSED, call, node, "Endorse", request)
    show(committee)
    assert call(node, "Endorse", request).ByteSize()


def test_the_word_of_custodians_that_are_cut_off_names_no_owner(committee):
    def stated():
        question = Question(secrets.token_hex(16), owner="alice")
        signed = signed_statements(committee, question, None)
        return LedgerStatements(committee.roster, question, signed, {}).fingerprint_of("alice")

    committee.clock.now += 2 * DAY
    refused(Reason.NO_QUORUM, stated)
    show(committee)
    assert stated() == committee.owner.identity.public.fingerprint


def test_a_custodian_names_no_revoked_owner(cluster):
    owner = cluster.committee.owner

    def stated():
        return state(cluster.node, Question(secrets.token_hex(16), owner=owner.name)).owner_fingerprint

    assert stated() == owner.identity.public.fingerprint
    cluster.enter(cluster.change("revocations", cluster.body_revoking("a" * 64, stated())), decided=False)
    assert stated() == ""


@pytest.mark.quick
def test_a_custodian_warns_of_an_approved_erasure_until_it_is_cancelled(committee):
    destroy, node = Destroy(committee, "key-1", 1).approve(), committee.nodes["ch-1"]
    committee.clock.now += 7 * DAY
    assert destroy.id in node.ledger_warnings()[0]
    cancel(committee, destroy.id)
    assert node.ledger_warnings() == []
    refused(Reason.STATE, destroy.propose_one, "ch-1")


def test_a_cancelled_repair_gets_no_seeds(five):
    repair = Rebuild(five, "key-1", 1, "no-1")
    cancel(five, repair.id)
    assert "cancelled" in refused(Reason.STATE, repair.propose_one, "ch-1").message


@pytest.mark.parametrize("consents", ["before the policy", "when cut off for days"])
def test_consents_under_an_earlier_policy_erase_nothing(five, consents):
    rotation = Make.rotate(five, "key-1").confirm()
    enter(five, rotation.certificate)
    if consents == "when cut off for days":
        forbid(five, "destroy", five.ids[1:])
    five.clock.now += max(3 * DAY, rotation.plan.policy.retain_seconds)
    destroy = Destroy(five, "key-1", 1, ordered_by=OrderedBy.POLICY).propose()
    if consents == "before the policy":
        forbid(five, "destroy", five.ids)
    payloads = {name_of(each).digest for each in destroy.consents.values()}
    for digest in payloads:
        enter(five, merge([each for each in destroy.consents.values() if name_of(each).digest == digest]))
    assert epochs(five) == [(1, "retired"), (2, "active")]


def test_consents_under_the_newest_policy_erase_the_epoch(committee):
    forbid(committee, "rotate", committee.ids)
    enter(committee, merge(list(Destroy(committee, "key-1", 1).approve().propose().consents.values())))
    assert epochs(committee) == [(1, "destroyed")]


@pytest.mark.parametrize("step", ["propose", "confirm"])
def test_a_custodian_that_is_cut_off_from_its_policy_rotates_no_key(five, step):
    make = Make.rotate(five, "key-1")
    if step == "confirm":
        make.deliver()
    forbid(five, "rotate", five.ids[1:])
    five.clock.now += 2 * DAY
    error = refused(Reason.LEDGER_UNWITNESSED, getattr(make, f"{step}_one"), "ch-1")
    assert isinstance(error, UnavailableError)  # so the others can go on without it
    vouch(five)
    refused(Reason.POLICY, getattr(make, f"{step}_one"), "ch-1")


def revoke(committee, target, subject, lifetime=900 * DAY):
    now, cluster_id = committee.clock.now, committee.roster.cluster_id
    body = {"revoked": [{"target": target, "subject": subject, "reason": "stolen", "at": now}], "lifted": []}
    change = Bulletin("demo", "revocations", 1, now, now + lifetime, body, cluster_id=cluster_id)
    enter(committee, sign_bulletin(change, [committee.operator.identity]))


def digest_of(committee, target):
    return committee.roster.digest if target == "roster" else committee.nodes["ch-1"].bulletins.digest("policy")


@pytest.mark.parametrize("how", ["expired", "revoked", "revoked by an expired list"])
def test_an_ended_roster_gets_no_seeds_and_no_endorsement(five, how):
    """The coordinator keeps the roster that replaces stolen keys out of the ledger."""
    enter_offers(five, *five.ids)
    if how == "expired":
        five.clock.now = five.roster.expires_at
    else:
        revoke(five, "roster", five.roster.digest, DAY)
        five.clock.now += 0 if how == "revoked" else DAY
    vouch(five)
    reason = Reason.EXPIRED if how == "expired" else Reason.REVOKED
    refused(reason, Rebuild(five, "key-1", 1, "no-1", ordered_by=OrderedBy.POLICY).propose_one, "ch-1")
    refused(reason, call, five.nodes["ch-1"], "Endorse", pb.EndorseRequest(key_id="key-1", epoch=1))


def test_a_revoked_policy_and_an_expired_list_stop_no_repair(five):
    revoke(five, "policy", digest_of(five, "policy"), DAY)
    five.clock.now += DAY
    vouch(five)
    Rebuild(five, "key-1", 1, "no-1", ordered_by=OrderedBy.POLICY).propose_one("ch-1")


@pytest.mark.quick
@pytest.mark.parametrize("target", ["roster", "policy"])
def test_what_is_revoked_permits_no_rotation_and_no_erasure(committee, target):
    make, destroy = Make.rotate(committee, "key-1").deliver(), Destroy(committee, "key-1", 1).approve()
    revoke(committee, target, digest_of(committee, target))
    refused(Reason.REVOKED, destroy.propose_one, "ch-1")
    refused(Reason.REVOKED, make.confirm_one, "ch-1")


@pytest.mark.parametrize("target", ["roster", "policy"])
def test_consents_from_before_a_revocation_erase_nothing(committee, target):
    consents = Destroy(committee, "key-1", 1).approve().propose().consents
    revoke(committee, target, digest_of(committee, target))
    enter(committee, merge(list(consents.values())))
    assert epochs(committee) != [(1, "destroyed")]


@pytest.mark.parametrize("target", ["roster", "policy"])
def test_only_new_consents_erase_an_epoch_after_a_lift(committee, target):
    kept, subject = Destroy(committee, "key-1", 1).approve().propose().consents, digest_of(committee, target)
    revoke(committee, target, subject)
    now, before = committee.clock.now, committee.nodes["ch-1"].bulletins.digest("revocations")
    body = {"revoked": [], "lifted": [{"target": target, "subject": subject, "reason": "found", "at": now}]}
    lift = Bulletin(
        "demo", "revocations", 2, now, now + DAY, body, cluster_id=committee.roster.cluster_id, replaces=before
    )
    enter(committee, sign_bulletin(lift, [committee.operator.identity]), merge(list(kept.values())))
    assert epochs(committee) == [(1, "active")]
    enter(committee, merge(list(Destroy(committee, "key-1", 1).approve().propose().consents.values())))
    assert epochs(committee) == [(1, "destroyed")]


@pytest.mark.parametrize("target", ["roster", "owner"])
def test_another_revocation_between_the_consents_stops_no_erasure(committee, target):
    destroy = Destroy(committee, "key-1", 1).approve()
    destroy.propose_one("ch-1")
    revoke(committee, target, "a" * 64)
    enter(committee, merge(list(destroy.propose().consents.values())))
    assert epochs(committee) == [(1, "destroyed")]


def test_a_certificate_from_before_its_rosters_revocation_activates_nothing(committee):
    certificate = Make.rotate(committee, "key-1").confirm().certificate
    revoke(committee, "roster", committee.roster.digest)
    enter(committee, certificate)
    assert (1, "active") in epochs(committee)
    assert (2, "active") not in epochs(committee)

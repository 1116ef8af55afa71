"""Waiting periods that span rosters, and rosters that wait for a custodian's admin."""

import asyncio
from dataclasses import replace

import pytest
from prometheus_client import CollectorRegistry

from keyquorum_core.changes.waiting import Waited
from keyquorum_core.collateral.bundle import CUSTODIANS, sign_bundle
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from keyquorum_custodian.offload import on_the_spot
from keyquorum_custodian.server.calls.collateral import CollateralService
from keyquorum_custodian.server.calls.data_sets import DataSetCalls
from keyquorum_custodian.trust.roster_files import install, read_next
from keyquorum_protos.v1.collateral_pb2 import CollateralBundle
from keyquorum_protos.v1.custodian_pb2 import EndorseRequest
from tests.adversarial.custodians.test_notices_read_again import SLOTS, keeping, tell, waited
from tests.adversarial.ledger import test_documents_in_ledger as documents
from tests.adversarial.promises import test_epochs_in_the_ledger as epochs
from tests.support.ceremonies import Destroy, Make, Rebuild, refused
from tests.support.scenes.changes import enter, let_ledger_decide
from tests.support.scenes.promises import open_committee
from tests.support.scenes.transitions import (
    DAY,
    add_witness,
    enter_offers,
    knowing_decided,
    next_roster,
    serving,
    successor,
    vouch,
    with_other_operators,
)
from tests.support.vendors.vendor_services import appoint

cluster, committee, five = documents.cluster, epochs.committee, epochs.five


def test_words_that_become_a_quorum_under_a_new_rule_end_the_period(tmp_path):
    with open_committee(tmp_path, 5) as (committee, _):
        let_ledger_decide(committee)
        tell(committee, REGISTER, SLOTS)
        tell(committee, DEREGISTER, SLOTS, ends=False)
        enter(committee, *waited(committee)[:2])
        next_roster(committee, rule={"at_least": 2}, remove="no-1")
        vouch(committee)
        assert serving(committee) == keeping(committee) == set(committee.ids)
        enter_offers(committee, *committee.ids[:2])
        vouch(committee)
        assert (keeping(committee), waited(committee)) == (set(), [])


def test_a_custodian_whose_older_word_enters_last_offers_a_new_one(tmp_path):
    with open_committee(tmp_path, 5) as (committee, _):
        let_ledger_decide(committee)
        tell(committee, REGISTER, SLOTS)
        tell(committee, DEREGISTER, SLOTS, ends=False)
        node = committee.nodes["ch-1"]
        (word,) = node.waiting.offers()
        older = Waited.read(peek_bulletin(word)).sign(node.identity, committee.roster, int(committee.clock()) - 9)
        roster = committee.roster
        later = replace(roster, version=roster.version + 1, previous=roster.digest, first_roster=roster.cluster_id)
        enter(committee, word, older, sign_roster(later, [committee.operator.identity]))
        (again,) = node.waiting.offers()
        assert node.changes.index_of(peek_bulletin(again).digest) is None
        assert node.waiting.offers() == [again]
        enter(committee, again)
        assert node.waiting.offers() == []


# -- a roster that is not installed ------------------------------------------------------------------------------------

lost_power = pytest.mark.parametrize("how", ["replaced", "too few"])


def decide(committee, roster, days=2):
    enter(committee, roster)
    assert knowing_decided(committee, roster) == set(committee.ids)
    committee.clock.now += days * DAY
    enter(committee)


@lost_power
@pytest.mark.parametrize("approved", ["before", "after"])
def test_an_operator_who_has_lost_the_power_gets_no_consent_to_an_erasure(committee, how, approved):
    enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    destroy = Destroy(committee, "key-1", 1)
    if approved == "before":
        destroy.approve()
    decide(committee, with_other_operators(committee, how))
    refused(Reason.ROSTER, destroy.propose_one, "ch-1")
    assert not committee.nodes["ch-1"].ceremonies.approvals.pending()


def test_a_roster_in_the_ledger_stops_running_ceremonies(committee):
    make, repair = Make.rotate(committee, "key-1").deliver(), Rebuild(committee, "key-1", 1, "no-1")
    decide(committee, successor(committee), days=0)
    for step in (make.propose_one, make.share_one, make.confirm_one, repair.propose_one):
        refused(Reason.ROSTER, step, "ch-1")
    make.cancel()


@pytest.mark.parametrize("how", ["replaced", "too few", "enough"])
@pytest.mark.parametrize("admin", ["prompt", "late"])
def test_documents_need_the_operators_of_the_decided_roster(cluster, how, admin):
    cluster.enter(roster := with_other_operators(cluster.committee, how), decided=False)
    assert cluster.ask() is None
    cluster.decide()
    if admin == "late":
        assert (cluster.ask() is None) == (how == "enough")
    cluster.committee.close()
    if admin == "prompt":
        install(read_next(cluster.committee.directory("ch-1"), roster))
    cluster.restart()
    cluster.clock.now += 2 * DAY
    cluster.decide()
    assert cluster.ask() in ((None,) if how == "enough" else (Reason.SIGNATURE, Reason.SIGNATURE_MISSING))


@lost_power
def test_an_operator_who_has_lost_the_power_appoints_no_collateral_signer(committee, how):
    node, signer, operators = committee.nodes["ch-1"], Identity.generate(), [committee.operator.identity]
    service = CollateralService(node.collateral, node.changes, on_the_spot, CollectorRegistry())

    def bring(version):
        now = int(committee.clock())
        made = peek_bulletin(appoint(signer, operators, now, version=version))
        appointment = sign_bulletin(replace(made, cluster_id=committee.roster.cluster_id), operators)
        bundle = sign_bundle(CUSTODIANS, {}, appointment, signer, version=1, now=now)
        asyncio.run(service.Keep(CollateralBundle(envelope=bundle), None))

    bring(1)
    decide(committee, with_other_operators(committee, how))
    with pytest.raises(RefusedError, match="SIGNATURE"):
        bring(2)


def test_no_key_of_a_removed_custodian_is_endorsed(five):
    enter(five, Make.rotate(five, "key-1").confirm().certificate)
    calls, request = DataSetCalls(), EndorseRequest(key_id="key-1", epoch=2)
    calls._node, calls._work = five.nodes["ch-1"], on_the_spot
    asyncio.run(calls.Endorse(request, None))
    decide(five, successor(five, custodians=five.roster.custodians[:4], quorum={"at_least": 2}))
    assert serving(five) == set(five.ids[:4])
    refused(Reason.QUORUM_RULE, asyncio.run, calls.Endorse(request, None))


def test_a_removed_witness_keeps_no_custodian_going(five):
    next_roster(five, witnesses=(add_witness(five),))
    vouch(five, keys=["w1"])
    five.ledger.enter(successor(five, independent=(), witnesses_needed=0))
    vouch(five, keys=["w1"])
    five.clock.now += 2 * DAY
    vouch(five, five.ids[:3], keys=["w1"])
    assert not serving(five)
    vouch(five)
    assert serving(five) == set(five.ids)

"""Waiting periods that span rosters, and rosters that wait for a custodian's admin."""

import asyncio
import shutil
from dataclasses import replace

import pytest
from prometheus_client import CollectorRegistry

from keyquorum_core.changes.waiting import Waited
from keyquorum_core.collateral.bundle import CUSTODIANS, sign_bundle
from keyquorum_core.crypto.signing import Identity, merge
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import peek_roster, sign_roster
from keyquorum_core.times import moment
from keyquorum_custodian.dry_runs.evaluation import Judge
from keyquorum_custodian.dry_runs.expiries import ends, obstacle
from keyquorum_custodian.offload import on_the_spot
from keyquorum_custodian.server.calls.collateral import CollateralStoreService
from keyquorum_custodian.server.calls.data_sets import DataSetCalls
from keyquorum_custodian.trust.roster_files import install, read_next
from keyquorum_protos.v1.collateral_pb2 import CollateralBundle
from keyquorum_protos.v1.custodian_pb2 import EndorseRequest
from tests.support.ceremonies import Destroy, Make, Rebuild, refused
from tests.support.custodian import new_roster
from tests.support.keys import epochs
from tests.support.keys.epochs import committee, five
from tests.support.keys.notices import SLOTS, keeping, tell, waited
from tests.support.logs.documents import cluster
from tests.support.scenes.changes import enter
from tests.support.scenes.promises import open_committee
from tests.support.scenes.transitions import (
    DAY,
    add_witness,
    approve,
    continue_log,
    enter_offers,
    knowing_decided,
    next_roster,
    serving,
    successor,
    vouch,
    with_other_operators,
    withhold_decisions,
)
from tests.support.vendors.vendor_services import appoint

__all__ = ["cluster", "committee", "five"]
pytestmark = pytest.mark.slow


def test_words_that_become_a_quorum_under_a_new_rule_end_the_period(tmp_path):
    with open_committee(tmp_path, 5) as (committee, _):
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


def decide(committee, roster):
    enter(committee, roster)
    assert knowing_decided(committee, roster) == set(committee.ids)
    committee.clock.now += DAY // 2
    enter(committee)


@pytest.mark.sampled(1)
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


@pytest.mark.sampled(1)
@lost_power
@pytest.mark.parametrize("last", ["before the roster", "when cut off for days"])
def test_consents_under_an_earlier_roster_erase_nothing(five, how, last):
    *others, late = five.ids
    destroy = Destroy(five, "key-1", 1).approve()
    for name in five.ids if last == "before the roster" else others:
        destroy.propose_one(name)
    five.ledger.enter(roster := with_other_operators(five, how))
    vouch(five, others)
    assert knowing_decided(five, roster) == set(others)
    five.clock.now += 3 * DAY
    consents = destroy.consents | {late: five.nodes[late].ceremonies.propose(destroy.envelope).statement}
    enter(five, merge(list(consents.values())))
    assert [epochs.epochs(five, name) for name in five.ids] == [[(1, "active")]] * 5


@pytest.mark.quick
def test_a_roster_in_the_ledger_stops_running_ceremonies(committee):
    make, repair = Make.rotate(committee, "key-1").deliver(), Rebuild(committee, "key-1", 1, "no-1")
    enter(committee, successor(committee))
    for step in (make.propose_one, make.share_one, make.confirm_one, repair.propose_one):
        refused(Reason.ROSTER, step, "ch-1")
    make.cancel()


@pytest.mark.sampled(1)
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
    cluster.clock.now += DAY // 2
    cluster.decide()
    assert cluster.ask() in ((None,) if how == "enough" else (Reason.SIGNATURE, Reason.SIGNATURE_MISSING))


@pytest.mark.quick
@pytest.mark.sampled(1)
@lost_power
@pytest.mark.parametrize("during_the_call", [False, True])
def test_an_operator_who_has_lost_the_power_appoints_no_collateral_signer(committee, how, during_the_call):
    node, signer, operators = committee.nodes["ch-1"], Identity.generate(), [committee.operator.identity]
    waiting = []

    async def work(function, *arguments):
        if waiting:
            decide(committee, waiting.pop())
        return function(*arguments)

    service = CollateralStoreService(
        node.collateral, node.issuer_keys, node.sources, work, CollectorRegistry(), lambda: None
    )

    def bring(version):
        now = int(committee.clock())
        made = peek_bulletin(appoint(signer, operators, now, version=version))
        appointment = sign_bulletin(replace(made, cluster_id=committee.roster.cluster_id), operators)
        bundle = sign_bundle(CUSTODIANS, {}, appointment, signer, version=1, now=now)
        asyncio.run(service.Keep(CollateralBundle(envelope=bundle), None))

    bring(1)
    waiting.append(with_other_operators(committee, how))
    if not during_the_call:
        decide(committee, waiting.pop())
    with pytest.raises(RefusedError, match="SIGNATURE"):
        bring(2)


def test_no_key_of_a_removed_custodian_is_endorsed(five):
    enter(five, Make.rotate(five, "key-1").confirm().certificate)
    calls, request = DataSetCalls(), EndorseRequest(key_id="key-1", epoch=2)
    calls._node, calls._work = five.nodes["ch-1"], on_the_spot
    asyncio.run(calls.Endorse(request, None))
    decide(five, successor(five, custodians=five.roster.custodians[:4], quorum={"at_least": 2}))
    assert "ch-1" in serving(five)
    refused(Reason.QUORUM_RULE, asyncio.run, calls.Endorse(request, None))


def test_a_removed_witness_keeps_no_custodian_going(five):
    next_roster(five, witnesses=(add_witness(five),))
    vouch(five, keys=["w1"])
    five.ledger.enter(successor(five, independent=(), witnesses_needed=0))
    vouch(five, keys=["w1"])
    five.clock.now += 2 * DAY
    vouch(five, five.ids[:3], keys=["w1"])
    assert not serving(five)
    five.ledger.fill(1)
    vouch(five, five.ids[:3], keys=["w1"])
    assert five.nodes["ch-1"].changes.committed_size < five.ledger.size
    vouch(five)
    assert five.nodes["ch-1"].changes.committed_size == five.ledger.size


def with_last_custodian(committee, **changes):
    *others, last = committee.roster.custodians
    return successor(committee, custodians=(*others, replace(last, **changes)))


def another_certificate(committee):
    return committee.roster.custodians[0].tls_certificate


WITHDRAWING = {
    "operator": lambda five: with_other_operators(five, "replaced"),
    "threshold": lambda five: with_other_operators(five, "too few"),
    "coordinator": lambda five: successor(five, coordinator_tls=(another_certificate(five),)),
    "rule": lambda five: successor(five, quorum={"at_least": 2}),
    "committee": lambda five: successor(five, committee="other"),
    "custodian": lambda five: successor(five, custodians=five.roster.custodians[:4], quorum={"at_least": 2}),
    "identity": lambda five: with_last_custodian(five, identity=Identity.generate().public),
    "jurisdiction": lambda five: with_last_custodian(five, jurisdiction="SE"),
}
ADDING = {
    "dates": lambda five: successor(five, expires_at=five.roster.expires_at + DAY),
    "operator": lambda five: with_other_operators(five, "enough"),
    "coordinator": lambda five: successor(
        five, coordinator_tls=(*five.roster.coordinator_tls, another_certificate(five))
    ),
    "address": lambda five: with_last_custodian(five, address="moved.example:1"),
    "certificate": lambda five: with_last_custodian(five, tls_certificate=another_certificate(five)),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("what", WITHDRAWING)
def test_a_roster_that_withdraws_something_stops_a_late_custodian_after_a_day(five, what):
    vouch(five)
    end = five.clock.now + DAY
    decide(five, WITHDRAWING[what](five))
    assert [each.at for each in ends(five.nodes["ch-1"]) if "install roster" in each.what] == [end + 1]
    assert any(f"stop after {moment(end)}" in each for each in five.nodes["ch-1"].warnings())
    five.clock.now = end
    vouch(five)
    assert serving(five) == set(five.ids)
    five.clock.now += 1
    five.close()
    five.open_all()
    assert not vouch(five)
    assert not serving(five)
    with pytest.raises(RefusedError, match="has not installed"):
        five.nodes["ch-1"].reader.require_current(five.clock.now)
    assert "has not accepted roster" in obstacle(five.nodes["ch-1"])
    assert any("have stopped" in each for each in five.nodes["ch-1"].warnings())
    assert not five.nodes["ch-1"].rosters.follow()
    approve(five.nodes["ch-1"], "roster")
    assert five.nodes["ch-1"].rosters.follow()
    five.close()
    five.open_all()
    vouch(five)
    assert serving(five) == {"ch-1"}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("what", ADDING)
def test_a_roster_that_only_adds_stops_no_late_custodian(five, what):
    decide(five, ADDING[what](five))
    five.clock.now += 2 * DAY
    vouch(five)
    assert serving(five) == set(five.ids)
    assert not [each for each in ends(five.nodes["ch-1"]) if "roster" in each.what]


def test_late_custodians_serve_again_once_the_withdrawal_is_undone_and_decided(five):
    decide(five, mistake := WITHDRAWING["rule"](five))
    five.clock.now += 2 * DAY
    before = peek_roster(mistake)
    undone = replace(before, version=before.version + 1, previous=before.digest, quorum=five.roster.quorum)
    five.ledger.enter(sign_roster(undone, [five.operator.identity]))
    vouch(five, five.ids[:2])
    assert not serving(five)
    vouch(five)
    assert serving(five) == set(five.ids)


def test_the_calendar_has_the_earlier_end_of_a_waiting_roster(five):
    end = five.clock.now + 3 * DAY
    decide(five, successor(five, expires_at=end))
    assert [each.at for each in ends(five.nodes["ch-1"]) if "roster" in each.what] == [end]
    assert Judge(five.nodes["ch-1"]).any_key().until == end


# -- two rosters of one version ----------------------------------------------------------------------------------------


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("in_ledger", "installed"), [(1, 1), (1, 3), (2, 1)])
@pytest.mark.parametrize("read", ["before", "after"])
def test_no_custodian_serves_beside_a_rival_of_its_roster(five, in_ledger, installed, read):
    roster = peek_roster(WITHDRAWING["identity"](five))
    for _ in range(in_ledger):
        five.ledger.enter(sign_roster(roster, [five.operator.identity]))
        roster = replace(roster, version=roster.version + 1, previous=roster.digest)
    if read == "before":
        withhold_decisions(five)
        vouch(five)
    for _ in range(installed):
        next_roster(five, entered=False)
    five.clock.now += 2 * DAY
    refusals = vouch(five)
    assert not serving(five)
    assert [each.reason for each in refusals.values()] == [Reason.ROSTER] * 5
    assert any("two rosters" in each for each in five.nodes["ch-1"].ledger_warnings())
    assert "two rosters" in obstacle(five.nodes["ch-1"])


def test_a_void_rival_stops_no_custodian(committee):
    rival = with_other_operators(committee, "replaced")
    committee.ledger.enter(sign_roster(peek_roster(rival), [Identity.generate()]))
    next_roster(committee, entered=False)
    assert not vouch(committee)
    enter(committee, committee.roster_envelope, rival)
    committee.clock.now += 2 * DAY
    assert not vouch(committee)
    assert serving(committee) == set(committee.ids)


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("log", ["the same", "another"])
def test_a_rival_of_a_decided_roster_is_refused_and_the_decided_one_still_works(committee, log):
    decide(committee, decided := successor(committee, expires_at=committee.roster.expires_at + DAY))
    committee.close()
    new_roster(committee, log_key=LogSigner.generate("demo/other").keys if log == "another" else None)
    for name in committee.ids:
        with pytest.raises(RefusedError, match="has committed another roster"):
            committee.open(name, shown=False)
        (committee.directory(name) / "roster.json").write_bytes(decided)
        assert committee.open(name, shown=False).roster == peek_roster(decided)
    committee.clock.now += 2 * DAY
    assert not vouch(committee)
    assert serving(committee) == set(committee.ids)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("read", ["before", "after"])
def test_a_continuation_leaves_out_a_rival_that_was_undecided_at_the_installation(committee, read):
    rival, changes = with_other_operators(committee, "enough"), sorted(committee.ledger.contents)
    committee.ledger.enter(rival)
    if read == "before":
        withhold_decisions(committee)
        vouch(committee)
    next_roster(committee, entered=False)
    installed = committee.roster_envelope
    vouch(committee, keys=committee.ids if read == "before" else ())
    assert not knowing_decided(committee, rival)
    continue_log(committee, committee.ledger.checkpoint().checkpoint, changes, entered=False)
    for roster in (installed, committee.roster_envelope):
        committee.ledger.enter(roster)
    vouch(committee)
    for node in committee.nodes.values():
        approve(node, "continuation")
    committee.clock.now += 2 * DAY
    assert not vouch(committee)
    assert serving(committee) == knowing_decided(committee, committee.roster_envelope) == set(committee.ids)


def test_the_others_replace_a_custodian_that_has_installed_a_rival(committee):
    rival, (*others, deceived) = with_other_operators(committee, "enough"), committee.ids
    committee.close()
    install(read_next(committee.directory(deceived), rival))
    node = committee.open(deceived, shown=False)
    new_roster(committee)
    committee.ledger.enter(committee.roster_envelope)
    for name in others:
        committee.open(name, shown=False)
    assert (node.roster, set(vouch(committee))) == (peek_roster(rival), {deceived})
    committee.close()
    shutil.rmtree(committee.directory(deceived))
    next_roster(committee, replace=deceived)
    vouch(committee)
    for name in others:
        approve(committee.nodes[name], "lost-custodian")
    committee.clock.now += 2 * DAY
    vouch(committee)
    assert serving(committee) == set(committee.ids)


def test_a_failed_write_does_not_make_a_kept_roster_the_ledgers(committee):
    changes = sorted(committee.ledger.contents)
    withhold_decisions(committee)
    enter(committee, with_other_operators(committee, "enough"))
    continue_log(committee, committee.ledger.checkpoint().checkpoint, changes)
    vouch(committee)
    approve(node := committee.nodes["ch-1"], "continuation")
    vouch(committee)
    node.changes.load()
    assert node.changes.roster == committee.roster

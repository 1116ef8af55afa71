"""A coordinator that claims a lost ledger removes no release and no change without the custodians' admins."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest
from prometheus_client import CollectorRegistry

from keyquorum_core.changes.approvals import Approval, Asker
from keyquorum_core.changes.delegations import ACTIONS, Delegation, Delegations
from keyquorum_core.changes.owners import CipherValue, DataSetValue, JobCancellation, ListedGrant, cleared, ended
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import Identity, sign
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.entries.successor_ledger import SuccessorLedgerEntry, continue_from
from keyquorum_core.entries.types import Run
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.revocations import NOTHING
from keyquorum_custodian.decide.collateral import appointment_in
from keyquorum_custodian.decide.release.approvals import Approvers
from keyquorum_custodian.ledger.store import LedgerStore
from keyquorum_custodian.server.calls.collateral import CollateralStoreService
from keyquorum_custodian.server.calls.ledger_copies import LedgerCopiesService
from keyquorum_protos.v1.collateral_pb2 import CollateralBundle
from keyquorum_protos.v1.ledger_copies_pb2 import NewestRequest
from tests.support import ceremonies
from tests.support.bed.committee import found_committee
from tests.support.custodian import new_roster
from tests.support.keys.drills import following
from tests.support.ledger import MemoryLog
from tests.support.logs.continuations import (
    GRANT,
    committee,
    last,
    leave_out_last_change,
    lose_changes_after,
    revoke,
    withdrawal,
)
from tests.support.scenes.changes import ask, owners_change
from tests.support.scenes.transitions import (
    DAY,
    FIVE,
    Clock,
    approve,
    asked,
    continue_log,
    enter_offers,
    knowing_decided,
    next_roster,
    serving,
    vouch,
    withhold_decisions,
)
from tests.support.vendors.vendor_services import appoint

__all__ = ["committee"]
pytestmark = pytest.mark.slow


def test_an_honest_continuation_keeps_the_state_and_needs_no_approval(committee):
    change, history = revoke(committee), committee.nodes["ch-1"].changes.history
    continue_log(committee, last(committee.ledger), committee.ledger.contents)
    assert not vouch(committee)
    assert serving(committee) == knowing_decided(committee, change) == set(committee.ids)
    assert len(ask(committee, history=history).current) == 3
    assert not any(asked(node, "continuation") or node.witness.alarms() for node in committee.nodes.values())


@pytest.mark.quick
@pytest.mark.sampled(2)
@pytest.mark.parametrize("lie", ["shorter", "another root", "padded", "another log"])
def test_a_continuation_that_hides_releases_is_neither_cosigned_nor_used(committee, lie):
    old = committee.ledger
    published, fork = last(old), old.fork(old.size)
    old.fill(5)
    vouch(committee)
    fork.fill(9 if lie == "padded" else 4)
    if lie == "another log":
        old.signer = type(old.signer).generate("demo/other")
    continue_log(committee, {"shorter": published, "another log": last(old)}.get(lie, last(fork)), old.contents)
    refused = vouch(committee)
    assert {name: each.reason for name, each in refused.items()} == dict.fromkeys(committee.ids, Reason.LEDGER_ROLLBACK)
    assert refused["ch-1"].details["alarm"] == "rollback"  # an honest coordinator enters this in the new ledger
    assert ("cannot compare them" in refused["ch-1"].actual) is (lie == "padded")
    vouch(committee, keys=committee.ids)  # even if all custodians' keys cosign it
    assert not knowing_decided(committee, committee.roster_envelope)
    assert not serving(committee)
    assert not ask(committee).valid
    assert any("NEW LEDGER IS REFUSED" in each for each in committee.nodes["ch-1"].warnings())
    committee.close()
    committee.open("ch-1", shown=False)
    assert vouch(committee)


@pytest.mark.quick
@pytest.mark.sampled(2)
@pytest.mark.parametrize("lie", ["no first leaf", "no continuation", "no old checkpoint"])
def test_a_new_log_that_cannot_be_compared_with_the_old_one_is_refused(committee, lie, monkeypatch):
    old = committee.ledger
    if lie == "no continuation":
        monkeypatch.setattr(SuccessorLedgerEntry, "to_bytes", lambda _: b"another leaf")
    continue_log(committee, last(old), old.contents)
    node = committee.nodes["ch-1"]
    if lie == "no first leaf":
        ceremonies.refused(Reason.LEDGER_UNWITNESSED, node.commits.require)
        return
    if lie == "no old checkpoint":
        monkeypatch.setattr(LedgerStore, "newest", lambda *_: None)
    refusal = vouch(committee, ["ch-1"])["ch-1"]
    assert (refusal.reason, refusal.actual[:29]) == (Reason.LEDGER_ROLLBACK, "its first entry does not name")


@pytest.mark.quick
def test_an_approval_holds_for_one_custodian_which_keeps_the_evidence(committee):
    old = committee.ledger
    published = last(old)
    old.fill(5)
    vouch(committee)
    continue_log(committee, published, old.contents)
    vouch(committee)
    node = committee.nodes["ch-1"]
    assert f"after {published.size} entries" in approve(node, "continuation").difference[0]
    assert set(vouch(committee)) == {"is-1", "no-1"}
    (evidence,) = node.witness.alarms()
    assert evidence.known.startswith(last(old).text())
    assert not node.witness.open_alarms


def test_a_second_continuation_does_not_hide_what_the_first_one_lost(committee):
    published = last(committee.ledger)
    committee.ledger.fill(5)
    vouch(committee)
    continue_log(committee, published, committee.ledger.contents)
    vouch(committee)
    continue_log(committee, last(committee.ledger), committee.ledger.contents)
    assert set(vouch(committee)) == set(committee.ids)


def test_a_second_continuation_does_not_replace_the_approval_for_a_lost_custodian(committee):
    for name in ("se-1", "se-2"):
        next_roster(committee, add=(name, "SE"))
        vouch(committee)
    for name in ("se-1", "se-2"):
        continue_log(committee, last(committee.ledger), committee.ledger.contents, remove=name)
        assert not vouch(committee, ["ch-1"], ["is-1"])
    vouch(committee, ["ch-1"], ["is-1", "no-1"])
    assert not knowing_decided(committee, committee.roster_envelope)
    approve(committee.nodes["ch-1"], "lost-custodian")
    vouch(committee, ["ch-1"], ["is-1", "no-1"])
    assert knowing_decided(committee, committee.roster_envelope) == {"ch-1"}


def test_a_continuation_that_drops_a_revocation_does_not_undo_it_even_with_approval(committee):
    owner, held = committee.owner.identity.public, withdrawal(committee, service="api")
    committee.clock.now += 10
    withhold_decisions(committee)
    change = revoke(committee)
    running_hash = committee.nodes["ch-1"].changes.newest(cleared(owner, "alice", "api")).value
    continue_log(committee, last(committee.ledger), list(committee.ledger.contents)[:-1])
    assert set(vouch(committee)) == set(committee.ids)
    for node in committee.nodes.values():
        assert any("lacks a change of withdrawal" in each for each in approve(node, "continuation").difference)
    assert not vouch(committee)
    committee.ledger.enter(held)  # an older withdrawal, which ends fewer services
    committee.close()
    committee.open_all()
    node = committee.nodes["ch-1"]
    assert node.changes.has(ended(owner, GRANT))
    assert node.changes.restricting(cleared(owner, "alice", "api"))[-1].value == running_hash
    assert node.changes.committed(ended(owner, GRANT)) is None
    enter_offers(committee, "ch-1")
    vouch(committee)
    assert knowing_decided(committee, change) == set(committee.ids)


def test_lost_changes_that_a_coordinator_has_padded_are_offered_in_parts(committee, monkeypatch):
    page = 64 << 10
    monkeypatch.setattr(f"{LedgerCopiesService.__module__}.PAGE_BYTES", page)
    withhold_decisions(committee)
    decided, change = list(committee.ledger.contents), None
    for subject in "abcdef":
        change = following(committee, change, subject * 64)
        committee.ledger.enter(change.ljust(page * 3 // 4))
        vouch(committee)
    continue_log(committee, last(committee.ledger), decided)
    vouch(committee)
    for node in committee.nodes.values():
        approve(node, "continuation")
    vouch(committee)
    service = LedgerCopiesService(committee.nodes["ch-1"], None)
    for _ in range(6):
        answer = asyncio.run(service.Newest(NewestRequest(offers=True), None))
        size = answer.ByteSize()
        assert size <= 2 * page
        for each in answer.offers:
            committee.ledger.enter(each)
        vouch(committee)
    assert knowing_decided(committee, change) == set(committee.ids)


def test_a_kept_withdrawal_does_not_hide_a_later_one_from_before_the_approval(committee):
    withhold_decisions(committee)
    revoke(committee)
    committee.clock.now += 10
    later = withdrawal(committee, service="api")
    continue_log(committee, last(committee.ledger), list(committee.ledger.contents)[:-1])
    committee.ledger.enter(later)
    committee.clock.now += 10
    vouch(committee)
    node = committee.nodes["ch-1"]
    approve(node, "continuation")
    vouch(committee)
    in_log, _ = node.changes.restricting(cleared(committee.owner.identity.public, "alice", "api"))
    assert in_log.content == later


def test_a_change_that_a_kept_one_hides_is_named_before_it_is_decided(committee):
    earlier = withdrawal(committee, service="api")
    committee.clock.now += 10
    withhold_decisions(committee)
    revoke(committee)
    continue_log(committee, last(committee.ledger), list(committee.ledger.contents)[:-1])
    committee.ledger.enter(earlier)
    vouch(committee)
    approve(committee.nodes["ch-1"], "continuation")
    vouch(committee)
    assert ask(committee).valid["ch-1"].held_back == (name_of(earlier).digest,)


def raise_the_oldest_epoch_twice(committee):
    owner = committee.owner
    about = {"owner": owner.name, "identity": owner.identity.public, "key_id": "key-1", "name": "cards"}
    withhold_decisions(committee)
    for oldest in (2, 3):
        value = CipherValue(**about, oldest=oldest)
        committee.ledger.enter(owners_change(committee, owner.identity, value))
        vouch(committee)
    return value


def test_statements_name_a_value_that_was_left_out(committee):
    value = raise_the_oldest_epoch_twice(committee)
    assert not ask(committee, [value.topic]).is_left_out(value.topic)
    continue_log(committee, last(committee.ledger), list(committee.ledger.contents)[:-1])
    vouch(committee)
    for node in committee.nodes.values():
        shown = " ".join(approve(node, "continuation").difference)
        assert "can bring back" in shown
        assert "keeps only the changes that it has read" in shown
    vouch(committee)
    statements = ask(committee, [value.topic])
    assert (statements.newest(value.topic).value, statements.latest(value.topic).value) == ("2", "3")
    assert statements.is_left_out(value.topic)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("second", ["older", "later"])
def test_a_second_continuation_keeps_the_later_of_two_lost_withdrawals(committee, second):
    older = withdrawal(committee, service="api")
    committee.clock.now += 10
    withhold_decisions(committee)
    revoke(committee)
    leave_out_last_change(committee)
    if second == "later":
        committee.clock.now += 10
    withhold_decisions(committee)
    committee.ledger.enter(older if second == "older" else withdrawal(committee, service="api"))
    vouch(committee)
    leave_out_last_change(committee)
    mark = cleared(committee.owner.identity.public, "alice", "api")
    for node in committee.nodes.values():
        assert (
            max(peek_bulletin(each.content).issued_at for each in node.changes.restricting(mark)) == committee.clock.now
        )


def test_a_second_continuation_does_not_exchange_a_kept_value_for_the_one_before(committee):
    value = raise_the_oldest_epoch_twice(committee)
    for decided in (False, True):
        leave_out_last_change(committee, decided=decided)
        assert ask(committee, [value.topic]).latest(value.topic).value == "3"


def test_a_second_continuation_does_not_bring_back_a_kept_value_that_its_signer_has_replaced(committee):
    value = replace(raise_the_oldest_epoch_twice(committee), oldest=1)
    leave_out_last_change(committee)
    committee.clock.now += 10
    in_log = ask(committee, [value.topic]).newest(value.topic).digest
    committee.ledger.enter(owners_change(committee, committee.owner.identity, value, replaces=in_log))
    vouch(committee)
    continue_log(committee, last(committee.ledger), committee.ledger.contents)
    assert not vouch(committee, ["ch-1"])
    assert [each.value for each in committee.nodes["ch-1"].changes.restricting(value.topic)] == ["1"]
    vouch(committee)
    assert ask(committee, [value.topic]).latest(value.topic).value == "1"


def signs(committee, value):
    """The owner's change after the one in the log, a little later."""
    committee.clock.now += 10
    in_log = ask(committee, [value.topic]).newest(value.topic).digest
    committee.ledger.enter(owners_change(committee, committee.owner.identity, value, replaces=in_log))
    vouch(committee)


def warns(committee):
    return any("the new ledger lacks" in each for each in committee.nodes["ch-1"].ledger_warnings())


def granting(committee, digest, *ids):
    owner, now = committee.owner, committee.clock.now
    grants = tuple(ListedGrant(each, "bob", now, now + DAY, "", ()) for each in ids)
    return DataSetValue(owner=owner.name, identity=owner.identity.public, name="d", digest=digest * 32, grants=grants)


def test_the_warning_ends_with_a_repeated_push_although_its_marks_are_other_ones(committee):
    withhold_decisions(committee)
    earlier = dict(committee.ledger.contents)
    signs(committee, granting(committee, "aa", GRANT))
    signs(committee, granting(committee, "aa"))
    lose_changes_after(committee, earlier)
    assert warns(committee)
    signs(committee, granting(committee, "bb"))
    assert not warns(committee)
    assert committee.nodes["ch-1"].changes.has(ended(committee.owner.identity.public, GRANT))


@pytest.mark.parametrize("can_be_repeated", [False, True])
def test_the_warning_ends_after_a_month_only_if_no_one_can_repeat_the_change(committee, can_be_repeated):
    withhold_decisions(committee)
    earlier = dict(committee.ledger.contents)
    value = JobCancellation(owner=committee.owner.name, identity=committee.owner.identity.public, job="a" * 26)
    signs(committee, value := granting(committee, "aa") if can_be_repeated else value)
    lose_changes_after(committee, earlier)
    committee.clock.now += 29 * DAY
    assert warns(committee)
    committee.clock.now += 2 * DAY
    assert warns(committee) is can_be_repeated
    assert committee.nodes["ch-1"].changes.has(value.topic)


def test_the_warning_stays_while_the_new_log_lists_a_grant_that_a_lost_change_has_ended(committee):
    signs(committee, value := granting(committee, "aa", GRANT))
    withhold_decisions(committee)
    earlier = dict(committee.ledger.contents)
    signs(committee, granting(committee, "aa"))
    lose_changes_after(committee, earlier)
    signs(committee, value)
    assert warns(committee)
    signs(committee, granting(committee, "aa"))
    assert not warns(committee)


@pytest.mark.parametrize("refusal", ["", "no"])
def test_the_warning_about_a_lost_approval_ends_with_its_request_but_not_that_about_a_refusal(committee, refusal):
    owner, earlier = committee.owner, dict(committee.ledger.contents)
    about = {"request": "ab" * 32, "scope": "cd" * 32, "reason": "why", "not_after": committee.clock.now + 100}
    withhold_decisions(committee)
    signs(committee, Approval(owner=owner.name, identity=owner.identity.public, refusal=refusal, **about))
    lose_changes_after(committee, earlier)
    assert warns(committee)
    committee.ledger.enter(withdrawal(committee, service="other"), at=committee.clock.now + DAY)
    vouch(committee)
    assert warns(committee), "the coordinator chooses the ledger's time"
    committee.clock.now += 100
    revoke(committee)
    assert warns(committee) is bool(refusal)


def revocations(committee, job):
    """A first list, in which the operators revoke one job."""
    now, entry = committee.clock.now, {"target": "job", "subject": job, "reason": "stolen", "at": 1}
    body, cluster_id = {"revoked": [entry], "lifted": []}, committee.roster.cluster_id
    change = Bulletin(committee.cluster, "revocations", 1, now, now + DAY, body, cluster_id=cluster_id)
    return sign_bulletin(change, [committee.operator.identity])


@pytest.mark.parametrize("cosigned", [True, False])
def test_a_kept_list_of_revocations_and_the_one_of_the_new_log_both_apply(committee, cosigned):
    lost, other = "a" * 26, "b" * 26
    withhold_decisions(committee)
    committee.ledger.enter(revocations(committee, lost))
    if cosigned:
        vouch(committee)
    else:
        for node in committee.nodes.values():
            node.witness.update(committee.ledger.update(node.witness.size))
    leave_out_last_change(committee)
    committee.ledger.enter(revocations(committee, other))
    vouch(committee)
    for node in committee.nodes.values():
        assert node.revocations.current().revoked.keys() == {("job", lost), ("job", other)}


@pytest.mark.quick
@pytest.mark.sampled(2)
@pytest.mark.parametrize("versions", [(2, 3), (3, 2), (2, 2)])
def test_no_collateral_signer_counts_while_the_logs_disagree(committee, versions):
    operators, place = [committee.operator.identity], {"cluster": "demo", "cluster_id": committee.roster.cluster_id}
    made = (appoint(Identity.generate(), operators, committee.clock.now, version=each) for each in versions)
    lost, other = (sign_bulletin(replace(peek_bulletin(each), **place), operators) for each in made)
    withhold_decisions(committee)
    committee.ledger.enter(lost)
    vouch(committee)
    leave_out_last_change(committee)
    committee.ledger.enter(other)
    vouch(committee)
    node = committee.nodes["ch-1"]
    service = CollateralStoreService(
        node.collateral, node.issuer_keys, node.sources, None, CollectorRegistry(), lambda: None
    )
    with pytest.raises(KeyquorumError, match="must appoint one again"):
        asyncio.run(service.Keep(CollateralBundle(envelope=sign(Identity.generate(), "a bundle", b"{}")), None))
    assert "must appoint one again" in asyncio.run(service.Keep(CollateralBundle(), None)).warnings[0]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("removal", ["undecided", "lost too"])
def test_a_kept_list_of_delegations_does_not_hide_the_removal_of_a_member(committee, removal):
    owner, team, now = committee.owner, Identity.generate(), committee.clock.now
    about = {"name": owner.name, "fingerprint": owner.identity.public.fingerprint, "nonce": GRANT}
    member = Delegation(**about, actions=tuple(sorted(ACTIONS)), not_after=now + DAY)
    value = Delegations(owner="team", identity=team.public, delegations=(member,))

    def require():
        node, signed = committee.nodes["ch-1"], SimpleNamespace(owner="team", owner_identity=team.public)
        delegates = node.gate.checks.delegates
        delegates.require(signed, Delegate(owner.name, owner.identity.public), NOTHING, now)

    committee.ledger.enter(first := owners_change(committee, team, value))
    vouch(committee)
    withhold_decisions(committee)
    removes = owners_change(committee, team, replace(value, delegations=()))
    committee.ledger.enter(owners_change(committee, team, value))
    vouch(committee)
    leave_out_last_change(committee)
    require()
    assert peek_bulletin(removes).replaces == name_of(first).digest
    withhold_decisions(committee)
    committee.ledger.enter(removes)
    if removal == "undecided":
        vouch(committee, ["ch-1"], [])
    else:
        vouch(committee)
        leave_out_last_change(committee)
    ceremonies.refused(Reason.DELEGATION, require)


def test_a_kept_mark_of_a_replaced_approval_does_not_hide_its_refusal(committee):
    owner, now, asker = committee.owner, committee.clock.now, Asker("bob", "", Identity.generate().public)
    about = {"owner": owner.name, "identity": owner.identity.public, "request": "11" * 32}
    first = Approval(**about, scope=asker.for_document("ab" * 32), reason="audit", not_after=now + DAY)
    withhold_decisions(committee)
    for each in (first, replace(first, request="22" * 32)):
        committee.ledger.enter(owners_change(committee, owner.identity, each))
        vouch(committee)
    leave_out_last_change(committee)
    sources, job = committee.nodes["ch-1"].sources, SimpleNamespace(key="key-1", classification="internal")
    approvers = Approvers(lambda _: owner.identity.public, NOTHING, asker, asker.identity, "ab" * 32, now)
    committee.ledger.enter(owners_change(committee, owner.identity, Approval(**about, refusal="a mistake")))
    vouch(committee)
    assert not all(sources.views().each(lambda view: approvers.find(view, job, [owner.name])))


@pytest.mark.quick
@pytest.mark.parametrize("confirmed", [True, False])
def test_a_later_custodian_does_not_trust_the_date_of_the_roster_that_named_the_new_log(committee, confirmed):
    """The old log counts runs until the custodians follow that roster, which can be days after its date."""

    def require_left(name, issued_at):
        identity = committee.owner.identity.public.fingerprint
        grant = Grant("ab" * 32, "alice", issued_at, issued_at + DAY, GRANT, runs=1, to_identity=identity)
        committee.nodes[name].reader.runs.require_left(grant, "a" * 26, "2" * 64)

    continue_log(committee, last(committee.ledger), committee.ledger.contents, late_by=7200)
    followed_at = committee.clock.now
    vouch(committee)
    if confirmed:
        enter_offers(committee, *committee.ids)
        vouch(committee)
    committee.clock.now += 7200
    next_roster(committee, add=("se-1", "SE"))
    vouch(committee)
    for name in committee.ids:
        ceremonies.refused(Reason.GRANT, require_left, name, followed_at - 1)
        require_left(name, followed_at if confirmed else committee.clock.now)


def test_a_custodian_that_follows_first_does_not_count_runs_again(tmp_path):
    """The other four still decide runs in the old log. With two corrupt ones, it would be a quorum for more."""
    committee = found_committee(tmp_path, FIVE, {"at_least": 3}, clock=Clock())
    committee.open_all()
    old, (first, *others) = committee.ledger, committee.ids
    behind = {name: committee.nodes.pop(name) for name in others}
    signer = LogSigner.generate(f"{old.signer.origin}-2")
    committee.close()
    new_roster(committee, log_key=signer.keys)
    committee.open(first, shown=False)
    committee.close()

    committee.clock.now += 3600
    now, identity = committee.clock.now, committee.owner.identity.public.fingerprint
    grant = Grant("ab" * 32, "alice", now, now + DAY, GRANT, runs=1, to_identity=identity)
    committee.nodes.update(behind)
    old.append(Run(grant_id=grant.id, job_id="a" * 26, recipient_sha256="1" * 64, time=now).to_bytes())
    vouch(committee)
    for node in behind.values():
        node.reader.runs.require_committed(grant, "a" * 26, "1" * 64)
    committee.close()

    committee.clock.now += 3600
    new = committee.ledger = MemoryLog(signer, committee.clock, old.witnesses)
    new.append(continue_from(old.signer.keys, last(old), committee.clock.now).to_bytes())
    for index, content in old.contents.items():
        new.contents[new.size] = content
        new.append(old.tail(old.size).leaves[index])
    new.enter(committee.roster_envelope)
    for name in committee.ids:
        committee.open(name, shown=False)
    vouch(committee)
    approve(committee.nodes[first], "continuation")  # it has missed a leaf, so it cannot compare the logs
    assert not vouch(committee)
    for _ in ("with its own word", "with a quorum's, after a restart"):
        for node in committee.nodes.values():
            ceremonies.refused(Reason.GRANT, node.reader.runs.require_left, grant, "b" * 26, "2" * 64)
            node.reader.runs.require_left(replace(grant, issued_at=now + 3600), "b" * 26, "2" * 64)
        enter_offers(committee, *committee.ids)
        vouch(committee)
        committee.clock.now += 3600
        committee.close()
        committee.open_all()
    committee.close()


@pytest.mark.quick
def test_a_change_that_only_one_custodian_has_read_must_be_in_the_new_log(committee):
    old = committee.ledger
    before = dict(old.contents)
    old.enter(withdrawal(committee, ends=(GRANT,)))
    vouch(committee, ["ch-1"])
    continue_log(committee, last(old), before)
    vouch(committee)
    assert any("lacks a change" in each for each in asked(committee.nodes["ch-1"], "continuation")[0].difference)


def test_only_all_remaining_custodians_decide_a_continuation(tmp_path):
    committee = found_committee(tmp_path, FIVE, {"at_least": 3}, clock=Clock())
    committee.open_all()
    continue_log(committee, last(committee.ledger), committee.ledger.contents)
    four = committee.ids[:4]
    vouch(committee, four)
    assert serving(committee, four) == set(four)
    committee.clock.now += DAY + 1
    vouch(committee, four)
    assert not serving(committee, four)
    vouch(committee)
    assert serving(committee) == knowing_decided(committee, committee.roster_envelope) == set(committee.ids)
    committee.close()


def test_a_lost_appointment_with_a_lower_version_still_replaces_its_predecessor(committee):
    operators, digest = [committee.operator.identity], ""
    withhold_decisions(committee)
    for version in (5, 4):
        made = peek_bulletin(appoint(Identity.generate(), operators, committee.clock.now, version=version))
        made = replace(made, cluster="demo", cluster_id=committee.roster.cluster_id, replaces=digest)
        committee.ledger.enter(sign_bulletin(made, operators))
        digest = made.digest
    vouch(committee)
    leave_out_last_change(committee)
    assert appointment_in(committee.nodes["ch-1"].sources.views()).value == "4"

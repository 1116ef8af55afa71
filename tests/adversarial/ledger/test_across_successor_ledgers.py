"""What was reported as in force holds at each moment of a continuation or a replacement."""

import asyncio
from dataclasses import replace

import pytest

from keyquorum.admin.rosters import editing as rosters
from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.changes.cancellations import Cancellation
from keyquorum_core.changes.handover import sign_handover
from keyquorum_core.changes.owners import ended
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.operators.succession import open_successor
from keyquorum_custodian.ledger.witness import CosignedNote
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import Make
from tests.support.custodian import new_roster
from tests.support.jobs.releases import oldest
from tests.support.ledger import MemoryLog
from tests.support.logs.continuations import GRANT, last, withdrawal
from tests.support.logs.documents import cluster
from tests.support.logs.releases import lines, made, outcome, release, request_in, revocation, with_witness
from tests.support.logs.revocations import Coordinator
from tests.support.logs.roster_decisions import withhold
from tests.support.rights.teams import own
from tests.support.scenes import gate, restoring, slots
from tests.support.scenes.changes import ask, enter
from tests.support.scenes.transitions import (
    DAY,
    FIVE,
    Clock,
    add_witness,
    approve,
    asked,
    continue_log,
    knowing_decided,
    next_roster,
    serving,
    vouch,
)

__all__ = ["cluster", "own"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("five", [False, True])
def test_the_first_release_after_an_approval_obeys_kept_revocations(tmp_path, five):
    c = made(tmp_path, *((FIVE, {"at_least": 3}) if five else ()))
    victim, helper, corrupt = c.ids[0], c.ids[1], c.ids[3:] if five else c.ids[2:]
    before = list(c.ledger.contents)
    c.ledger.enter(change := revocation(c))
    for name in c.ids:
        vouch(c, [name])  # no cosignature is passed on
    assert outcome(c, change).outcome == "in force"
    continue_log(c, last(c.ledger), before)
    vouch(c)
    for node in c.nodes.values():
        approve(node, "continuation")
        node.ledger_documents.update(), node.reader.settle(), node.rosters.follow(), node.warnings()  # the timer
    found = []
    for _ in range(2):
        request = request_in(c, c.ledger)
        cosigned = c.ledger.cosigned(by=corrupt).with_signatures(*lines(c, helper, c.ledger))
        found.append(release(c, victim, request, c.ledger, cosigned))
    assert found == [Reason.REVOKED] * 2
    c.close()


def test_the_first_ceremony_after_an_approval_obeys_a_kept_cancellation(tmp_path):
    c = made(tmp_path)
    before, ceremony_id = list(c.ledger.contents), "ab" * 16
    c.ledger.enter(Cancellation(ceremony_id).sign(c.operator.identity, c.roster, c.clock.now))
    vouch(c, ["ch-1"])
    continue_log(c, last(c.ledger), before)
    vouch(c)
    approve(c.nodes["ch-1"], "continuation")
    make = Make(c, replace(Make.rotate(c, "key-1").plan, ceremony_id=ceremony_id))
    with pytest.raises(KeyquorumError, match="cancelled"):
        make.propose_one("ch-1")
    c.close()


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("same_origin", [True, False])
def test_cosignatures_of_a_new_log_decide_nothing_in_the_old_one(tmp_path, same_origin):
    c = made(tmp_path, FIVE, {"at_least": 3})
    behind, approving, knowing, *corrupt = c.ids
    fork, roster, envelope = c.ledger.fork(c.ledger.size), c.roster, c.roster_envelope
    c.ledger.enter(change := revocation(c))
    signed = c.ledger.cosigned(by=corrupt).with_signatures(*lines(c, approving, c.ledger))
    for name in (knowing, *corrupt):
        lines(c, name, c.ledger)
    signed = signed.with_signatures(*lines(c, knowing, c.ledger))
    for name in (knowing, *corrupt):
        c.nodes[name].witness.update(c.ledger.update(c.ledger.size, cosigned=signed))
    told = outcome(c, change)
    assert told.outcome == "decided"

    twin = MemoryLog(LogSigner.generate(fork.signer.origin + "-2" * (not same_origin)), c.clock, fork.witnesses)
    twin.contents = fork.contents

    def mirror():
        for leaf in fork._leaves[twin.size :]:
            twin.append(leaf)

    mirror()
    c.close()
    new_roster(c, log_key=twin.signer.keys)
    open_successor(c.roster_envelope, roster)
    withhold(c, [behind], envelope)
    for name in (behind, approving, knowing):
        c.open(name, shown=False)
    assert set(vouch(c, [approving, knowing], log=twin)) == {approving, knowing}
    if same_origin:
        assert not asked(c.nodes[approving], "continuation")
        with pytest.raises(KeyquorumError, match="origin of an earlier ledger"):
            lines(c, approving, twin)
        with pytest.raises(KeyquorumError, match="origin of the present one"):
            rosters.change_roster(roster, log_key=twin.signer.keys.encode(), issued_at=1, expires_at=2, signers=())
        c.close()
        return
    approve(c.nodes[approving], "continuation")
    assert any("No approval helps" in each for each in c.nodes[knowing].warnings())
    for _ in range(3):
        c.clock.now += DAY + 1
        request = request_in(c, fork)
        mirror()
        cosigned = fork.cosigned(by=corrupt).with_signatures(*lines(c, approving, twin))
        assert c.clock() > told.everywhere_by
        assert release(c, behind, request, fork, cosigned) is Reason.SIGNATURE
    c.close()


def test_no_undecided_lift_applies_in_an_undecided_continuation(cluster):
    c = cluster.committee
    cluster.review.choose("review")
    cluster.enter(strict := cluster.policy("medical"))
    cluster.enter(cluster.policy(after=strict), decided=False)
    assert cluster.ask("medical") is Reason.POLICY
    continue_log(c, last(c.ledger), c.ledger.contents)
    cluster.node = c.nodes["ch-1"]
    assert cluster.ask("medical") is Reason.POLICY
    assert not asked(cluster.node, "continuation")
    assert cluster.node.changes.committed_size == 0


@pytest.mark.sampled(1)
@pytest.mark.parametrize("other", ["unreadable", "lift"])
def test_accepted_revocation_in_an_undecided_continuation(cluster, other):
    c, owner = cluster.committee, cluster.committee.owner.identity.public.fingerprint
    cluster.enter(first := cluster.change("revocations", cluster.body_revoking("a" * 64, owner)))
    body = {} if other == "unreadable" else cluster.body_revoking("a" * 64, lifted=[owner])
    cluster.enter(cluster.change("revocations", body, after=first), decided=False)
    continue_log(c, last(c.ledger), c.ledger.contents)
    cluster.node = c.nodes["ch-1"]
    assert cluster.ask() is Reason.REVOKED


@pytest.mark.sampled(1)
@pytest.mark.parametrize("forged", [True, False])
def test_a_replacement_ignores_a_thiefs_handover(tmp_path, forged):
    c = found_committee(tmp_path, clock=Clock())
    c.founding = ()  # the first roster has a witness, so it is signed again
    witnesses = (add_witness(c),)
    c.roster = replace(c.roster, independent=witnesses, witnesses_needed=1)
    c.roster_envelope = sign_roster(c.roster, [c.operator.identity])
    withhold(c, c.ids, c.roster_envelope)
    c.ledger.enter(c.roster_envelope)
    c.open_all()
    vouch(c, keys=["w1"])
    stolen, old = c.nodes["no-1"].keystore.identity(), c.ledger
    fork = old.fork(old.size)
    old.enter(change := withdrawal(c, ends=(GRANT,)))
    vouch(c)
    assert knowing_decided(c, change) == set(c.ids)
    envelope = c.roster_envelope
    c.close()
    c.ledger = fork
    c.directory("no-1").rename(c.folder / "stolen")
    steps = {"replace": "no-1"}, {"add": ("se-1", "SE")}, {"add": ("jp-1", "JP")}, {"add": ("de-1", "DE")}
    for step in (*steps, {"remove": "is-1"}):
        new_roster(c, witnesses=witnesses, **step)
        fork.enter(c.roster_envelope)
    if forged:
        fork.enter(sign_handover(stolen, c.roster.custodian("no-1").identity, c.roster, c.clock.now))
    withhold(c, ["ch-1", "is-1"], envelope)
    new = "no-1", "se-1", "jp-1", "de-1"
    for name in (*new, "ch-1", "is-1"):
        c.open(name, shown=False)
    c.clock.now += 2 * DAY
    vouch(c, new, ["w1"])
    vouch(c, ["ch-1", "is-1"], ["no-1"], old)
    assert "ch-1" in c.ids
    assert serving(c) == {"ch-1", "is-1"}
    assert not c.nodes["no-1"].changes.has(ended(c.owner.identity.public, GRANT))
    c.close()


def only_a_quorum_cosigns(c):
    log, honest = c.ledger, c.ledger.cosigned
    log.cosigned = lambda *_, **__: honest(by=["ch-1", "no-1"])


def test_no_undecided_lower_oldest_epoch_applies_in_an_undecided_continuation(tmp_path):
    c = made(tmp_path)
    enter(c, change := oldest(c, 2))
    assert knowing_decided(c, change) == set(c.ids)
    only_a_quorum_cosigns(c)
    enter(c, oldest(c, 1))
    gate.refused(c.nodes["ch-1"], slots.logged(c, slots.slot_request(c, new_data=False)), "slots", Reason.EPOCH)
    continue_log(c, last(c.ledger), c.ledger.contents)
    only_a_quorum_cosigns(c)
    gate.refused(c.nodes["ch-1"], slots.logged(c, slots.slot_request(c, new_data=False)), "slots", Reason.EPOCH)
    topic = name_of(change).topic
    assert ask(c, [topic]).committed(topic).value == "2"
    c.close()


def test_a_decided_delegation_works_in_an_undecided_continuation(own):
    c = own.committee
    own.delegate(own.person())
    own.serves(own.asks(own.alice))
    continue_log(c, last(c.ledger), c.ledger.contents)
    only_a_quorum_cosigns(c)
    own.node = c.nodes["ch-1"]
    own.serves(own.asks(own.alice))
    assert asyncio.run(Coordinator(c).listing(own.hospital).delegations())[1].find("alice")


def test_a_kept_removal_at_the_first_request(own):
    c = own.committee
    own.delegate(own.person())
    before = list(c.ledger.contents)
    only_a_quorum_cosigns(c)
    own.delegate()
    continue_log(c, last(c.ledger), before)
    vouch(c)
    own.node = c.nodes["ch-1"]
    approve(own.node, "continuation")
    own.refuses(own.asks(own.alice), "DELEGATION", "delegate")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("restart", [False, True])
def test_fresh_cosignatures_on_an_old_part(tmp_path, restart):
    c = with_witness(tmp_path)
    size = c.ledger.size
    for _ in range(5):
        c.ledger.fill(1)
        if restart:
            c.close()
        witness = c.open("ch-1", shown=False).witness
        note = CosignedNote(c.ledger.cosigned(size, by=["w1", "is-1", "no-1"]).encode(), c.ledger.consistency(size))
        witness.update(replace(c.ledger.update(witness.size), vouched=(note,)))
        c.clock.now += DAY // 4
    assert not serving(c, ["ch-1"])
    c.close()


def test_a_restored_custodian_in_the_witnesss_fork(tmp_path):
    c = with_witness(tmp_path)
    backup, fork = restoring.back_up(c, "ch-1"), c.ledger.fork(c.ledger.size)
    c.ledger.enter(revocation(c))
    vouch(c)
    restoring.wreck_and_restore(c, "ch-1", backup)
    fork.enter(c.roster_envelope)
    restoring.approve(c.open("ch-1", shown=False))
    vouch(c, ["ch-1"], ["no-1", "w1"], fork)
    assert not serving(c, ["ch-1"])
    assert not c.nodes["ch-1"].changes.committed_size
    c.close()


@pytest.mark.quick
def test_no_approval_leads_back_to_an_earlier_log(tmp_path):
    c = made(tmp_path, FIVE, {"at_least": 3})
    a, b, knowing, *corrupt = c.ids
    first = c.ledger
    continue_log(c, last(first), first.contents)
    for name in (a, b):
        assert not vouch(c, [name])
    vouch(c, [knowing, *corrupt], [a, b])  # a and b have just cosigned this tree
    c.ledger.enter(change := revocation(c))
    assert not vouch(c, [a])
    vouch(c, [knowing, *corrupt], [a])
    assert outcome(c, change).outcome == "decided"
    c.ledger = first
    next_roster(c, log_key=first.signer.keys, entered=False)
    for name in (a, b):
        with pytest.raises(KeyquorumError, match="origin of an earlier ledger"):
            lines(c, name, first)
        assert not asked(c.nodes[name], "continuation")
    c.close()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["witness", "five"])
def test_nothing_is_in_force_while_a_removal_is_undecided(tmp_path, how):
    if how == "five":
        c = made(tmp_path, FIVE, {"at_least": 3})
        left, witnesses = list(c.ids[:2]), ()
        steps = [{"add": ("se-1", "SE"), "remove": left[0]}, {"add": ("de-1", "DE"), "remove": left[1]}]
    else:
        c = with_witness(tmp_path)
        left, witnesses = ["ch-1"], c.roster.independent
        steps = [{"add": ("se-1", "SE"), "remove": "ch-1"}]
    public = c.ledger
    c.ledger = public.fork(public.size)
    old = c.roster_envelope
    c.close()
    for step in steps:
        new_roster(c, witnesses=witnesses, **step)
        c.ledger.enter(c.roster_envelope)
        for name in set(c.ids) - set(left):
            (folder := c.directory(name) / "rosters").mkdir(exist_ok=True)
            (folder / f"{c.roster.version}.json").write_bytes(c.roster_envelope)
    withhold(c, left, old)
    for name in c.ids:
        c.open(name, shown=False)
    vouch(c)
    c.ledger.enter(change := revocation(c))
    vouch(c)
    told = outcome(c, change)
    assert (told.outcome, told.missing.keys()) == (ChangeOutcome.UNKNOWN, set(c.ids))
    assert all("is not committed yet" in each for each in told.missing.values())
    c.close()

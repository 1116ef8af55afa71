"""Real custodians follow an owner's changes (G9), while the coordinator withholds, replays and forks them."""

import secrets
from dataclasses import replace

import pytest

from keyquorum_core.changes.agreement import ChangeOutcome, LedgerStatements
from keyquorum_core.changes.owners import ListedGrant
from keyquorum_core.changes.rules import ledger_entry_of
from keyquorum_core.changes.statement import Question
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.ledger.proofs import reader_of
from keyquorum_core.ledger.segments import cut_segment
from keyquorum_custodian.ledger.witness import Tail
from tests.support.bed.clock import START
from tests.support.ceremonies import refused
from tests.support.rights.owners_changes import scene
from tests.support.scenes.changes import ask, enter, show, signed_statements

__all__ = ["scene"]


# -- grants ------------------------------------------------------------------------------------------------------------


def test_a_grant_counts_only_when_it_is_listed_and_decided(scene):
    grant, committee, two = scene.new_grant(), scene.committee, [scene.first, scene.second]
    scene.refuses_grant(grant, "GRANT")
    committee.ledger.enter(change := scene.listing(grant))
    scene.refuses(scene.hidden(grant, committee.ledger, two), "LEDGER_UNWITNESSED")
    show(committee, two, two)
    assert (scene.outcome(change).outcome, scene.outcome(change).applied) == (ChangeOutcome.UNKNOWN, True)
    scene.serves(grant)
    assert scene.outcome(change).outcome is ChangeOutcome.IN_FORCE


@pytest.mark.slow
def test_a_narrower_grant_ends_the_wider_one_for_ever(scene):
    wide = scene.listed()
    first = scene.committee.ledger.contents[max(scene.committee.ledger.contents)]
    narrow = scene.listed(outputs={"mean": 8})
    scene.refuses_grant(wide, "REVOKED")
    scene.serves(narrow)
    enter(scene.committee, first)  # the coordinator replays the older list
    scene.refuses_grant(wide, "REVOKED")
    scene.serves(narrow)
    enter(scene.committee, scene.listing(wide, narrow))
    scene.refuses_grant(wide, "REVOKED")


@pytest.mark.parametrize("digest", ["", "ab" * 32], ids=["removed", "replaced"])
def test_grants_end_with_their_data_sets_name(scene, digest):
    grant = scene.listed()
    enter(scene.committee, scene.listing(digest=digest))
    scene.refuses_grant(grant, "REVOKED")
    enter(scene.committee, scene.listing())  # the owner pushes the first data set again
    scene.refuses_grant(grant, "REVOKED")
    scene.serves(scene.listed())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "other", "overlap"),
    [
        ({}, {}, True),
        ({}, {"to": "bob"}, False),
        ({"regions": ("CH",)}, {"regions": ("DE",)}, False),
        ({"regions": ("CH",)}, {}, True),
        ({"entrypoint_sha256": "a" * 64}, {"entrypoint_sha256": "b" * 64}, False),
        ({"entrypoint_sha256": "a" * 64}, {}, True),
    ],
)
def test_grants_overlap_if_one_job_could_fit_both(own, other, overlap):
    plain = ListedGrant("0" * 32, "alice", 1, 2, "", ())
    assert replace(plain, **own).overlaps(replace(plain, **other)) is overlap
    assert replace(plain, **other).overlaps(replace(plain, **own)) is overlap


def test_a_withdrawal_applies_at_its_leaf_and_before_its_grant_is_listed(scene):
    grant, late, committee = scene.listed(), scene.new_grant(regions=("XX",)), scene.committee
    kept_back = scene.listing(grant, late)
    committee.ledger.enter(scene.withdrawal(grant))
    scene.refuses(scene.hidden(grant, committee.ledger, [scene.first, scene.second]), "REVOKED")
    other = scene.new_grant()
    enter(committee, scene.withdrawal(other), kept_back)
    enter(committee, scene.listing(other))
    scene.refuses_grant(other, "REVOKED")


@pytest.mark.parametrize("fault", ["signer", "cluster", "predecessor", "late", "topic"])
def test_a_void_change_grants_nothing_and_blocks_nothing(scene, fault):
    grant, committee = scene.new_grant(), scene.committee
    members = {
        "signer": {"signer": committee.owner.identity},
        "cluster": {"cluster_id": "ab" * 32},
        "predecessor": {"replaces": "ab" * 32},
        "late": {"last_moment": START - 1},
    }
    change, log = scene.listing(grant, **members.get(fault, {})), committee.ledger
    leaf = ledger_entry_of(change, 1)  # an early time in the leaf does not set the ledger's time back
    log.contents[log.size] = change
    log.append((replace(leaf, kind="service") if fault == "topic" else leaf).to_bytes())
    scene.refuses_grant(grant, "GRANT")
    expected = ChangeOutcome.FAILED if fault == "late" else ChangeOutcome.UNKNOWN
    assert scene.outcome(change, last_moment=START - 1 if fault == "late" else 0).outcome is expected
    scene.serves(scene.listed())


# -- reading -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kept", ["leaves", "content"])
def test_a_custodian_that_has_not_read_everything_does_nothing(scene, kept):
    grant, log, node = scene.listed(), scene.committee.ledger, scene.node
    log.enter(scene.withdrawal(grant))
    log.tail = lambda size: None if kept == "leaves" else Tail(0, tuple(log._leaves[:size]))
    request = scene.hidden(grant, log, [scene.second, scene.third])
    scene.refuses(request, "LEDGER_UNWITNESSED", "ledger")
    refused(Reason.LEDGER_UNWITNESSED, lambda: node.witness.serve(log.update(log.size), cosign=True))
    refused(Reason.LEDGER_UNWITNESSED, node.witness.cosign, log.size, (), log.checkpoint().encode())
    assert "ch-1" not in ask(scene.committee).valid
    segment = cut_segment(0, log._leaves, log.size, reader_of(log._nodes))
    node.reader.take(segment, segment.verify(node.witness.root), list(log.contents.values()))
    scene.refuses(request, "REVOKED")


def test_leaves_that_are_not_in_the_checkpoint_are_not_read(scene):
    grant, log = scene.listed(), scene.committee.ledger
    log.enter(scene.withdrawal(grant))
    other = Tail(0, (*log._leaves[:-1], b"nothing happened"))
    refused(Reason.LEDGER_PROOF, scene.node.witness.update, replace(log.update(log.size - 1), tail=other))
    assert scene.node.reader.read == log.size - 1


@pytest.mark.slow
@pytest.mark.parametrize("end", ["revoked", "narrowed", "data removed"])
def test_a_reset_disk_reads_the_revocation_again(scene, tmp_path, end):
    grant, committee = scene.listed(), scene.committee
    yesterday = scene.snapshot(tmp_path / "yesterday")
    changes = {
        "revoked": scene.withdrawal(grant),
        "narrowed": scene.listing(scene.new_grant(outputs={"mean": 8})),
        "data removed": scene.listing(digest=""),
    }
    enter(committee, changes[end])
    scene.reset(yesterday)
    scene.refuses(scene.hidden(grant, committee.ledger, [scene.second, scene.third]), "REVOKED")


@pytest.mark.slow
def test_a_fork_that_hides_a_revocation_from_a_reset_disk_ends(scene, tmp_path):
    grant, committee = scene.listed(not_after=START + 9 * 86400), scene.committee
    yesterday = scene.snapshot(tmp_path / "yesterday")
    fork = committee.ledger.fork(committee.ledger.size)
    enter(committee, scene.withdrawal(grant))
    committee.clock.now += scene.node.config.max_decision_age + 1
    scene.reset(yesterday)
    scene.refuses(scene.hidden(grant, fork, [scene.first, scene.second]), "LEDGER_UNWITNESSED", "ledger")


# -- statements --------------------------------------------------------------------------------------------------------


def test_a_revocation_ends_in_force_decided_or_unknown(scene):
    committee, two = scene.committee, [scene.first, scene.second]
    change = scene.withdrawal(scene.listed())
    assert scene.outcome(change, restricts=True).outcome is ChangeOutcome.UNKNOWN
    enter(committee, change, names=two, cosigners=two)
    found = scene.outcome(change, restricts=True)
    assert (found.outcome, list(found.missing)) == (ChangeOutcome.UNKNOWN, [scene.third])
    show(committee)
    found = scene.outcome(change, two, restricts=True)
    assert (found.outcome, list(found.missing), found.everywhere_by) == (
        ChangeOutcome.DECIDED,
        [scene.third],
        START + 86400,
    )
    assert scene.outcome(change, restricts=True).outcome is ChangeOutcome.IN_FORCE


@pytest.mark.parametrize("lie", ["replay", "topic", "change", "swap", "cluster", "roster"])
def test_a_statement_counts_only_for_its_question_signer_and_cluster(scene, lie):
    committee, roster = scene.committee, scene.committee.roster
    question = Question(secrets.token_hex(16), (scene.value().topic.tag,), ("ab" * 32,))
    asked = {"replay": {"nonce": "0" * 32}, "topic": {"topics": ()}, "change": {"changes": ()}}
    answers = signed_statements(committee, replace(question, **asked.get(lie, {})))
    if lie == "swap":
        answers = dict.fromkeys([scene.first, scene.second], answers[scene.third])
    if lie == "cluster":
        roster = replace(roster, committee="pilot")
    if lie == "roster":
        roster = replace(roster, version=roster.version + 1, previous=roster.digest, first_roster=roster.cluster_id)
    assert LedgerStatements(roster, question, answers, {}).valid == {}
    assert len(LedgerStatements(committee.roster, question, signed_statements(committee, question), {}).valid) == 3


def test_a_name_is_read_from_a_current_quorum_that_knows_what_the_caller_saw(scene, tmp_path):
    committee, topic = scene.committee, scene.value().topic
    enter(committee, scene.listing())
    yesterday = scene.snapshot(tmp_path / "yesterday")
    enter(committee, scene.listing(digest="cd" * 32))
    seen = ask(committee, [topic])
    assert seen.newest(topic).value == "cd" * 32
    scene.reset(yesterday)
    refused(Reason.NO_QUORUM, ask(committee, [topic], names=[scene.first, scene.second]).newest, topic)
    later = ask(committee, [topic], history=seen.agreed("history", lambda each: each.history))
    assert (list(later.problems), later.newest(topic).value) == (["ch-1"], "cd" * 32)
    committee.clock.now += scene.node.config.max_decision_age + 1
    with pytest.raises(KeyquorumError, match="no quorum"):
        ask(committee, [topic]).newest(topic)

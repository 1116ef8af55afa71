"""Checks of results and answers that no lie of a coordinator reaches by itself."""

import io
from dataclasses import replace

import pytest

from keyquorum.jobs.outcomes import verify
from keyquorum.jobs.outcomes.results import ResultFiles
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.release.answers import Answers, check_shown
from keyquorum_core.release.key_request import peek_request
from keyquorum_core.release.protocol import NO_LEASE, LeaseTerms, ReleaseEntry, encode_share
from tests.support.bed.clock import START
from tests.support.ceremonies import refused
from tests.support.scenes.gate import gates


@pytest.fixture(scope="module")
def committee(tmp_path_factory):
    with gates(tmp_path_factory.mktemp("results")) as (made, _):
        yield made


def test_no_release_is_proven_under_a_roster_without_a_ledger(committee):
    request, roster = committee.owner_request(), replace(committee.roster, log_key=None, oldest_release="")
    leaf, proof = ReleaseEntry.parse(request.leaf), committee.ledger.shown(request.leaf, cosigned=True)
    refused(Reason.LEDGER_ORIGIN, check_shown, proof, leaf.hash(), roster)
    refused(Reason.LEDGER_ORIGIN, verify._check_ledger, proof, leaf, roster, START)


def test_a_window_that_no_roster_verifies_gives_its_reason(committee):
    another = committee.nodes["is-1"].windows.current().statement
    refused(Reason.SIGNATURE, verify._window, another, "ch-1", [committee.roster], START)


@pytest.mark.parametrize(("fault", "reason"), [("no window", Reason.STALE), ("signature", Reason.SIGNATURE)])
def test_an_answer_that_does_not_verify_neither_counts_nor_blames(committee, fault, reason):
    request, node = committee.owner_request(), committee.nodes["ch-1"]
    job, recipient = peek_request(request.manifest).binding(), committee.owner.recipient
    answers = Answers(job, committee.roster, committee.quorum, recipient, "owner", clock=committee.clock)
    answer, window = node.gate.release(request), node.windows.current().statement
    refused(Reason.LEAF, answers.take, answer, window)
    answers.take_entry(request.leaf, committee.ledger.shown(request.leaf))
    if fault == "no window":
        answers.take(answer, b"")
    else:
        answers.take(replace(answer, signature=bytes(64)), window)
    assert (answers.rejected["ch-1"].reason, answers.answered, answers.blamed) == (reason, [], ())
    answers.take(answer, window)
    assert answers.answered == ["ch-1"]


@pytest.mark.parametrize(("certified", "stated"), [(None, NO_LEASE), (LeaseTerms(60, 30), LeaseTerms(600, 30))])
def test_a_share_with_wrong_terms_blames_its_custodian(committee, monkeypatch, certified, stated):
    worker, node = RecipientKey.generate(), committee.nodes["ch-1"]
    request = committee.worker_request(committee.evidence(worker, Identity.generate()))
    job = peek_request(request.manifest).binding()
    answers = Answers(job, committee.roster, committee.quorum, worker, "worker", clock=committee.clock, terms=certified)
    answers.ask(evidence=request.evidence)
    answers.take_entry(request.leaf, committee.ledger.shown(request.leaf))
    monkeypatch.setattr("keyquorum_custodian.keys.seeds.encode_share", lambda seeds, _: encode_share(seeds, stated))
    answers.take(node.gate.release(request), node.windows.current().statement)
    assert answers.blamed == ("ch-1",)


@pytest.mark.timeout(10)
def test_a_result_whose_temporary_copy_was_cut_is_not_saved():
    files = ResultFiles()
    files._add("model", 4, False, io.BytesIO(b"12"))
    refused(Reason.STORAGE, files.copy, "model", io.BytesIO())
    files.close()

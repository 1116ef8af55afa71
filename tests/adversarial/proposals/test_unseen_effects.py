"""People read all that their signature does, and `cluster apply` waits for all that the file describes."""

import time
from dataclasses import replace
from unittest.mock import Mock

import pytest

from keyquorum.admin.documents.bulletins import Trusted, renew
from keyquorum.sharing.approvals.requests import open_request
from keyquorum_core.changes.agreement import ChangeOutcome, Confirmation
from keyquorum_core.changes.approvals import ApprovalRequest
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import MalformedError, StateError
from keyquorum_core.job import manifest
from keyquorum_core.joining.documents import Document
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.policy.bundle import policy_kind
from keyquorum_runtime.joining.differences import differences
from tests.support import policies
from tests.support.bed.clock import START
from tests.support.boards.founded import founded, owners_at, scene
from tests.support.boards.hostile_operator import next_members, post, stated
from tests.support.boards.misleading_documents import MACHINE, RULE, edited_policy, removal, unchanged_file
from tests.support.rights.approvals import scene as asking
from tests.support.rights.approvals import shared

__all__ = ["asking", "founded", "scene", "shared"]
pytestmark = pytest.mark.slow


def test_a_cosigner_is_told_that_a_list_cancels_two_withheld_ones(scene, monkeypatch):
    stated(scene, monkeypatch)
    first = post(scene, removal(scene), "olga", "per")
    post(scene, replace(first, version=3, replaces=first.digest), "olga", "per")
    bob = scene.request("bob")
    made = scene.inbox("olga").sign(bob.digest, bob.words)
    assert "It cancels members, version 3" in str(scene.inbox("per").item(made.digest).changes)


def test_a_request_says_that_it_cancels_a_withheld_removal(scene, monkeypatch):
    stated(scene, monkeypatch)
    post(scene, removal(scene), "olga", "per")
    assert "It cancels members, version 2" in str(scene.inbox("olga").item(scene.request("bob").digest).changes)


def test_a_cosigner_is_told_that_a_list_cancels_her_own_removal(scene, monkeypatch):
    """The coordinator keeps per's signature on the removal to itself."""
    stated(scene, monkeypatch)
    post(scene, removal(scene), "olga")
    body = {**scene.board.members(), "owner bob": scene.request("bob").digest}
    made = post(scene, replace(next_members(scene, body=body), version=3), "quinn")
    assert "It cancels members, version 2" in str(scene.inbox("olga").item(made.digest).changes)


@pytest.mark.parametrize("is_completed", [False, True])
def test_a_signer_is_told_once_that_her_proposal_has_left_the_board(scene, caplog, is_completed):
    own = removal(scene)
    scene.inbox("olga").propose(Document.peek(sign_bulletin(own, ())))
    scene.inbox("olga").items()
    rival = next_members(scene, body={**scene.board.members(), "owner bob": scene.request("bob").digest})
    post(scene, own if is_completed else replace(rival, version=own.version), "per", "quinn")
    assert "has left the board" not in caplog.text
    for _ in range(2):
        scene.inbox("olga").items()
        assert caplog.text.count("members, version 2, but it has left the board") == (not is_completed)


def test_policies_that_decide_differently_never_read_the_same(scene):
    """One letter in a comment must not change how the backslashes of its line appear."""
    strict = RULE + r' unless { "a\\" == "b" } // " != "" } // caf\xe9' + "\n"
    strict = strict.replace('== "b" }', "== resource.classification }")
    lax = strict.replace("\\\\", "\\").replace(r"\xe9", "\xe9")
    made = [edited_policy(scene, RULE, each) for each in (strict, lax)]
    request = policies.release(classification="medical", to=policies.worker(development=True))
    assert [policy_kind(policies.CUSTODIAN).read(each).decide_afresh(request)[0] for each in made] == [False, True]
    first, second = (differences(None, Document.peek(sign_bulletin(each, ()))) for each in made)
    assert first != second


@pytest.mark.parametrize("twin", ["m\u0430in.py", "ma\u034fin.py"])
def test_an_approver_sees_letters_that_look_alike_or_are_invisible(asking, twin):
    """The file with the known digest is not the one that runs."""
    job, roster = asking.committee.manifest(subjects=[manifest.Subject(twin, "1" * 64)]), asking.committee.roster
    asked = ApprovalRequest(
        owner="alice", identity=job.signer, to=("bob",), reason="x", not_after=1, document=manifest.payload(job)
    )
    opened = open_request(asked.signed(asking.people["alice"], roster, START), roster.cluster_id)
    assert twin not in "".join(opened.record("bob", {}).changes)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_apply_waits_for_what_it_has_compared_during_an_outage(scene, monkeypatch, is_replaced):
    """olga's file lacks bob. The coordinator hides his admission, and lets custodians answer only after the plan."""
    assert not scene.plan(**unchanged_file(scene))
    old, bob = list(scene.board.truth.values()), scene.request("bob")
    if is_replaced:
        post(scene, next_members(scene, body={**scene.board.members(), "owner bob": bob.digest}), "per", "quinn")
    in_ledger = stated(scene, monkeypatch)
    assert ("bob" in owners_at(scene)) == is_replaced
    scene.board.lie = lambda _: old
    newest = {each.digest for each in (*in_ledger.values(), *scene.board.register.chain)}

    def outcomes(profile, digests, *_, **__):
        return {
            each: Confirmation(ChangeOutcome.IN_FORCE if each in newest else ChangeOutcome.UNKNOWN, {})
            for each in digests
        }

    answers = iter([None])
    monkeypatch.setattr("keyquorum.admin.proposals.inbox.newest_changes", lambda *_: next(answers, in_ledger))
    monkeypatch.setattr("keyquorum.admin.proposals.inbox.outcomes", outcomes)
    monkeypatch.setattr("keyquorum.admin.proposals.inbox._ASK_AGAIN_SECONDS", 0)
    monkeypatch.setattr("keyquorum.admin.proposals.completion.as_operator", lambda *_: Mock(custodians=[]))
    said = scene.client("olga", "cluster", "apply", scene.root / "cluster.yaml", "--yes", "--wait")
    assert ("All documents are signed" in said) != is_replaced, said
    assert ("ROLLBACK" in said) == is_replaced, said


@pytest.mark.sampled(1)
@pytest.mark.parametrize("signers", [["olga"], ["per", "quinn"]])
def test_a_file_without_machines_does_not_ignore_a_withheld_first_inventory(scene, monkeypatch, signers):
    stated(scene, monkeypatch)
    (first,) = scene.plan(**unchanged_file(scene), workers={"unwanted": MACHINE})
    post(scene, replace(first.content, issued_at=int(time.time()) - 3600), *signers)
    with pytest.raises(StateError, match="cannot be empty"):
        scene.plan(**unchanged_file(scene), workers={}, again=True)
    other = {"region": "eu", "hardware": {"sev-snp": ["cd" * 64]}}
    (second,) = scene.plan(**unchanged_file(scene), workers={"other": other})
    assert (second.kind, second.replaces) == ("inventory", "")


@pytest.mark.parametrize("empty", [{"classifications": {}}, {"classifications": []}])
def test_empty_classifications_are_refused(scene, empty):
    with pytest.raises(MalformedError):
        scene.plan(**unchanged_file(scene) | empty)


def test_new_operators_renew_no_transfer_among_the_bulletins():
    former = Identity.generate()
    planted = sign_bulletin(Bulletin("demo", "transfer", 1, 1, 2, {}), [former])
    with pytest.raises(MalformedError, match="a transfer cannot be renewed"):
        renew(planted, Trusted({"olga": former.public}, 1, "demo", 3), expires_at=4, signers=[Identity.generate()])

"""Each check of what a custodian accepts from its operator, from owners and from the ledger refuses by itself."""

import json
from dataclasses import replace

import pytest

from keyquorum_core.changes.owners import Notice
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.data_notice import REGISTER, DataNotice
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.recovery import WAITING_SECONDS
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.decide.owners.members import require_member
from keyquorum_custodian.transitions.admin_requests import AdminRequests
from keyquorum_custodian.trust import owners
from keyquorum_custodian.trust.data_notices import dependents
from keyquorum_custodian.trust.owners import OwnerFolder, Owners, add_owner
from keyquorum_custodian.trust.roster_files import read_next
from tests.support.bed.clock import START, Clock
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import refused
from tests.support.scenes.lost_operators import next_roster, offline

DIGEST = "cd" * 32
NOTICE = DataNotice("demo", "key-1", 1, "alice", 1000 * START, REGISTER, (DIGEST,))


@pytest.fixture
def committee(tmp_path):
    built = found_committee(tmp_path, clock=Clock())
    yield built
    built.close()


def test_an_approval_holds_only_for_what_the_operator_saw(committee):
    node = committee.open("ch-1")
    approvals = node.ceremonies.approvals

    def decide(request, subject, approve):
        approvals.decide(request, subject, approve=approve)

    with node.keystore.transaction():
        approvals.ask("r", "destroy", DIGEST, "olga", [])
    refused(Reason.NOT_FOUND, decide, "another", DIGEST, True)
    refused(Reason.APPROVAL, decide, "r", "ab" * 32, True)
    decide("r", DIGEST, True)
    approvals.require("r", DIGEST)
    refused(Reason.APPROVAL, approvals.require, "r", "ab" * 32)
    refused(Reason.APPROVAL, decide, "r", DIGEST, False)


# -- owners ------------------------------------------------------------------------------------------------------------


def test_an_owner_has_a_valid_name(committee):
    folder, public = (
        committee.directory("ch-1") / "owners",
        json.loads((committee.folder / "alice.pub.json").read_text()),
    )
    refused(Reason.MALFORMED, add_owner, folder, json.dumps({**public, "name": "../alice"}).encode())
    (folder / "Not a name.json").write_text(json.dumps({"name": "Not a name", "identity": public["identity"]}))
    assert OwnerFolder(folder).in_files().keys() == {"alice"}


def test_there_is_a_limit_on_owners(committee, monkeypatch):
    monkeypatch.setattr(owners, "_MAX_OWNERS", 0)
    refused(Reason.TOO_LARGE, OwnerFolder(committee.directory("ch-1") / "owners").in_files)


def test_an_owner_from_the_board_counts_only_with_a_list_of_members(committee):
    folder, node = committee.directory("ch-1") / "owners", committee.open("ch-1")
    add_owner(folder, (committee.folder / "alice.pub.json").read_bytes(), request=DIGEST)
    known = Owners(
        folder,
        lambda name, request: require_member(node.sources.views(ADMITTED).newest, name, request),
        lambda name, identity: None,
    )
    assert known.all() == {}
    refused(Reason.UNKNOWN_OWNER, known.identity, "alice")


# -- data notices ------------------------------------------------------------------------------------------------------


def test_a_revoked_key_does_not_speak_for_its_owners_files(committee):
    committee.generate()
    node, alice = committee.open("ch-1"), committee.owner.identity
    entry = {"target": "owner", "subject": alice.public.fingerprint, "reason": "stolen", "at": START}
    body = {"revoked": [entry], "lifted": []}
    revoked = Bulletin("demo", REVOCATIONS.name, 1, START, START + 86400, body, cluster_id=committee.roster.cluster_id)
    committee.commit(sign_bulletin(revoked, [committee.operator.identity]))
    for notice in (NOTICE, replace(NOTICE, change="deregister", number=NOTICE.number + 1)):
        node.data_notices.keep_entered(
            Notice(owner="alice", identity=alice.public, notice=notice), committee.ledger.size
        )
        (registered,) = dependents(node.keystore, "key-1")
        assert (registered.owner, registered.files) == (f"alice ({alice.public.fingerprint})", 1)


# -- lost operators ----------------------------------------------------------------------------------------------------


def test_a_custodian_signs_for_new_operators_only_as_a_member_and_in_time(committee, monkeypatch):
    per = replace(committee.operator, name="per", identity=Identity.generate())
    envelope = next_roster(committee, per, expires_at=START + WAITING_SECONDS + 1)
    with offline(committee, "ch-1") as recovery:
        refused(Reason.STATE, recovery.announce, envelope)  # it has never started, so it has no roster
    node = committee.open("ch-1")
    with monkeypatch.context() as patch:
        patch.setattr(type(node.keystore), "identity", lambda _: per.identity)
        refused(Reason.ROSTER, node.operator_recovery.announce, envelope)
    refused(Reason.NOT_FOUND, node.operator_recovery.cancel)
    node.operator_recovery.announce(envelope)
    committee.clock.now += WAITING_SECONDS + 1
    with pytest.raises(RefusedError, match="the announced roster has expired"):
        node.operator_recovery.sign(envelope)


def test_new_operators_are_installed_without_a_restart_only_if_nothing_else_changes(committee):
    envelope = next_roster(committee, committee.operator, quorum={"at_least": 3})
    assert "restart the custodian" in refused(Reason.ROSTER, read_next, committee.directory("ch-1"), envelope).next_step


def test_a_withdrawn_question_is_asked_again_and_a_rejected_one_is_not(committee):
    node = committee.open("ch-1")
    approvals = node.ceremonies.approvals
    requests = AdminRequests(node.keystore, approvals, "roster")
    for about in ("first", "second", "first"):
        assert not requests.approved([about], [about])
        (asked,) = approvals.pending()
        assert asked.difference == (about,)
    approvals.decide(asked.request_id, asked.subject, approve=False)
    requests.withdraw()
    assert not requests.approved(["first"], ["first"])
    assert approvals.pending() == ()

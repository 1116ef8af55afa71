"""Each rule for changes makes a change void by itself. The vectors have more cases."""

from dataclasses import replace

import pytest

from keyquorum_core.ceremony.make import CERTIFICATE_TYPE
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes import owners
from keyquorum_core.changes.approvals import Approval, ApprovalRequest
from keyquorum_core.changes.cancellations import Cancellation
from keyquorum_core.changes.commit_declarations import CommitDeclaration, judge_committed
from keyquorum_core.changes.delegations import STORE, Delegation, Delegations
from keyquorum_core.changes.epochs import Erasure
from keyquorum_core.changes.rules import ledger_entry_of, name_of
from keyquorum_core.changes.statement import Question, TopicState
from keyquorum_core.changes.transfers import Acceptance, OwnerTransfer
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import peek_payload, sign_many
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER, SLOTS_PREFIX, DataNotice
from keyquorum_core.migration.epoch_lists import OldEpochs
from keyquorum_core.migration.revocation_lists import RevocationList
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from keyquorum_custodian.decide.transitions.facts import Voters
from scripts.vectors.cluster.make_change_vectors import ALICE, FIRST, change, listed, owned
from scripts.vectors.cluster.make_epoch_vectors import EVERYONE, cancel, certificate, erasure
from scripts.vectors.vector_files import NOW, identity
from tests.support.ceremonies import refused
from tests.support.logs.vectors import Ledger

DIGEST, ID = "cd" * 32, "11" * 16
WHO = {"owner": "alice", "identity": ALICE}
NOTICE = DataNotice("demo", "demo", 4, "alice", 1000 * NOW, REGISTER, (DIGEST,))
WITHDRAWAL = owners.Withdrawal(**WHO, ends=(ID,))


def outcome(*contents, **leaf):
    """The outcome of the last of these changes. ``leaf`` replaces members of its leaf."""
    ledger = Ledger()
    for content in (sign_roster(FIRST, [identity("ann")]), *contents[:-1]):
        assert ledger.enter(ledger_entry_of(content, NOW), content)[0] == "ok"
    return ledger.enter(replace(ledger_entry_of(contents[-1], NOW), **leaf), contents[-1])[0]


def signed_by_strangers():
    payload = peek_payload(certificate(4, DIGEST), CERTIFICATE_TYPE, "certificate")
    return sign_many(map(identity, ("x", "y", "z")), CERTIFICATE_TYPE, payload)


VOID = {
    "a certificate of strangers": (lambda: [signed_by_strangers()], Reason.SIGNATURE),
    "a certificate of a repair": (
        lambda: [certificate(4, DIGEST, kind=CeremonyKind.REPAIR, target=EVERYONE[0])],
        Reason.CEREMONY,
    ),
    "a cancelled erasure": (lambda: [cancel("erase 2", "ann"), erasure(2, OrderedBy.OPERATORS)], Reason.STATE),
    "a late notice": (lambda: [owned(owners.Notice(**WHO, notice=NOTICE), last_moment=NOW - 1)], Reason.EXPIRED),
    "a list that ignores its first part": (lambda: [listed(EVERYONE[0], 0), listed(EVERYONE[0], 5)], Reason.ROLLBACK),
    "a late inventory": (lambda: [change("inventory", {}, "ann", last_moment=NOW - 1)], Reason.EXPIRED),
    "a padded cancellation": (lambda: [cancel(7, "ann") + b" " * (16 << 10)], Reason.TOO_LARGE),
    "a padded change of an owner": (lambda: [owned(WITHDRAWAL) + b" " * owners.MAX_CHANGE], Reason.TOO_LARGE),
}


@pytest.mark.parametrize("name", VOID)
def test_a_void_change(name):
    contents, reason = VOID[name]
    assert outcome(*contents()) is reason


def test_a_leaf_cannot_hide_the_topic_of_its_change():
    assert outcome(owned(WITHDRAWAL)) == "ok"
    assert outcome(owned(WITHDRAWAL), topic_sha256=DIGEST) is Reason.LEAF


def test_a_document_is_read_only_as_what_it_is():
    refused(Reason.UNSUPPORTED, name_of, sign_many([identity("ann")], "application/other", b"{}"))
    refused(Reason.BULLETIN, owners.open_owners, change("inventory", {}, "alice"))
    refused(Reason.BULLETIN, owners.DataSetValue.of, owned(WITHDRAWAL))


@pytest.mark.parametrize(
    ("valid", "fault"),
    [
        (Cancellation(ID), {"ceremony_id": "short"}),
        (Erasure("demo", 1, DIGEST, OrderedBy.POLICY, ID, DIGEST), {"epoch": 0}),
        (RevocationList("ch-1", NOW, ()), {"revoked": ("no owner",)}),
        (WITHDRAWAL, {"ends": ("short",)}),
        (owners.ListedGrant(ID, "bob", NOW, NOW, "", ()), {"to": "Not a name"}),
        (owners.ListedService(ID, NOW), {"id": "short"}),
        (owners.Notice(**WHO, notice=NOTICE), {"owner": "bob"}),
        (Question(ID), {"nonce": ""}),
        (TopicState(DIGEST), {"tag": "short"}),
    ],
    ids=lambda each: min(each) if isinstance(each, dict) else type(each).__name__,
)
def test_a_value_that_readers_would_refuse_cannot_be_made(valid, fault):
    refused(Reason.MALFORMED, lambda: replace(valid, **fault))


def test_a_roster_without_a_ledger_has_no_voters():
    refused(Reason.LEDGER_ORIGIN, Voters, replace(FIRST, log_key=None, oldest_release=""))


BOB = identity("bob").public
MEMBER = Delegation(name="bob", fingerprint=BOB.fingerprint, actions=(STORE,), not_after=NOW + 60, nonce=ID)
RELEASE_OF_A_FILE = replace(NOTICE, change=DEREGISTER)
RELEASE_OF_SECRETS = replace(RELEASE_OF_A_FILE, files=(SLOTS_PREFIX.ljust(64, "0"),))


@pytest.mark.parametrize(
    ("valid", "member"),
    [
        (CommitDeclaration(DIGEST, DIGEST), "history"),
        (Waited(DIGEST, DIGEST), "change"),
        (Acceptance("bob", BOB, DIGEST), "transfer"),
        (OldEpochs("ch-1", DIGEST, ()), "roster"),
        (MEMBER, "fingerprint"),
    ],
    ids=lambda each: each if isinstance(each, str) else type(each).__name__,
)
def test_a_value_with_a_short_digest_cannot_be_made(valid, member):
    assert member in refused(Reason.MALFORMED, lambda: replace(valid, **{member: DIGEST[:-2]})).message


@pytest.mark.parametrize("member", ["key_id", "classification"])
def test_a_request_for_approvals_is_for_a_document_or_for_a_period(member):
    for_document = ApprovalRequest(**WHO, to=("bob",), reason="audit", not_after=NOW + 60, document=b"{}")
    for_period = replace(for_document, document=b"", key_id="hr", classification="payroll")
    for valid, wrong in ((for_document, "hr"), (for_period, "")):
        assert outcome(owned(valid)) == "ok"
        refused(Reason.MALFORMED, owners.open_owners, change(valid.KIND, valid.body() | {member: wrong}, "alice"))


def test_an_approval_without_a_scope_is_void():
    approval = Approval(**WHO, request=DIGEST, scope=DIGEST, reason="audit", not_after=NOW + 60)
    assert outcome(owned(approval)) == "ok"
    assert outcome(owned(replace(approval, scope=""))) is Reason.MALFORMED


def test_only_a_custodian_of_the_roster_says_what_is_decided():
    def said_by(name):
        return CommitDeclaration(DIGEST, identity(name).public.fingerprint).sign(identity(name), FIRST, NOW)

    assert outcome(said_by(EVERYONE[0])) == "ok"
    ledger = Ledger()
    ledger.roster = FIRST
    error = refused(Reason.ROSTER, judge_committed, said_by("stranger"), ledger)
    assert isinstance(error, StateError)
    assert "no such custodian" in error.message


def accepted_by_bob(content):
    return sign_bulletin(Acceptance("bob", BOB, name_of(content).digest).change(FIRST, NOW), [identity("bob")])


def transfer_to_bob():
    """All changes that make bob the heir of alice."""
    offer = OwnerTransfer("alice", ALICE, "bob", BOB.fingerprint, by_operators=False).change(FIRST, NOW)
    content = sign_bulletin(offer, [identity("alice")])
    quorum = map(identity, EVERYONE[:2])
    waited = [Waited(offer.digest, each.public.fingerprint).sign(each, FIRST, NOW) for each in quorum]
    return [content, accepted_by_bob(content), *waited]


def test_a_waiting_change_of_another_kind_cannot_be_accepted():
    release = owned(owners.Notice(**WHO, notice=RELEASE_OF_SECRETS))
    assert outcome(release, accepted_by_bob(release)) is Reason.STATE


def test_a_member_releases_no_epoch_of_small_secrets():
    team = owned(Delegations(**WHO, delegations=(MEMBER,)))
    value = owners.Notice(**WHO, notice=RELEASE_OF_A_FILE, delegate=Delegate("bob", BOB))
    assert outcome(team, owned(value, "bob")) == "ok"
    assert outcome(team, owned(replace(value, notice=RELEASE_OF_SECRETS), "bob")) is Reason.DELEGATION


def test_an_heir_releases_no_epoch_of_small_secrets_under_the_retired_identity():
    transfer = transfer_to_bob()
    value = owners.Notice(**WHO, notice=RELEASE_OF_A_FILE, signer=BOB)
    assert outcome(*transfer, owned(value, "bob")) == "ok"
    assert outcome(*transfer, owned(replace(value, notice=RELEASE_OF_SECRETS), "bob")) is Reason.UNKNOWN_OWNER


def test_an_heir_cannot_name_a_delegate_that_has_not_signed():
    value = owners.Notice(**WHO, notice=NOTICE, signer=BOB)
    assert owners.open_owners(owned(value, "bob"))[1] == value
    both = replace(value, delegate=Delegate("carol", identity("carol").public))
    refused(Reason.MALFORMED, owners.open_owners, owned(both, "bob"))

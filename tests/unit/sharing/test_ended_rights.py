"""Rights that the ledger has ended: a withdrawn delegation, and those of a revoked roster."""

import pytest

from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.changes import waiting
from keyquorum_core.changes.delegations import STORE, Delegation, Delegations, in_ledger
from keyquorum_core.changes.epochs import judge_erasure
from keyquorum_core.changes.owners import Withdrawal
from keyquorum_core.changes.rules import ledger_entry_of, name_of
from keyquorum_core.changes.transfers import Acceptance, OwnerTransfer, retired
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from scripts.vectors.cluster.make_change_vectors import ALICE, FIRST, owned
from scripts.vectors.cluster.make_epoch_vectors import EVERYONE, erasure, revocations
from scripts.vectors.vector_files import NOW, identity
from tests.support.ceremonies import refused
from tests.support.logs.vectors import Ledger

BOB = identity("bob").public


def ledger_with(*contents):
    ledger = Ledger()
    for content in (sign_roster(FIRST, [identity("ann")]), *contents):
        assert ledger.enter(ledger_entry_of(content, NOW), content)[0] == "ok"
    return ledger


def test_a_withdrawal_ends_a_delegation_that_is_still_listed():
    member = Delegation(name="bob", fingerprint=BOB.fingerprint, actions=(STORE,), not_after=NOW + 60, nonce="1" * 32)
    team = owned(Delegations(owner="alice", identity=ALICE, delegations=(member,)))
    assert in_ledger(ledger_with(team), "alice", ALICE, "bob") == member
    ledger = ledger_with(team, owned(Withdrawal(owner="alice", identity=ALICE, ends=(member.id,))))
    error = refused(Reason.DELEGATION, in_ledger, ledger, "alice", ALICE, "bob")
    assert error.message == "alice has no delegation to bob, or has revoked it"


def test_a_revoked_roster_erases_nothing_even_if_its_custodians_have_read_the_revocation():
    revocation = revocations(1, [("roster", FIRST.digest)])
    consents = erasure(2, OrderedBy.OPERATORS, revoked=("", name_of(revocation).digest))
    error = refused(Reason.REVOKED, judge_erasure, consents, ledger_with(revocation))
    assert error.message == "the operators revoked the ledger's roster"


@pytest.mark.parametrize(
    ("roster", "outcome"),
    [(FIRST.previous, waiting.OVER), (FIRST.digest, waiting.CANCELLED)],
    ids=["an earlier roster", "their roster"],
)
def test_operators_transfer_nothing_after_the_revocation_of_their_roster(roster, outcome):
    order = OwnerTransfer("alice", ALICE, "bob", BOB.fingerprint, by_operators=True).change(FIRST, NOW)
    quorum = map(identity, EVERYONE[:2])
    ledger = ledger_with(
        revocations(1, [("roster", roster)]),
        sign_bulletin(order, [identity("ann")]),
        sign_bulletin(Acceptance("bob", BOB, order.digest).change(FIRST, NOW), [identity("bob")]),
        *(waiting.Waited(order.digest, each.public.fingerprint).sign(each, FIRST, NOW) for each in quorum),
    )
    assert ledger.newest(waiting.topic(order.digest)).value == outcome
    assert (ledger.newest(retired(ALICE.fingerprint)) is not None) == (outcome == waiting.OVER)

"""The vectors of docs/spec/transfer.md, the exact bytes of what is signed, and rules that the vectors do not reach."""

import json
from dataclasses import replace

import pytest

from keyquorum_core.changes import transfers, waiting
from keyquorum_core.changes.rules import judge, ledger_entry_of, name_of
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.changes.transfers import CompletedTransfer, OwnerTransfer
from keyquorum_core.crypto.signing import peek_payload
from keyquorum_core.datasets.deletion import DATA_SET, DELETION_TYPE, Deletion
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import peek_roster
from scripts.vectors.cluster.make_change_vectors import ALICE, FIRST
from scripts.vectors.cluster.make_transfer_vectors import BOB, CAROL, TO_BOB, acceptance, revocations, transfer, waited
from scripts.vectors.vector_files import NOW, identity
from tests.support.ceremonies import refused
from tests.support.samples.signed_vectors import load

DOCUMENT = load("transfers")
NAMED = {each["name"]: each for each in DOCUMENT["vectors"]}
QUORUM = [each.id for each in FIRST.custodians[:2]]


class Ledger:
    def __init__(self):
        self.cluster_id, self.roster, self.time, self.topics, self.size = DOCUMENT["cluster_id"], None, NOW, {}, 0

    def newest(self, topic):
        return self.topics.get(topic.tag)

    def enter(self, content, leaf=None):
        self.size += 1
        try:
            effect = judge(leaf or ledger_entry_of(content, NOW), content, self)
        except KeyquorumError as error:
            return error.reason, {}
        means = {topic.tag: value for topic, value in {**effect.derived_entries, effect.topic: effect.value}.items()}
        self.topics |= {tag: InForce(effect.digest, value, self.size, lambda: content) for tag, value in means.items()}
        self.roster = peek_roster(content) if effect.topic == ROSTER else self.roster
        return "ok", means

    def outcomes(self, *contents):
        return [self.enter(each)[0] for each in contents]

    def wait(self, content):
        self.outcomes(*(waited(content, each) for each in QUORUM))
        return self.newest(waiting.topic(name_of(content).digest)).value.split()[0]


@pytest.fixture
def ledger():
    made = Ledger()
    made.enter(NAMED["the first roster"]["envelope"])
    return made


def test_the_ledger_of_the_vectors():
    ledger = Ledger()
    for vector in (each for each in DOCUMENT["vectors"] if "leaf" in each):
        found = ledger.enter(vector["envelope"], ChangeEntry.parse(vector["leaf"]))
        assert found == (vector["expect"], vector["means"]), vector["name"]


@pytest.mark.parametrize("name", [name for name, each in NAMED.items() if "leaf" not in each])
def test_orders_to_delete(name):
    given = NAMED[name]["envelope"], DOCUMENT["cluster_id"], DATA_SET, DOCUMENT["subject"], DOCUMENT["now"]
    if NAMED[name]["expect"] == "ok":
        assert Deletion.signer_of(*given) == ALICE
    else:
        refused(Reason(NAMED[name]["expect"]), Deletion.signer_of, *given)


def test_the_signed_bytes_are_pinned():
    def members(name):
        return list(peek_bulletin(NAMED[name]["envelope"]).body)

    assert members("a transfer") == ["by_operators", "heir", "heir_fingerprint", "identity", "owner"]
    assert members("an acceptance") == ["identity", "owner", "transfer"]
    assert members("one custodian has counted") == ["change", "custodian"]
    assert members("a change of the heir") == ["digest", "grants", "identity", "name", "owner", "signer"]
    assert DELETION_TYPE == "application/vnd.keyquorum.deletion.v1+json"
    payload = peek_payload(NAMED["an order to delete"]["envelope"], DELETION_TYPE, "order")
    assert list(json.loads(payload)) == ["cluster_id", "issued_at", "kind", "signer", "subject"]
    assert Deletion.parse(payload).payload() == payload


def test_two_owners_that_name_each_other_form_no_circle(ledger):
    there, back = transfer(TO_BOB, "alice"), transfer(OwnerTransfer("bob", BOB, "alice", ALICE.fingerprint), "bob")
    assert ledger.outcomes(there, back, acceptance(there), acceptance(back, "alice")) == ["ok"] * 4
    assert (ledger.wait(there), ledger.wait(back)) == ("over", "cancelled")
    kept = InForce("", str(CompletedTransfer("bob", "alice", ALICE.fingerprint, False)), 0, bytes)
    ledger.topics[transfers.retired(BOB.fingerprint).tag] = kept
    refused(Reason.STATE, transfers.steps_from, ALICE.fingerprint, ledger.newest)


@pytest.mark.parametrize("subject", [ALICE, BOB], ids=["owner", "heir"])
def test_a_revocation_cancels_a_transfer_also_if_it_is_lifted(ledger, subject):
    first, revoke = transfer(TO_BOB, "alice"), revocations([subject.fingerprint], [])
    assert ledger.outcomes(first, revoke, transfer(TO_BOB, "alice", first)) == ["ok", "ok", Reason.REVOKED]
    assert ledger.outcomes(revocations([], [subject.fingerprint], revoke)) == ["ok"]
    assert ledger.outcomes(waited(first, QUORUM[0])) == [Reason.STATE]
    again = transfer(TO_BOB, "alice", first, NOW + 1)
    assert (ledger.outcomes(again, acceptance(again)), ledger.wait(again)) == (["ok", "ok"], "over")


@pytest.mark.parametrize("signer", ["alice", "ann"])
def test_no_period_ends_before_the_heir_has_accepted_this_very_transfer(ledger, signer):
    value = replace(TO_BOB, by_operators=signer == "ann")
    first = transfer(value, signer)
    second = transfer(value, signer, first)
    assert ledger.outcomes(acceptance(second), first, acceptance(first), second) == [Reason.STATE, "ok", "ok", "ok"]
    assert (ledger.wait(second), ledger.newest(transfers.retired(ALICE.fingerprint))) == ("waiting", None)
    assert (ledger.outcomes(acceptance(second, now=NOW + 1)), ledger.wait(second)) == (["ok"], "over")


def test_a_revoked_heir_cannot_accept(ledger):
    first = transfer(TO_BOB, "alice")
    assert ledger.outcomes(first, revocations([BOB.fingerprint], []), acceptance(first)) == ["ok", "ok", Reason.STATE]


def test_a_second_transfer_of_a_name_keeps_the_first_in_its_chain(ledger):
    first = transfer(replace(TO_BOB, heir="alice", by_operators=True), "ann")
    second = transfer(OwnerTransfer("alice", BOB, "carol", CAROL.fingerprint), "bob")
    for each, accepted in ((first, acceptance(first, name="alice")), (second, acceptance(second, "carol"))):
        assert (ledger.outcomes(each, accepted), ledger.wait(each)) == (["ok", "ok"], "over")
    steps = transfers.steps_from(ledger.newest(transfers.transferred("alice")).value, ledger.newest)
    assert [(step.heir, step.by_operators) for step, _ in steps] == [("alice", True), ("carol", False)]


@pytest.mark.parametrize("second", ["inherits", "retires"])
def test_of_two_transfers_that_wait_only_the_first_gives_an_identity_its_name(ledger, second):
    first = transfer(TO_BOB, "alice")
    other = transfer(OwnerTransfer("carol", CAROL, "eve", BOB.fingerprint), "carol")
    accepted = acceptance(other, name="eve")
    if second == "retires":
        other = transfer(OwnerTransfer("eve", BOB, "carol", CAROL.fingerprint), "bob")
        accepted = acceptance(other, "carol")
    assert ledger.outcomes(other, accepted, first, acceptance(first)) == ["ok"] * 4
    assert (ledger.wait(first), ledger.wait(other)) == ("over", "cancelled")


def test_late_and_padded_changes_are_void(ledger):
    late = sign_bulletin(TO_BOB.change(FIRST, NOW - 9, "", NOW - 1), [identity("alice")])
    first = transfer(TO_BOB, "alice")
    assert ledger.outcomes(late, first + b" " * (1 << 20), first) == [Reason.EXPIRED, Reason.TOO_LARGE, "ok"]
    assert ledger.outcomes(waited(first, QUORUM[0]) + b" " * (16 << 10)) == [Reason.TOO_LARGE]
    assert ledger.outcomes(acceptance(first) + b" " * (32 << 10)) == [Reason.TOO_LARGE]


@pytest.mark.parametrize(
    "fault", [{"heir": ""}, {"heir_fingerprint": ""}, {"heir_fingerprint": ALICE.fingerprint}, {"owner": "No name"}]
)
def test_a_malformed_transfer(fault):
    refused(Reason.MALFORMED, lambda: replace(TO_BOB, **fault))

"""The vectors of docs/spec/changes.md, and the exact bytes of what is signed."""

import base64
import hashlib
import json

import pytest

from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.rules import NO_HISTORY, next_history
from keyquorum_core.changes.statement import STATEMENT_TYPE, LedgerStatement, Question
from keyquorum_core.crypto.signing import peek_payload, peek_type
from keyquorum_core.encoding.transcript import H
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.errors import MalformedError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import peek_roster
from tests.support.logs.vectors import DOCUMENT, NAMED, Ledger
from tests.support.samples.signed_vectors import load


def test_the_ledger_of_the_vectors():
    ledger, history = Ledger(), NO_HISTORY
    for vector in (each for each in DOCUMENT["vectors"] if "leaf" in each):
        leaf, history = ChangeEntry.parse(vector["leaf"]), next_history(history, vector["leaf"])
        assert (leaf.content_sha256, history) == (hashlib.sha256(vector["envelope"]).hexdigest(), vector["history"])
        assert ledger.enter(leaf, vector["envelope"]) == (vector["expect"], vector["means"]), vector["name"]


@pytest.mark.parametrize("name", [name for name, each in NAMED.items() if "leaf" not in each])
def test_statements(name):
    roster, question = (
        peek_roster(NAMED["the first roster"]["envelope"]),
        Question(DOCUMENT["nonce"], (DOCUMENT["topic"],)),
    )
    found = LedgerStatements(roster, question, {roster.custodians[0].id: NAMED[name]["envelope"]}, {})
    assert ("current" if found.current else "valid" if found.valid else "invalid") == NAMED[name]["expect"]


def test_the_signed_bytes_are_pinned():
    envelope = NAMED["a data set with a grant"]["envelope"]
    change = peek_bulletin(envelope)
    assert peek_type(envelope, "change") == "application/vnd.keyquorum.change.v1+json"
    assert change.payload() == peek_payload(envelope, change.payload_type, "change")
    assert list(json.loads(change.payload())) == [
        "body", "cluster", "cluster_id", "expires_at", "issued_at", "kind", "last_moment", "version",
    ]  # fmt: skip
    assert list(change.body) == ["digest", "grants", "identity", "name", "owner"]
    assert STATEMENT_TYPE == "application/vnd.keyquorum.statement.v1+json"
    payload = peek_payload(NAMED["a statement"]["envelope"], STATEMENT_TYPE, "statement")
    assert LedgerStatement.parse(payload).payload() == payload


def test_the_members_about_older_epochs_are_pinned():
    plain, payload = (
        peek_payload(NAMED[name]["envelope"], STATEMENT_TYPE, "statement")
        for name in ("a statement", "a statement about older epochs")
    )
    keys = {"hr": "4/" + "04" * 32, "hr/1": "1/" + "01" * 32, "hr/2": "2/" + "02" * 32, "hr/3": ""}
    keys["hr/4"] = keys["hr"]
    assert not {"keys", "holds"} & json.loads(plain).keys()
    assert json.loads(payload) == {**json.loads(plain), "keys": keys, "holds": ["hr/2", "hr/4"]}
    assert b',"holds":["hr/2","hr/4"],"keys":{"hr":"4/04' in payload
    found = LedgerStatement.parse(payload)
    assert (found.holds, found.payload()) == (("hr/2", "hr/4"), payload)


@pytest.mark.parametrize("holds", [b"[]", b'["hr/0"]', b'["hr/02"]', b'"hr/2"'])
def test_holds_is_left_out_or_lists_epochs(holds):
    payload = peek_payload(NAMED["a statement about older epochs"]["envelope"], STATEMENT_TYPE, "statement")
    with pytest.raises(MalformedError):
        LedgerStatement.parse(payload.replace(b'["hr/2","hr/4"]', holds))


def test_the_members_about_a_kept_change_are_pinned():
    plain, payload = (
        peek_payload(NAMED[name]["envelope"], STATEMENT_TYPE, "statement")
        for name in ("a statement", "a statement with a kept change")
    )
    (topic,), kept = json.loads(plain)["topics"], {"kept": "ef" * 32, "kept_means": "05" * 32}
    assert list(topic) == ["decided", "decided_means", "newest", "newest_means", "tag"]
    assert json.loads(payload) == {**json.loads(plain), "topics": [topic | kept]}
    assert b'"decided_means":"","kept":"' + b"ef" * 32 + b'","kept_means":"' + b"05" * 32 + b'","newest":' in payload
    found = LedgerStatement.parse(payload)
    assert (found.topics[0].kept, found.topics[0].kept_means, found.payload()) == ("ef" * 32, "05" * 32, payload)


@pytest.mark.parametrize(("right", "wrong"), [(b"ef" * 32, b""), (b"ef" * 32, b"ef"), (b"05" * 32, b"")])
def test_the_members_about_a_kept_change_are_left_out_or_filled(right, wrong):
    payload = peek_payload(NAMED["a statement with a kept change"]["envelope"], STATEMENT_TYPE, "statement")
    with pytest.raises(MalformedError):
        LedgerStatement.parse(payload.replace(right, wrong))


def test_the_ledger_with_the_rare_kinds_and_the_exceptions():
    document, ledger = load("change-rules"), Ledger()
    ledger.cluster_id = document["cluster_id"]
    for vector in document["vectors"]:
        found = ledger.enter(ChangeEntry.parse(vector["leaf"]), vector["envelope"])
        assert found == (vector["expect"], vector["means"]), vector["name"]


def test_a_statement_without_the_subject_of_the_question_is_invalid():
    roster = peek_roster(NAMED["the first roster"]["envelope"])
    custodian = roster.custodians[0].id
    question = Question(DOCUMENT["nonce"], (DOCUMENT["topic"],), subject="owner alice")
    found = LedgerStatements(roster, question, {custodian: NAMED["a statement"]["envelope"]}, {})
    assert not found.valid
    assert found.problems[custodian] == "its statement answers another question"


def test_the_members_about_an_inherited_service_are_pinned():
    envelope = NAMED["another question, about an inherited service"]["envelope"]
    payload = peek_payload(envelope, STATEMENT_TYPE, "statement")
    assert f'"owner":"bob","owner_fingerprint":"{"06" * 32}","passed_on":"{"07" * 16}",'.encode() in payload
    assert LedgerStatement.parse(payload).payload() == payload


def test_the_cancellation_of_a_job_is_pinned():
    (vector,) = (each for each in load("change-rules")["vectors"] if each["name"] == "a cancelled job")
    change = peek_bulletin(vector["envelope"])
    assert (change.kind, list(change.body)) == ("job-cancellation", ["identity", "job", "owner"])
    identity = base64.b64decode(change.body["identity"])
    assert list(vector["means"]) == [H("keyquorum/v1/topic", b"job-cancellation", b"a" * 26, identity).hex()]

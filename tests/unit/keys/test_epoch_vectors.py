"""The vectors for certificates, data notices and erasures in the ledger, and the exact bytes of an erasure."""

import dataclasses
import hashlib

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.epochs import erasure_of
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.operators.bulletin import peek_bulletin
from tests.support.logs.vectors import Ledger
from tests.support.samples.signed_vectors import load

DOCUMENT = load("epochs")
NAMED = {each["name"]: each["envelope"] for each in DOCUMENT["vectors"]}


def read(last=""):
    ledger = Ledger()
    ledger.cluster_id = DOCUMENT["cluster_id"]
    for vector in DOCUMENT["vectors"]:
        found = ledger.enter(ChangeEntry.parse(vector["leaf"]), vector["envelope"])
        assert found == (vector["expect"], vector["means"]), vector["name"]
        if vector["name"] == last:
            break
    return ledger


def test_the_ledger_of_the_vectors():
    read()


def test_the_signed_bytes_are_pinned():
    ledger, noticed = read("a notice"), peek_bulletin(NAMED["a notice"])
    assert list(noticed.body) == ["identity", "notice", "owner"]
    assert list(noticed.body["notice"]) == ["change", "cluster", "epoch", "files", "key_id", "number", "owner", "until"]
    plan = peek_certificate(NAMED["the first certificate of an older key"]).plan
    plan = dataclasses.replace(plan, kind=CeremonyKind.DESTROY, ordered_by=OrderedBy.POLICY)
    digest = hashlib.sha256(plan.to_payload()).hexdigest()
    assert erasure_of(plan, ledger).payload().decode() == (
        f'{{"body":{{"ceremony_id":"{plan.ceremony_id}","epoch":4,"key_id":"demo","ordered_by":"policy",'
        f'"plan":"{digest}","policy":"","revoked_policies":"","revoked_roster":"",'
        f'"roster":"{plan.roster_digest}"}},"cluster":"demo",'
        f'"cluster_id":"{ledger.cluster_id}","expires_at":1800691200,"issued_at":1800000000,"kind":"erasure",'
        f'"last_moment":1800691200,"replaces":"{noticed.digest}","version":1}}'
    )
    assert peek_bulletin(NAMED["a cancellation"]).payload().decode() == (
        '{"body":{"ceremony_id":"13d0679cab3566776c2773e3c95954d3","consent":false},"cluster":"demo",'
        f'"cluster_id":"{ledger.cluster_id}","expires_at":1800000001,"issued_at":1800000000,"kind":"cancellation",'
        '"version":1}'
    )
    ledger.time = 2**40
    assert erasure_of(plan, ledger).last_moment > ledger.time, "a false time does not prevent erasures"

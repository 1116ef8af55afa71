"""A document with an invented quorum rule is cheap to read."""

import hashlib
import json
import sys
from base64 import b64decode
from contextlib import suppress

import pytest

from keyquorum_core import quorum
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import sign_many
from keyquorum_core.encoding.jcs import dumps
from keyquorum_core.encoding.members import write_members
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.leaves.types import Change
from keyquorum_core.operators.roster import sign_roster
from scripts.vectors.cluster.make_change_vectors import FIRST
from scripts.vectors.cluster.make_epoch_vectors import certificate
from scripts.vectors.cluster.make_succession_vectors import custodian
from scripts.vectors.vector_files import NOW, identity
from tests.interop.test_verifier_agrees import leaf_for
from tests.unit.ledger.test_change_vectors import Ledger

BEGINNING = sign_roster(FIRST, [identity("ann")])


def any_leaf(content):
    return Change(kind="key", topic_sha256="0" * 64, content_sha256=hashlib.sha256(content).hexdigest(), time=NOW)


def payload_of(content):
    return json.loads(b64decode(json.loads(content)["payload"]))


def edited(content, member, values, *signers):
    payload = payload_of(content)
    (payload[member] if member else payload).update(values)
    return sign_many(map(identity, signers), json.loads(content)["payloadType"], dumps(payload))


def large_roster(prefix, count, rule, *signers):
    custodians = [write_members(custodian(f"{prefix}-{n:02}", "CH")) for n in range(count)]
    chain = {"version": FIRST.version + 1, "previous": FIRST.digest, "first_roster": FIRST.digest}
    return edited(BEGINNING, "", chain | {"custodians": custodians, "quorum": rule}, *signers)


def large_certificate(prefix, *signers):
    committee = [{"id": f"{prefix}-{n:02}", "jurisdiction": "CH"} for n in range(24)]
    return edited(certificate(2, "a" * 64), "plan", {"custodians": committee, "quorum": {"at_least": 21}}, *signers)


@pytest.mark.parametrize("kind", ["certificate", "roster", "first"])
def test_an_invented_quorum_rule_uses_no_memory(kind, monkeypatch):
    ledger = Ledger()
    if kind != "first":
        ledger.enter(leaf_for(BEGINNING, any_leaf(b"")), BEGINNING)
    rule = {"at_least": 21}
    content = large_certificate(kind, "ch-1") if kind == "certificate" else large_roster(kind, 24, rule, "ch-1")
    before = sys.getallocatedblocks()
    with monkeypatch.context() as patch:
        patch.setattr(quorum, "count_seeds", lambda *_: pytest.fail("a reader has evaluated the rule"))
        assert ledger.enter(any_leaf(content), content)[0] != "ok"
    with suppress(KeyquorumError):
        name_of(content)  # as a coordinator does with a custodian's offer
    assert sys.getallocatedblocks() - before < 10_000

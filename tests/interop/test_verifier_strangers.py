"""No stranger can make the verifier in JavaScript judge otherwise than custodians do."""

import pytest

from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.changes.delegations import Delegation, Delegations
from keyquorum_core.changes.owners import DataSetValue
from keyquorum_core.encoding.jcs import dumps
from scripts.vectors.cluster.make_change_rule_vectors import BOB, OF_ALICE, SLOTS
from scripts.vectors.cluster.make_change_vectors import FIRST, change, owned
from scripts.vectors.cluster.make_epoch_vectors import erasure, notice
from scripts.vectors.vector_files import NOW, b64, identity
from tests.support.logs.large_contents import BEGINNING, any_leaf, edited, large_roster, payload_of
from tests.support.logs.vectors import Ledger
from tests.support.outside.verifier import leaf_for, node, verifier

__all__ = ["verifier"]

READER = """
import { readFileSync } from "node:fs";
import { ChangeChain } from "./src/index.js";
const [id, entries] = JSON.parse(readFileSync(0));
const chain = new ChangeChain(id);
console.log(JSON.stringify(entries.map((entry) => {
  try {
    const { marks } = chain.read(...entry.map((each) => Buffer.from(each, "base64")));
    return Object.fromEntries(marks.map((each) => [each.tag, each.means]));
  } catch (error) { return error.reason; }
})));
"""
MEMBER = Delegation(name="bob", fingerprint=BOB.fingerprint, actions=("store",), not_after=NOW + 60, nonce="55" * 16)
TEAM = owned(Delegations(**OF_ALICE, delegations=(MEMBER,)))
AS_BOB = {"name": "bob", "identity": b64(BOB.to_bytes())}


def both(verifier, *contents, like=None):
    """The marks by the custodians' rules and by the verifier. A malformed content gets the topic of ``like``."""
    ledger, other = Ledger(), leaf_for(like or notice(0), any_leaf(b""))
    entries = [(leaf_for(each, other), each) for each in (BEGINNING, *contents)]
    given = [FIRST.digest, [[b64(leaf.to_bytes()), b64(content)] for leaf, content in entries]]
    return [ledger.enter(*each)[1] for each in entries], node(verifier, READER, given)


def test_a_roster_that_is_too_large_for_the_verifier_is_not_called_void(verifier):
    rule = {"at_least": 2, "of": ["c-00", "c-01", "c-02"]}
    python, javascript = both(verifier, large_roster("c", 19, rule), large_roster("c", 19, rule, "ann"))
    assert [bool(each) for each in python] == [True, False, True]
    assert javascript[1:] == [{}, "ROSTER"]


@pytest.mark.parametrize(
    "more",
    [
        {"issuer": "ci", "token": "a"},
        {"issuer": "ci", "sealed_tokens": [{"custodian": "ch-1", "sealed": "YQ=="}]},
        {"token": ""},
        {"token": "a"},
        {"issuer": "ci", "token": "é"},
        {"issuer": "No name"},
    ],
)
def test_a_strangers_notice_before_an_erasure(verifier, more):
    delegate = {"name": "bob", "identity": b64(identity("mallory").public.to_bytes())} | more
    posing = edited(notice(0), "body", {"delegate": delegate}, "mallory")
    python, javascript = both(verifier, TEAM, posing, erasure(4, OrderedBy.POLICY))
    assert bool(python[-1]) != bool(python[-2])
    assert javascript == python


@pytest.mark.parametrize("milliseconds", [300_999, 301_000])
def test_a_notice_at_the_limit_of_its_date_before_an_erasure(verifier, milliseconds):
    said = payload_of(notice(milliseconds))["body"]["notice"] | {"files": [SLOTS]}
    late = edited(notice(0), "body", {"notice": said}, "alice")
    python, javascript = both(verifier, late, erasure(4, OrderedBy.POLICY))
    assert javascript == python


def test_a_member_that_names_an_issuer_stores_nothing(verifier):
    stored = owned(DataSetValue(**OF_ALICE, name="cohort", digest="77" * 32))
    python, javascript = both(verifier, TEAM, edited(stored, "body", {"delegate": AS_BOB | {"issuer": "ci"}}, "bob"))
    assert javascript == python


def test_the_coordinator_is_the_owner_of_the_drills(verifier):
    members = change("members", {"coordinator a": "bb" * 32, "coordinator b": "aa" * 32}, "ann")
    python, javascript = both(verifier, members)
    assert javascript == python


@pytest.mark.parametrize("values", [1 << 19, (1 << 19) + 1])
def test_both_count_the_values_of_a_change_alike(verifier, values):
    small = change("inventory", {"a": [0], "b": "text"}, "ann")
    more = values - sum(map(dumps(payload_of(small)).count, b"[{,"))
    python, javascript = both(verifier, edited(small, "body", {"a": [0] * (1 + more), "b": '",[{'}, "ann"), like=small)
    assert bool(python[-1]) == (values == 1 << 19)
    assert javascript == python

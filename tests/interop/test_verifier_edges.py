"""The verifier in JavaScript judges as custodians do: leaves, signatures' encodings, escapes and rosters."""

import json
from base64 import b64decode
from dataclasses import replace

import pytest

from keyquorum_core.crypto.signing import Identity, sign_many
from keyquorum_core.encoding.jcs import dumps
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import peek_roster
from scripts.vectors.vector_files import b64, identity
from tests.support.logs.vectors import DOCUMENT, NAMED, Ledger
from tests.support.outside.verifier import SIGNERS, leaf_for, node, verifier

__all__ = ["verifier"]

READER = """
import { readFileSync } from "node:fs";
import { ChangeChain } from "./src/index.js";
const [id, first, entries] = JSON.parse(readFileSync(0));
const bytes = (entry) => entry.map((each) => Buffer.from(each, "base64"));
console.log(JSON.stringify(entries.map((entry) => {
  const chain = new ChangeChain(id);
  chain.read(...bytes(first));
  try { return chain.read(...bytes(entry)).valid; } catch (error) { return error.reason ? "no leaf" : String(error); }
})));
"""
AUDITOR = """
import { readFileSync } from "node:fs";
import { verifyChanges } from "./src/index.js";
const [roster, entries] = JSON.parse(readFileSync(0));
const changes = entries.map(([leaf], index) => ({ index, bytes: Buffer.from(leaf) }));
console.log(verifyChanges({ changes }, roster, () => Buffer.from(entries.shift()[1])).rosterRevoked);
"""
FIRST, DATA = NAMED["the first roster"], NAMED["a data set with a grant"]
KEYS = {each.public: each for each in map(identity, SIGNERS.split())}
ROSTER = peek_roster(FIRST["envelope"])


def agree(verifier, entries):
    """Both readers judge each entry after the first roster. Returns the verdicts."""
    python = []
    for leaf, content in entries:
        (ledger := Ledger()).enter(ChangeEntry.parse(FIRST["leaf"]), FIRST["envelope"])
        try:
            python.append(ledger.enter(ChangeEntry.parse(leaf), content)[0] == "ok")
        except KeyquorumError:
            python.append("no leaf")
    first, *rest = ([b64(leaf), b64(content)] for leaf, content in [(FIRST["leaf"], FIRST["envelope"]), *entries])
    assert node(verifier, READER, [DOCUMENT["cluster_id"], first, rest]) == python
    return python


def entry(content):
    return leaf_for(content, ChangeEntry.parse(DATA["leaf"])).to_bytes(), content


def test_altered_leaves(verifier):
    leaf = json.loads(DATA["leaf"])
    numbers = 0, 1, True, -1, 2**32, 2**40, 2**53 - 1, "1"
    words = "", "a" * 32, "a" * 48, "a" * 49, "a.b", "a_b", "a-", "1", "a\n"
    edits = [{name: each} for name in ("time", "version") for each in numbers] + [{"kind": each} for each in words]
    verdicts = agree(verifier, [(dumps(leaf | each), DATA["envelope"]) for each in edits])
    assert set(verdicts) == {True, False, "no leaf"}


def test_other_encodings_of_a_signature(verifier):
    envelope = json.loads(DATA["envelope"])
    ed, ml = (b64decode(each["sig"]) for each in envelope["signatures"])
    order = 2**252 + 27742317777372353535851937790883648493
    pairs = [(ed[:32] + (int.from_bytes(ed[32:], "little") + order).to_bytes(32, "little"), ml), (ed + b"\0", ml)]
    pairs += [(ed, ml), (ed, bytes(3309)), (ed, b"\xff" * 3309), (ed, ml[:48] + b"\xff" * 3200 + ml[-61:])]
    for at in range(3248, 3309):  # the hints
        pairs += [(ed, ml[:at] + b"\xff" + ml[at + 1 :]), (ed, ml[:at] + ml[at : at + 2][::-1] + ml[at + 2 :])]
    pairs.append((ed, ml[:-60] + ml[-61:-7] + bytes(each + 1 for each in ml[-6:])))
    verdicts = agree(
        verifier, [entry(dumps(envelope | {"signatures": [{"sig": b64(x)} for x in each]})) for each in pairs]
    )
    assert verdicts == [each == (ed, ml) for each in pairs]


@pytest.mark.parametrize("kind", ["escapes", "brackets", "digits"])
def test_a_large_void_change_does_not_stop_the_verifier(verifier, kind):
    count = 6_000_000
    forms = {"escapes": b'"%b"' % (b"\\/" * count), "brackets": b"[" * 10**6 + b"]" * 10**6, "digits": b"1" * count}
    assert agree(verifier, [entry(forms[kind])]) == [False]


def successor(operators, signers):
    people = tuple(replace(ROSTER.operators[0], name=f"o{n:02}", identity=x.public) for n, x in enumerate(operators))
    chain = {"version": ROSTER.version + 1, "previous": ROSTER.digest, "first_roster": ROSTER.cluster_id}
    roster = replace(ROSTER, operators=people, operator_threshold=1, **chain)
    return entry(sign_many(signers, roster.payload_type, roster.payload()))


@pytest.mark.parametrize("kind", ["plain", "shared key", "too many"])
def test_a_roster_with_new_operators(verifier, kind):
    old, new = [KEYS[each.identity] for each in ROSTER.operators], Identity.generate()
    others = {
        "plain": [],
        "shared key": [Identity.from_seeds(bytes(32), old[0].seeds()[1])],
        "too many": [Identity.generate() for _ in range(63)],
    }
    assert agree(verifier, [successor([new, *others[kind]], [new, *old])]) == [kind == "plain"]


@pytest.mark.parametrize("name", ["toJSON", "__proto__", "constructor", "10", "\U0001f600"])
def test_members_with_names_that_javascript_treats_specially(verifier, name):
    envelope = json.loads(DATA["envelope"])
    payload = json.loads(b64decode(envelope["payload"])) | {"kind": "other", "body": {name: "a", "9": 1, "\uff00": 1}}
    signers = [KEYS[each.identity] for each in ROSTER.operators]
    assert agree(verifier, [entry(sign_many(signers, envelope["payloadType"], dumps(payload)))]) == [True]


def test_a_revoked_roster_is_reported(verifier):
    revoked = {"at": ROSTER.issued_at, "reason": "stolen", "subject": ROSTER.digest, "target": "roster"}
    envelope = json.loads(DATA["envelope"])
    own = {"kind": "revocations", "body": {"lifted": [], "revoked": [revoked]}}
    payload = dumps(json.loads(b64decode(envelope["payload"])) | own)
    signed = sign_many([KEYS[each.identity] for each in ROSTER.operators], envelope["payloadType"], payload)
    entries = [[each.decode() for each in pair] for pair in ((FIRST["leaf"], FIRST["envelope"]), entry(signed))]
    roster = {"clusterId": ROSTER.cluster_id, "digest": ROSTER.digest}
    assert [node(verifier, AUDITOR, [roster, entries[:count]]) for count in (1, 2)] == [False, True]


@pytest.mark.parametrize("signer", ["custodian", "operator"])
def test_a_new_operator_that_has_one_key_of_a_replaced_custodian(verifier, signer):
    gone, *staying = ROSTER.custodians
    twin = Identity.from_seeds(KEYS[gone.identity].seeds()[0], bytes(32))
    roster = replace(
        ROSTER,
        custodians=(replace(gone, identity=Identity.generate().public), *staying),
        operators=(*ROSTER.operators, replace(ROSTER.operators[0], name="zoe", identity=twin.public)),
        version=ROSTER.version + 1,
        previous=ROSTER.digest,
        first_roster=ROSTER.cluster_id,
    )
    signers = [
        *(KEYS[each.identity] for each in ROSTER.operators),
        twin if signer == "operator" else KEYS[gone.identity],
    ]
    signed = sign_many(signers, roster.payload_type, roster.payload())
    assert agree(verifier, [entry(signed)]) == [signer == "custodian"]

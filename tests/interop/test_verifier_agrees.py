"""The verifier in JavaScript and the custodians' rules give the same marks to altered forms of every kind of change."""

import copy
import json
import subprocess
from base64 import b64decode
from itertools import product

import pytest

from keyquorum_core.attestation.inventory import HARDWARE
from keyquorum_core.crypto.signing import sign_many
from keyquorum_core.encoding.jcs import dumps
from keyquorum_core.entries.types import ChangeEntry
from scripts.vectors.vector_files import b64, identity
from tests.support.logs.vectors import Ledger
from tests.support.outside.programs import environment, program
from tests.support.outside.verifier import SIGNERS, leaf_for, verifier
from tests.support.samples.signed_vectors import load

__all__ = ["verifier"]

TEXTS = "", "bob", "a.b", "\U0001fae8", "a\xa0b", "a\xadb", " ", "a" * 64
IDS = "ab", "ab" * 16, "ab" * 32, "ab" * 64, "i-0123abcd"
READER = """
import { createInterface } from "node:readline";
import { ChangeChain } from "./src/index.js";
const chain = new ChangeChain(process.argv[1]);
for await (const line of createInterface({ input: process.stdin })) {
  const [leaf, content, stays] = JSON.parse(line);
  const { roster } = chain.state;
  if (!stays) chain.state.apply = () => {};
  const { marks } = chain.read(Buffer.from(leaf, "base64"), Buffer.from(content, "base64"));
  delete chain.state.apply;
  if (!stays) chain.state.roster = roster;
  console.log(JSON.stringify(Object.fromEntries(marks.map((each) => [each.tag, each.means]))));
}
"""


def other_envelopes(content):
    """What the coordinator can alter without a key."""
    envelope = json.loads(content)
    signed = envelope["signatures"]
    lists = {"none": [], "half": signed[:1], "twice": signed * 2, "many": signed * 65}
    lists["empty"] = [*signed, {"sig": ""}, {"sig": ""}]
    for hint in ("", "\n", "\0", "\U0001f600" * 128, "a" * 129, None, "\u202e"):
        lists[f"hint {hint!a:.12}"] = [each | {"keyid": hint} for each in signed]
    for text in [each["sig"] for each in signed[:1]]:
        forms = {"spare bits": text[:-3] + chr(ord(text[-3]) + 1) + "==", "line": text + "\n", "short": text[:-2]}
        lists |= {name: [{"sig": form}, *signed[1:]] for name, form in forms.items()}
    for name, signatures in lists.items():
        yield f"signatures: {name}", dumps(envelope | {"signatures": signatures})
    for kib in (17, 65, 1025, 8193):
        yield f"{kib} KiB of spaces", content + b" " * (kib << 10)
    for encoding in ("utf-8-sig", "utf-16"):
        yield encoding, content.decode().encode(encoding)


def other_values(value, path=""):
    if isinstance(value, dict):
        for key, member in value.items():
            yield f"{path}.{key} left out", {name: each for name, each in value.items() if name != key}
            yield from ((name, value | {key: each}) for name, each in other_values(member, f"{path}.{key}"))
    elif isinstance(value, list):
        forms = {"empty": [], "twice": value * 2, "reversed": value[::-1], "a text": ["X y"]}
        yield from ((f"{path} {name}", each) for name, each in forms.items())
        for first in value[:1]:
            yield from ((name, [each, *value[1:]]) for name, each in other_values(first, f"{path}[]"))
    else:
        others = {bool: [not value], int: [0, 2**53 - 1]}.get(type(value), TEXTS)
        yield from ((f"{path} {each!a:.12}", each) for each in others)


def other_payloads(payload):
    """What the change's own signers can alter."""
    body = payload["body"]
    added = {"signer": body.get("identity"), "key_id": "", "nonce": "", "delegate": None, "spares_listed": False}
    for name, each in (*other_values(body), *((f"with {key}", body | {key: value}) for key, value in added.items())):
        yield name, dumps(payload | {"body": each})
    for key, values in {"cluster": ["zz"], "last_moment": [0, 1], "replaces": ["", "a" * 64]}.items():
        yield from ((f"{key} {each}", dumps(payload | {key: each})) for each in values)
    if payload["kind"] == "revocations" and body.get("revoked"):
        for target, kind, text in product(("hardware", "measurement"), (*HARDWARE, "other"), IDS):
            entry = {"target": target, "subject": f"{kind}:{text}", "reason": "broken", "at": 1}
            owner = entry | {"target": "owner", "subject": "a" * 64}  # its mark shows that the list was read
            listed = body | {"revoked": [*body["revoked"], entry, owner]}
            yield f"{target} {kind}:{text}", dumps(payload | {"body": listed})
    yield "not canonical", dumps(payload) + b" "


def altered(content, kind, signers, seen):
    """Each alteration once for each kind."""
    envelope = json.loads(content)
    payload = json.loads(b64decode(envelope["payload"]))
    keys = [signers.get(each["keyid"][:16]) for each in envelope["signatures"][::2]]
    if (kind := payload.get("kind", kind)) not in seen:
        seen[kind] = set()
        yield from other_envelopes(content)
    for name, each in other_payloads(payload) if "body" in payload and all(keys) else ():
        if name not in seen[kind]:
            seen[kind].add(name)
            yield name, sign_many(keys, envelope["payloadType"], each)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("file", ["changes", "change-rules", "epochs", "transfers"])
def test_both_readers_set_the_same_marks(verifier, file):
    def by_verifier(leaf, content, stays=False):
        print(json.dumps([b64(leaf.to_bytes()), b64(content), stays]), file=node.stdin, flush=True)
        return json.loads(node.stdout.readline())

    document, ledger, seen, differing, valid = load(file), Ledger(), {}, [], set()
    signers = {each.public.fingerprint[:16]: each for each in map(identity, SIGNERS.split())}
    ledger.cluster_id = document["cluster_id"]
    command = program("node"), "--input-type=module", "-e", READER, ledger.cluster_id
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=verifier, env=environment(verifier), **pipes) as node:
        for vector in (each for each in document["vectors"] if "leaf" in each):
            leaf, content = ChangeEntry.parse(vector["leaf"]), vector["envelope"]
            kind = leaf.kind if ledger.roster else f"first {leaf.kind}"
            for name, other in altered(content, kind, signers, seen) if vector["expect"] == "ok" else ():
                trial, entry = copy.copy(ledger), (leaf_for(other, leaf), other)
                trial.topics = dict(ledger.topics)
                verdict, marks = trial.enter(*entry)
                valid.add(verdict == "ok")
                if marks != by_verifier(*entry):
                    differing.append(f"{vector['name']}: {name}: custodians say {verdict}")
            assert ledger.enter(leaf, content)[1] == by_verifier(leaf, content, stays=True)
    assert not differing, "\n".join(differing)
    assert valid == {True, False}

import assert from "node:assert/strict";
import { createPrivateKey, sign } from "node:crypto";
import { test } from "node:test";
import { ml_dsa65 } from "@noble/post-quantum/ml-dsa.js";
import { Quorum } from "../src/cluster/quorum.js";
import { openSuccessor, parseRoster } from "../src/cluster/roster.js";
import { parseEnvelope, parseIdentity, signedBy, signers } from "../src/encoding/signatures.js";
import { fromBase64, load, run, verdict } from "./vectors.js";

const signatures = load("signatures");
const identity = (name) => parseIdentity(signatures.identities[name].public);
run(signatures, {
  open_envelope(v, bytes) {
    const payload = signedBy(parseEnvelope(bytes("envelope"), [v.payload_type]), identity(v.by));
    assert.deepEqual(payload, bytes("payload"));
  },
  open_multi(v, bytes) {
    const known = new Map(v.signers.map((name) => [name, identity(name)]));
    assert.deepEqual(signers(parseEnvelope(bytes("envelope"), [v.payload_type]), known, v.threshold).sort(), v.signed);
  },
  parse_identity: (v, bytes) => assert.equal(parseIdentity(bytes("public").toString("base64")).fingerprint, v.fingerprint),
});

for (const v of load("quorum-invalid").vectors) {
  test(`quorum-invalid: ${v.name}`, () => {
    assert.equal(verdict(() => new Quorum(v.custodians, v.quorum)), v.kind === "malformed" ? "MALFORMED" : "ROSTER");
  });
}

for (const v of load("derivation").vectors) {
  test(`derivation: ${v.name}`, () => {
    const { ids, holders } = new Quorum(v.custodians, v.quorum);
    const sets = holders.map((each) => ids.filter((id) => !each.includes(id)).sort());
    assert.deepEqual(sets.sort(), v.maximal_unqualified_sets.toSorted());
  });
}

const succession = load("succession");

function pair(name, message) {
  const [ed25519, mlDsa] = succession.seeds[name];
  const key = Buffer.from(`302e020100300506032b657004220420${ed25519}`, "hex");
  return [
    sign(null, message, createPrivateKey({ key, format: "der", type: "pkcs8" })),
    ml_dsa65.sign(message, ml_dsa65.keygen(Buffer.from(mlDsa, "hex")).secretKey, { context: Buffer.from("keyquorum/v1") }),
  ];
}

run(succession, {
  open_successor(v, bytes) {
    const { type } = parseRoster(bytes("payload"));
    const unsigned = { payload: bytes("payload").toString("base64"), payloadType: type, signatures: [] };
    const envelope = parseEnvelope(Buffer.from(JSON.stringify(unsigned)), [type]);
    envelope.signatures = v.signers.flatMap((name) => pair(name, envelope.message));
    openSuccessor(envelope, parseRoster(v.current ? bytes("current") : fromBase64(succession.current)));
  },
});

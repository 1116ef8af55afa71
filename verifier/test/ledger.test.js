import assert from "node:assert/strict";
import { Quorum } from "../src/cluster/quorum.js";
import { signedByLog, verifyCheckpoint, verifyProof } from "../src/ledger/checkpoints.js";
import { parseLeaf } from "../src/ledger/leaves.js";
import { cosignedBytes, parseKey, parseKeys } from "../src/ledger/notes.js";
import { parseBundle, parseTile, tilePath, verifyLog } from "../src/ledger/tiles.js";
import { leafHash, rootOf, verifyInclusion } from "../src/ledger/tree.js";
import { fromText, load, run, splice } from "./vectors.js";

const ledger = load("ledger", fromText);
const log = parseKeys(ledger.log, "1,6");
const same = (vector, found, expected) => vector.expect !== "ok" || assert.deepEqual(found, expected);

function rosterOf({ custodians, rule }) {
  const entries = Object.entries(custodians);
  return {
    log,
    quorum: new Quorum(entries.map(([id, each]) => ({ id, ...each })), rule),
    cosigners: new Map(entries.map(([id, each]) => [id, parseKeys(each.witness_key, "4,6")])),
    witnesses: new Map(),
  };
}

// The same keys and rule as in the vectors' policy of two of three witnesses.
const twoOfThree = rosterOf(ledger.vectors.find((vector) => vector.operation === "quorum"));

function served(size) {
  const files = new Map();
  const leaves = Array.from({ length: size }, (_, i) => Buffer.from(`leaf ${i}`));
  const above = [];
  for (let index = 0; 256 * index < size; index++) {
    const some = leaves.slice(256 * index, 256 * (index + 1));
    const hashes = some.map(leafHash);
    files.set(tilePath("entries", index, some.length), Buffer.concat(some.flatMap((l) => [Buffer.of(0, l.length), l])));
    files.set(tilePath(0, index, some.length), Buffer.from(hashes.join(""), "hex"));
    if (some.length === 256) above.push(rootOf(hashes));
  }
  return files.set(tilePath(1, 0, above.length), Buffer.from(above.join(""), "hex"));
}

run(
  ledger,
  {
    root: (v) => same(v, rootOf(v.leaves.map((leaf) => leafHash(Buffer.from(leaf, "hex")))), v.root),
    leaf: (v, bytes) => same(v, leafHash(bytes("data")), v.hash),
    inclusion: (v) => verifyInclusion(v.leaf_hash, v.index, v.proof, v),
    path: (v) => same(v, tilePath(v.level ?? "entries", v.index, v.width), v.name),
    bundle: (v, bytes) => same(v, parseBundle(bytes("data"), v.width).map((each) => each.toString("hex")), v.entries),
    tile: (v, bytes) => same(v, parseTile(bytes("data"), v.width), v.hashes),
    vkey: (v, bytes) => same(v, parseKey(bytes("data").toString()).id, v.key_id),
    checkpoint: (v, bytes) => same(v, signedByLog(bytes("data"), log).root, v.root),
    message(v) {
      const text = `${v.origin}\n${v.size}\n${Buffer.from(v.root, "hex").toString("base64")}\n`;
      for (const type of [4, 6]) {
        same(v, cosignedBytes({ type, name: v.cosigner }, v.time, { ...v, text }).toString("hex"), v[`message_0x0${type}`]);
      }
    },
    policy_verify: (v, bytes) => verifyCheckpoint(bytes("data"), twoOfThree, v),
    quorum: (v, bytes) => same(v, verifyCheckpoint(bytes("data"), rosterOf(v), v).quorumTime, v.quorum_time),
    tlog_proof: (v, bytes) => verifyProof(bytes("data"), twoOfThree, v, Buffer.from(v.leaf)),
    replay(v) {
      const files = served(v.leaves);
      const read = (path) => {
        const change = v.changes[path];
        return change ? splice(files.get(change.base), change, fromText(change.insert)) : files.get(path);
      };
      verifyLog(read, { size: v.leaves, root: v.root }, { past: v.past });
    },
  },
  (v) => {
    if (v.operation === "policy") return "the verifier takes the witnesses from the roster";
    if (v.operation === "add_checkpoint") return "the verifier is no witness";
    if (v.operation === "path" && v.expect !== "ok") return "the verifier writes paths, and reads none";
    if (v.operation === "consistency" || v.name === "served: a fork, after it") return "the verifier reads all leaves";
    return false;
  },
);

run(load("leaves", fromText), {
  leaf(v, bytes) {
    parseLeaf(bytes("data"));
    same(v, leafHash(bytes("data")), v.hash);
  },
});

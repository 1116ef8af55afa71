import assert from "node:assert/strict";
import { fromHex, sha256 } from "../src/encoding/bytes.js";
import { parseIdentity } from "../src/encoding/signatures.js";
import { openRoster, readResultFile, verifyResult } from "../src/index.js";
import { parseIntent } from "../src/ledger/leaves.js";
import { leafHash } from "../src/ledger/tree.js";
import { parseEvidence } from "../src/result/evidence.js";
import { checkWindow, openManifest, openOpening, openStatement, parseManifest } from "../src/result/manifest.js";
import { openWindow, parseWindow, verifyReceipt } from "../src/result/receipts.js";
import { fromBase64, fromText, load, run } from "./vectors.js";

const identity = (bytes) => parseIdentity(bytes.toString("base64"));

function parse(v, bytes) {
  const manifest = parseManifest(bytes("payload"));
  if (v.job_id) assert.deepEqual([manifest.jobId, manifest.digest], [v.job_id, v.subject]);
}

run(load("manifest-blake3"), { parse });
run(load("manifest-gpus"), { parse });
run(load("manifest-options"), { parse });
run(load("manifest-outputs"), { parse });
run(load("manifest-project"), { parse });
run(load("manifest-software"), { parse });
for (const name of ["manifest-private", "manifest-files"]) {
  run(load(name), { parse }, (v) => v.operation === "reveal" && "the verifier decrypts nothing");
}

run(
  load("manifest"),
  {
    parse,
    open(v, bytes) {
      const manifest = openManifest(bytes("envelope"));
      if (v.now) checkWindow(manifest, v.now);
    },
    open_opening: (v, bytes) => openOpening(bytes("envelope"), identity(bytes("signer")), v.job_id),
    open_result: (v, bytes) => openStatement(bytes("envelope"), identity(bytes("signer")), v.job_id),
  },
  (v) => {
    if (v.operation === "open_provenance") return "a result has no provenance statement";
    if (v.name === "owner HPKE key of unknown suite") return "the verifier decrypts nothing";
    if (["signed by another", "names another owner"].includes(v.name)) return "the job's id pins the owner";
    return false;
  },
);

run(
  load("release"),
  {
    leaf(v, bytes) {
      parseIntent(bytes("leaf"));
      assert.equal(leafHash(bytes("leaf")), v.hash);
    },
    window: (v, bytes) => openWindow(bytes("envelope"), identity(bytes("identity")), v),
    answer(v, bytes) {
      const { key_id: keyId, sealed, signature } = v.answer;
      const receipt = { ...v.answer, keyId, sealedSha256: fromHex(sha256(fromBase64(sealed))), signature: fromHex(signature) };
      verifyReceipt(receipt, parseWindow(bytes("window")), { ...v, leafHash: v.leaf_hash, keyId: v.key_id });
    },
  },
  (v) => ["share_info", "share", "nonce", "challenge"].includes(v.operation) && "the verifier takes no part in a release",
);

run(load("evidence", fromText), { any: (v, bytes) => assert.equal(parseEvidence(bytes("document")).digest, v.digest) });

for (const [name, postQuantum] of [["result", false], ["result-post-quantum", true]]) {
  const results = load(name);
  run(results, {
    any(v, bytes) {
      const roster = openRoster(fromBase64(results.roster), fromBase64(results.operators), results.now);
      let rest = bytes("payload");
      const take = (size) => {
        const taken = rest.subarray(0, size);
        rest = rest.subarray(size);
        return taken;
      };
      const found = verifyResult(readResultFile(take), v.job_id, roster, { now: results.now });
      assert.deepEqual(found.releases[0].custodians, v.custodians);
      assert.equal(found.postQuantum, postQuantum);
    },
  });
}

// The frame of an evidence document (evidence.md). The vendors' reports in it are not verified here.
import { fromBase64, sha256 } from "../encoding/bytes.js";
import { canonicalJson } from "../encoding/json.js";
import * as is from "../encoding/shapes.js";
import { KiB, MiB } from "../encoding/signatures.js";
import { need } from "../refusal.js";

export function parseEvidence(bytes) {
  const nonce = is.object({ custodian: is.custodianId, window: is.count, nonce: is.hex(32) });
  const item = is.object({
    type: is.word, evidence: is.base64(1, 512 * KiB), endorsements: is.list(is.base64(0, 512 * KiB), 0, 64),
  });
  const document = is.members("the evidence", canonicalJson(bytes, 4 * MiB), {
    v: is.oneOf(1),
    nonces: is.sorted(nonce, 1, 128, (each) => each.custodian),
    hpke_key: is.base64(1, 512 * KiB),
    signing_key: is.identity,
    items: is.list(item, 1, 24),
  });
  const types = document.items.map((each) => each.type);
  const others = types.filter((type) => type !== "nvidia-gpu");
  need(types.lastIndexOf("nvidia-gpu") === types.length - others.length - 1, "MALFORMED", "the GPUs are not first");
  need(new Set(others).size === others.length, "MALFORMED", "the evidence has a type twice");
  return {
    digest: sha256(bytes),
    types: [...new Set(types)],
    recipientSha256: sha256(fromBase64(document.hpke_key)),
    signingKey: document.signing_key,
  };
}

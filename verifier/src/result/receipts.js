// A custodian's proof that it released its share (release.md, "Windows" and "Answers").
import { fromHex, sha256, transcript, u64 } from "../encoding/bytes.js";
import { canonicalJson } from "../encoding/json.js";
import * as is from "../encoding/shapes.js";
import {
  checkEd25519Key, ed25519Verifies, KiB, mlDsaVerifies, parseEnvelope, payloadType, signedBy,
} from "../encoding/signatures.js";
import { need } from "../refusal.js";

export function parseWindow(payload) {
  const window = is.members("a window", canonicalJson(payload, 4 * KiB), {
    cluster: is.clusterName, custodian: is.custodianId, window: is.count, nonce: is.hex(32), answer_key: is.hex(32),
    not_before: is.count, not_after: is.count,
  });
  need(window.not_before === 30 * window.window, "MALFORMED", "a window begins at the wrong time");
  need(window.not_after === window.not_before + 60, "MALFORMED", "a window ends at the wrong time");
  checkEd25519Key(fromHex(window.answer_key));
  return window;
}

export function openWindow(bytes, identity, { custodian, cluster, now, skew }) {
  const window = parseWindow(signedBy(parseEnvelope(bytes, [payloadType("window")]), identity));
  need(window.custodian === custodian, "UNKNOWN_CUSTODIAN", "a window is of another custodian");
  need(window.cluster === cluster, "UNKNOWN_CUSTODIAN", "a window is of another cluster");
  // An answer key that was stolen later must not sign for this release.
  need(window.not_before - skew <= now, "STALE", `the window of ${custodian} is of a later time`);
  need(now < window.not_after + skew, "STALE", `the window of ${custodian} is of an earlier time`);
  return window;
}

export function verifyReceipt(receipt, window, { subject, leafHash, keyId, epoch }) {
  need(receipt.custodian === window.custodian, "UNKNOWN_CUSTODIAN", "a receipt is of another custodian");
  need(receipt.window === window.window, "STALE", "a receipt is of another window");
  need(receipt.keyId === keyId, "UNKNOWN_KEY", "a receipt is for another key");
  need(receipt.epoch === epoch, "EPOCH", "a receipt is for another epoch");
  const message = answerMessage(receipt, subject, leafHash);
  const verifies = ed25519Verifies(fromHex(window.answer_key), message, receipt.signature);
  need(verifies, "SIGNATURE", `the receipt of ${window.custodian} is not for this release`);
}

/** An answer key is Ed25519, so only this signature withstands a quantum computer. */
export function verifyIdentitySignature(receipt, identity, { subject, leafHash }) {
  const given = Buffer.from(receipt.identitySignature ?? []).subarray(0, 3373 + 64 * 32);
  need(given.length > 0, "SIGNATURE_MISSING", `the receipt of ${receipt.custodian} has no post-quantum signature`);
  const digests = given.subarray(3373);
  const isListed = (digests.toString("hex").match(/.{64}/g) ?? []).includes(sha256(answerMessage(receipt, subject, leafHash)));
  need(isListed, "SIGNATURE", `the identity of ${receipt.custodian} has signed other receipts`);
  const message = transcript("keyquorum/v1/receipts", digests);
  const verifies = ed25519Verifies(identity.ed25519, message, given.subarray(0, 64))
    && mlDsaVerifies(identity.mlDsa, message, given.subarray(64, 3373));
  need(verifies, "SIGNATURE", `the identity of ${receipt.custodian} has not signed this receipt`);
}

function answerMessage({ custodian, keyId, epoch, window, sealedSha256 }, subject, leafHash) {
  return transcript(
    "keyquorum/v1/answer", fromHex(subject), fromHex(leafHash), custodian, keyId, u64(epoch), u64(window), sealedSha256,
  );
}

// Hybrid identities and DSSE envelopes (signatures.md).
import { createPublicKey, verify } from "node:crypto";
import { ml_dsa65 } from "@noble/post-quantum/ml-dsa.js";
import { need } from "../refusal.js";
import { fromBase64, H, join } from "./bytes.js";
import { strictJson } from "./json.js";
import * as is from "./shapes.js";

export const KiB = 1024;
export const MiB = 1024 * KiB;
const P = 2n ** 255n - 19n;
const Y8 = 0x05fc536d880238b13933c6d305acdfd5f098eff289f4c345b027b2c28f95e826n;
const CONTEXT = Buffer.from("keyquorum/v1");

export const payloadType = (name, version = 1) => `application/vnd.keyquorum.${name}.v${version}+json`;

export function checkEd25519Key(key) {
  const y = BigInt(`0x${Buffer.from(key).reverse().toString("hex")}`) % 2n ** 255n;
  need(y < P, "MALFORMED", "an Ed25519 key is not canonical");
  // With such a key, one signature is valid for many messages.
  need(![0n, 1n, P - 1n, Y8, P - Y8].includes(y), "MALFORMED", "an Ed25519 key is of small order");
}

export function ed25519Verifies(key, message, signature) {
  const jwk = { kty: "OKP", crv: "Ed25519", x: key.toString("base64url") };
  return verify(null, message, createPublicKey({ key: jwk, format: "jwk" }), signature);
}

export function mlDsaVerifies(key, message, signature) {
  return signature.length === 3309 && ml_dsa65.verify(signature, message, key, { context: CONTEXT });
}

/** Reads a public identity from its base64. */
export function parseIdentity(text) {
  const bytes = fromBase64(text);
  need(bytes.length === 1984, "MALFORMED", "an identity does not have 1984 bytes");
  const [ed25519, mlDsa] = [bytes.subarray(0, 32), bytes.subarray(32)];
  checkEd25519Key(ed25519);
  return { bytes, ed25519, mlDsa, fingerprint: H("keyquorum/v1/identity", ed25519, mlDsa) };
}

/** Reads an envelope of one of these types. Its payload proves nothing until `signedBy` or `signers` has passed. */
export function parseEnvelope(bytes, types, limit = MiB) {
  const signature = is.object({ sig: is.base64(0, 3309) }, { keyid: is.string(0, 128) });
  const envelope = is.members("an envelope", strictJson(bytes, limit), {
    payload: is.text,
    payloadType: is.oneOf(...types),
    signatures: is.list(signature, 0, 128),
  });
  const [type, payload] = [envelope.payloadType, fromBase64(envelope.payload)];
  return {
    type,
    payload,
    message: join(`DSSEv1 ${Buffer.byteLength(type)} ${type} ${payload.length} `, payload),
    signatures: envelope.signatures.map((each) => fromBase64(each.sig)),
  };
}

/** Returns the names of those who signed. `known` is a Map from names to identities; any other signature is refused. */
export function signers(envelope, known, threshold) {
  const { message, signatures } = envelope;
  need(signatures.length % 2 === 0, "SIGNATURE_MISSING", "half of a pair of signatures is missing");
  need(signatures.length <= 2 * known.size, "SIGNATURE_EXTRA", "there are more signatures than signers");
  const names = [];
  for (let i = 0; i < signatures.length; i += 2) {
    const signer = [...known].find(([, identity]) => ed25519Verifies(identity.ed25519, message, signatures[i]));
    need(signer, "SIGNATURE", "an Ed25519 signature is of none of the expected signers");
    const [name, identity] = signer;
    // The same signer's other half, so that breaking one algorithm is not enough.
    need(mlDsaVerifies(identity.mlDsa, message, signatures[i + 1]), "SIGNATURE", `the ML-DSA-65 signature of ${name} is wrong`);
    // One signer must not count as two.
    need(!names.includes(name), "SIGNATURE_EXTRA", `${name} has signed twice`);
    names.push(name);
  }
  need(names.length >= threshold, "SIGNATURE_MISSING", `${names.length} have signed, and ${threshold} must`);
  return names;
}

/** Returns the payload if exactly this identity has signed it. */
export function signedBy(envelope, identity) {
  need(envelope.signatures.length <= 2, "SIGNATURE_EXTRA", "there are more than two signatures");
  signers(envelope, new Map([["the signer", identity]]), 1);
  return envelope.payload;
}

// Hashes, integers and base64 (derivation.md, signatures.md). Digests are lower-case hex, unless a name says otherwise.
import { createHash } from "node:crypto";
import { need, Refusal } from "../refusal.js";

export const join = (...parts) => Buffer.concat(parts.map((part) => Buffer.from(part)));
export const fromHex = (text) => Buffer.from(text, "hex");
export const sha256 = (...parts) => createHash("sha256").update(join(...parts)).digest("hex");
export const EMPTY_DIGEST = sha256();

export function u64(number) {
  const bytes = Buffer.alloc(8);
  bytes.writeBigUInt64BE(BigInt(number));
  return bytes;
}

export function transcript(label, ...parts) {
  const framed = parts.map((part) => join(u64(Buffer.byteLength(part)), part));
  return join(u64(label.length).subarray(6), label, ...framed);
}

export const H = (label, ...parts) => sha256(transcript(label, ...parts));

/** Node decodes almost any text. Only the one that it would write itself is standard, padded and canonical. */
export const isBase64 = (text) => typeof text === "string" && Buffer.from(text, "base64").toString("base64") === text;

export function fromBase64(text) {
  need(isBase64(text), "MALFORMED", "a value is not canonical base64");
  return Buffer.from(text, "base64");
}

export function utf8(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    throw new Refusal("MALFORMED", "a text is not UTF-8");
  }
}

/** The ledger's formats allow 2⁶³ − 1. No log is that large, so this reader stops at 2⁵³ − 1. */
export function decimal(text) {
  need(/^(0|[1-9][0-9]*)$/.test(text), "MALFORMED", "a number is not a plain decimal");
  need(Number.isSafeInteger(Number(text)), "MALFORMED", "a number is too large");
  return Number(text);
}

// Loads the files in docs/spec/vectors, and runs each vector as a test.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { Refusal } from "../src/index.js";

export const fromBase64 = (text) => Buffer.from(text, "base64");
export const fromText = (value) => (value.hex === undefined ? Buffer.from(value) : Buffer.from(value.hex, "hex"));

export function splice(base, { at, remove }, insert) {
  return Buffer.concat([base.subarray(0, at), insert, base.subarray(at + remove)]);
}

export function load(name, decode = fromBase64) {
  const file = JSON.parse(readFileSync(new URL(`../../docs/spec/vectors/${name}.json`, import.meta.url)));
  const bytes = (vector, member) => {
    const value = vector[member];
    if (value.base === undefined) return decode(value);
    return splice(bytes(file.vectors.find((each) => each.name === value.base), member), value, decode(value.insert));
  };
  return { ...file, name, bytes };
}

/** Returns "ok", or the reason of the refusal. */
export function verdict(action) {
  try {
    action();
    return "ok";
  } catch (error) {
    if (error instanceof Refusal) return error.reason;
    throw error;
  }
}

/** `operations` has a function for each operation. `leftOut` says why the verifier has no use for a vector. */
export function run(file, operations, leftOut = () => false) {
  for (const vector of file.vectors) {
    test(`${file.name}: ${vector.name}`, { skip: leftOut(vector) }, () => {
      const operation = operations[vector.operation ?? "any"];
      assert.equal(verdict(() => operation(vector, (member) => file.bytes(vector, member))), vector.expect);
    });
  }
}

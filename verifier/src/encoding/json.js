// Strict and canonical JSON (signatures.md).
import canonicalize from "canonicalize";
import { need, Refusal } from "../refusal.js";
import { utf8 } from "./bytes.js";

const MAX_DEPTH = 32;

export function strictJson(bytes, limit) {
  need(bytes.length <= limit, "TOO_LARGE", `a document has more than ${limit} bytes`);
  const text = utf8(bytes);
  let value;
  try {
    value = JSON.parse(text);
  } catch {
    throw new Refusal("MALFORMED", "a document is not JSON");
  }
  checkTokens(text);
  return value;
}

/** The place after a string's last quote. Millions of escapes would exhaust the stack of a regular expression. */
function endOfString(text, start) {
  let at = start + 1;
  while (text[at] !== '"') at += text[at] === "\\" ? 2 : 1;
  return at + 1;
}

/** The commas and opening brackets outside of strings. The bytes are known to be JSON. */
export function countValues(bytes) {
  const text = utf8(bytes);
  const tokens = /["[{,]/g;
  let count = 0;
  for (let found; (found = tokens.exec(text)); ) {
    if (found[0] === '"') tokens.lastIndex = endOfString(text, found.index);
    else count++;
  }
  return count;
}

/** Finds what JSON.parse hides. The text is known to be JSON. */
function checkTokens(text) {
  const open = [];
  let string = "";
  const tokens = /-?[0-9][0-9.eE+-]*|["[\]{}:]/g;
  for (let found; (found = tokens.exec(text)); ) {
    const [token] = found;
    if (token === "{" || token === "[") {
      open.push(new Set());
      need(open.length <= MAX_DEPTH, "MALFORMED", "a document is nested too deeply");
    } else if (token === "}" || token === "]") {
      open.pop();
    } else if (token === ":") {
      // Two readers could take different ones.
      need(!open.at(-1).has(string), "MALFORMED", "a member occurs twice");
      open.at(-1).add(string);
    } else if (token === '"') {
      tokens.lastIndex = endOfString(text, found.index);
      string = JSON.parse(text.slice(found.index, tokens.lastIndex));
      need(string.isWellFormed(), "MALFORMED", "a text has a lone surrogate");
    } else {
      need(/^-?[0-9]+$/.test(token), "MALFORMED", "a number is not an integer");
      need(Number.isSafeInteger(Number(token)), "MALFORMED", "a number is too large");
    }
  }
}

export const canonical = (value) => Buffer.from(canonicalize(value));

/** Reads RFC 8785 JSON. Any other encoding would give one document two digests. */
export function canonicalJson(bytes, limit, reason = "MALFORMED") {
  const value = strictJson(bytes, limit);
  need(canonical(value).equals(bytes), reason, "a document is not in canonical form");
  return value;
}

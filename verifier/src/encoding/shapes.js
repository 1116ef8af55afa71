// Tests for JSON values, and the names of manifest.md. A shape is a function that says whether a value fits.
import { need } from "../refusal.js";
import { isBase64 } from "./bytes.js";

export const isObject = (value) => typeof value === "object" && value !== null && !Array.isArray(value);
export const oneOf = (...allowed) => (value) => allowed.includes(value);
export const either = (...shapes) => (value) => shapes.some((shape) => shape(value));
export const orEmpty = (shape) => either(oneOf(""), shape);
export const integer = (min = 0, max = Number.MAX_SAFE_INTEGER) => (value) =>
  Number.isInteger(value) && min <= value && value <= max;

export function matching(pattern) {
  const whole = new RegExp(`^(?:${pattern})$`, "u");
  return (value) => typeof value === "string" && whole.test(value);
}

export const list = (shape, min, max) => (value) =>
  Array.isArray(value) && min <= value.length && value.length <= max && value.every((item) => shape(item));

/** Ascending by code points, without repetition. JavaScript's own order is that of UTF-16, so this compares UTF-8. */
export function sorted(shape, min, max, key = (item) => item) {
  const rises = (a, b) => Buffer.compare(Buffer.from(key(a)), Buffer.from(key(b))) < 0;
  return (value) => list(shape, min, max)(value) && value.every((item, i) => i === 0 || rises(value[i - 1], item));
}

function problem(value, required, optional) {
  if (!isObject(value)) return { text: "is not an object" };
  const shapes = { ...required, ...optional };
  const unknown = Object.keys(value).find((name) => !Object.hasOwn(shapes, name));
  if (unknown !== undefined) return { text: `has the unknown member ${JSON.stringify(unknown.slice(0, 40))}` };
  const missing = Object.keys(required).find((name) => !Object.hasOwn(value, name));
  if (missing !== undefined) return { text: `lacks the member ${missing}` };
  const wrong = Object.keys(value).find((name) => !shapes[name](value[name]));
  if (wrong !== undefined) return { text: `has a wrong value in ${wrong}`, wrongValue: true };
  return null;
}

export const object = (required, optional = {}) => (value) => problem(value, required, optional) === null;

/** Returns the value if it has exactly these members. `reason` is for wrong values; wrong names are MALFORMED. */
export function members(what, value, required, optional = {}, reason = "MALFORMED") {
  const found = problem(value, required, optional);
  need(found === null, found?.wrongValue ? reason : "MALFORMED", `${what} ${found?.text}`);
  return value;
}

export const anything = () => true;
export const text = (value) => typeof value === "string";
export const boolean = oneOf(true, false);
export const count = integer();
export const positive = integer(1);
export const hex = (bytes) => matching(`[0-9a-f]{${2 * bytes}}`);
export const digest = hex(32);
export const base64 = (min, max) => (value) => isBase64(value) && integer(min, max)(Buffer.byteLength(value, "base64"));
const UNPRINTABLE = [
  String.raw`\x00-\x1f\x7f-\xa0\xad\u0600-\u0605\u061c\u06dd\u070f\u0890\u0891\u08e2\u1680\u180e\u2000-\u200f`,
  String.raw`\u2028-\u202f\u205f-\u206f\u3000\ud800-\uf8ff\ufdd0-\ufdef\ufeff\ufff0-\ufffb\ufffe\uffff\u{110bd}\u{110cd}`,
  String.raw`\u{13430}-\u{1343f}\u{1bca0}-\u{1bca3}\u{1d173}-\u{1d17a}\u{e0000}-\u{e00ff}\u{f0000}-\u{10ffff}`,
].join("");
export const printable = (min, max) => matching(`[^${UNPRINTABLE}]{${min},${max}}`);
export const string = (min, max) => matching(`[^\\x00-\\x09\\x0b-\\x1f]{${min},${max}}`);
export const identity = base64(1984, 1984);
export const jobId = matching("[a-z2-7]{26}");
export const keyId = matching("[a-z0-9]([a-z0-9._-]{0,62}[a-z0-9])?");
export const custodianId = matching("[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?");
export const name = matching("[a-z0-9]([a-z0-9-]{0,62}[a-z0-9])?");
export const clusterName = matching("[a-z0-9]([a-z0-9.-]{0,62}[a-z0-9])?");
export const word = matching("[a-z0-9]([a-z0-9-]{0,46}[a-z0-9])?");
export const jurisdiction = matching("[A-Z]{2}");
export const region = matching("[A-Z]{2}|[a-z0-9-]{2,32}");
export const classification = matching("[a-z0-9-]{1,32}");
export const exportControl = matching("[A-Za-z0-9. \\-]{0,64}");

const hostAndPort = matching("([a-z0-9]([a-z0-9-]*[a-z0-9])?\\.)+[a-z]([a-z0-9-]*[a-z0-9])?:[1-9][0-9]{0,4}");
export const egress = sorted((value) => hostAndPort(value) && Number(value.split(":")[1]) <= 65535, 1, 16);

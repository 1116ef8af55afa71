// Verifier keys and signed notes (ledger.md, "Keys", "Notes" and "Cosignatures").
import { ml_dsa44 } from "@noble/post-quantum/ml-dsa.js";
import { fromBase64, fromHex, join, sha256, u64, utf8 } from "../encoding/bytes.js";
import { checkEd25519Key, ed25519Verifies } from "../encoding/signatures.js";
import { need } from "../refusal.js";

const KEY_BYTES = new Map([[1, 32], [4, 32], [6, 1312]]);

export const isKeyName = (name) => /^[^\p{White_Space}\p{Cc}+]+$/u.test(name) && Buffer.byteLength(name) <= 255;

export function parseKey(line) {
  const [, name = "", id, encoded] = /^([^+]*)\+([0-9a-f]{8})\+(.+)$/s.exec(line) ?? [];
  need(isKeyName(name), "MALFORMED", "a verifier key is not NAME+ID+KEY");
  const bytes = fromBase64(encoded);
  const [type, key] = [bytes[0], bytes.subarray(1)];
  need(KEY_BYTES.has(type), "UNSUPPORTED", "a verifier key has an unknown type");
  need(key.length === KEY_BYTES.get(type), "MALFORMED", "a verifier key has the wrong length");
  if (type !== 6) checkEd25519Key(key);
  need(sha256(name, "\n", bytes).startsWith(id), "DIGEST", "a verifier key has another key's id");
  return { name, id, type, key };
}

/** Reads the keys of one party. `forms` are the allowed lists of types, such as "4,6". */
export function parseKeys(text, ...forms) {
  const keys = text.split(" ").map(parseKey);
  need(forms.includes(keys.map((key) => key.type).join()), "MALFORMED", "verifier keys have the wrong types");
  need(keys.every((key) => key.name === keys[0].name), "MALFORMED", "the keys of one party have two names");
  return keys;
}

/** Returns the text, and the signatures by `NAME+ID`. Nothing is verified yet. */
export function parseNote(bytes) {
  need(bytes.length <= 131072, "TOO_LARGE", "a note is too large");
  const note = utf8(bytes);
  need(!/[^\P{Cc}\n]/u.test(note), "MALFORMED", "a note has a control character");
  need(note.endsWith("\n"), "MALFORMED", "a note does not end with a newline");
  need(note.split("\n").every((line) => Buffer.byteLength(line) <= 8192), "TOO_LARGE", "a line of a note is too long");
  const end = note.lastIndexOf("\n\n");
  need(end >= 0 && end + 2 < note.length, "SIGNATURE_MISSING", "a note has no signature");
  const lines = note.slice(end + 2, -1).split("\n");
  need(lines.length <= 16, "TOO_LARGE", "a note has more than 16 signatures");
  const signatures = new Map();
  for (const line of lines) {
    const [, name = "", encoded] = /^— ([^ ]+) ([^ ]+)$/.exec(line) ?? [];
    need(isKeyName(name), "MALFORMED", "a line of a note is no signature line");
    const signature = fromBase64(encoded);
    need(signature.length > 4, "MALFORMED", "a signature line is too short");
    const label = `${name}+${signature.toString("hex", 0, 4)}`;
    need(!signatures.has(label), "SIGNATURE_EXTRA", "a note has two lines of one key");
    signatures.set(label, signature.subarray(4));
  }
  return { text: note.slice(0, end + 1), signatures };
}

export function cosignedBytes({ type, name }, time, { text, origin, size, root }) {
  if (type === 4) return join(`cosignature/v1\ntime ${time}\n`, text);
  const counted = (value) => join([Buffer.byteLength(value)], value);
  return join("subtree/v1\n\0", counted(name), u64(time), counted(origin), u64(0), u64(size), fromHex(root));
}

/** Verifies the line of a key, and returns its time: 0 for type 0x01, and null if there is no such line. */
export function lineTime(checkpoint, key) {
  const line = checkpoint.signatures.get(`${key.name}+${key.id}`);
  if (line === undefined) return null;
  const wrong = `a signature of ${key.name} is wrong`;
  if (key.type === 1) {
    need(ed25519Verifies(key.key, Buffer.from(checkpoint.text), line), "SIGNATURE", wrong);
    return 0;
  }
  need(line.length === (key.type === 4 ? 72 : 2428), "SIGNATURE", wrong);
  const time = line.readBigUInt64BE();
  need(time < 2n ** 63n, "SIGNATURE", wrong);
  const message = cosignedBytes(key, time, checkpoint);
  if (key.type === 4) need(ed25519Verifies(key.key, message, line.subarray(8)), "SIGNATURE", wrong);
  else need(ml_dsa44.verify(line.subarray(8), message, key.key), "SIGNATURE", wrong);
  return Number(time);
}

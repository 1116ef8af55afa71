// Checkpoints and proof files, as a reader with a roster checks them (ledger.md).
import { decimal, EMPTY_DIGEST, fromBase64, utf8 } from "../encoding/bytes.js";
import { need } from "../refusal.js";
import { isKeyName, lineTime, parseNote } from "./notes.js";
import { leafHash, verifyInclusion } from "./tree.js";

function hashIn(line) {
  const hash = fromBase64(line);
  need(hash.length === 32, "MALFORMED", "a hash does not have 32 bytes");
  return hash.toString("hex");
}

/** Returns a checkpoint that both keys of the log have signed. It may be old, or shown to this reader alone. */
export function signedByLog(bytes, log) {
  const note = parseNote(bytes);
  need(Buffer.byteLength(note.text) <= 512, "TOO_LARGE", "a checkpoint's text is too long");
  const lines = note.text.slice(0, -1).split("\n");
  need(lines.length >= 3, "MALFORMED", "a checkpoint has fewer than three lines");
  // ML-DSA-44 does not cover further lines.
  need(lines.length === 3, "UNSUPPORTED", "a checkpoint has extension lines");
  need(isKeyName(lines[0]), "MALFORMED", "a checkpoint has no valid origin");
  const checkpoint = { ...note, origin: lines[0], size: decimal(lines[1]), root: hashIn(lines[2]) };
  need(checkpoint.size > 0 || checkpoint.root === EMPTY_DIGEST, "DIGEST", "a tree of no leaves has another root");
  need(checkpoint.origin === log[0]?.name, "LEDGER_ORIGIN", "the checkpoint is not of the roster's log");
  for (const key of log) need(lineTime(checkpoint, key) !== null, "SIGNATURE_MISSING", "a line of the log is missing");
  return checkpoint;
}

/** Those of `parties` whose lines are all there: each with its older time, and whether its times are accepted. */
function cosignatures(checkpoint, parties, { now, oldest = 0 }) {
  const found = [];
  for (const [name, keys] of parties) {
    const times = keys.map((key) => lineTime(checkpoint, key));
    if (times.includes(null)) continue;
    const time = Math.min(...times);
    found.push({ name, time, accepted: time > 0 && time >= oldest && Math.max(...times) <= now + 60 });
  }
  return found;
}

/**
 * Verifies a checkpoint that a quorum has cosigned between `times.oldest` and `times.now`.
 * `decided` says whether those who signed this note also rule out a second history.
 */
export function verifyCheckpoint(bytes, roster, times) {
  const checkpoint = signedByLog(bytes, roster.log);
  const names = (found) => found.map((each) => each.name);
  const all = cosignatures(checkpoint, roster.cosigners, times);
  const witnesses = cosignatures(checkpoint, roster.witnesses, times).filter((each) => each.accepted);
  // The log alone could show each reader another tree.
  need(roster.quorum.qualifies(names(all)), "NO_QUORUM", "no quorum has cosigned the checkpoint");
  const accepted = all.filter((each) => each.accepted);
  // An old checkpoint hides what came later.
  need(roster.quorum.qualifies(names(accepted)), "STALE", "no quorum has cosigned within the accepted times");
  const quorumSince = (time) => roster.quorum.qualifies(names(accepted.filter((each) => each.time >= time)));
  const quorumTime = Math.max(...accepted.map((each) => each.time).filter(quorumSince));

  let decided = roster.quorum.decides(names(accepted));
  if (roster.witnesses.size > 0) {
    decided = witnesses.length >= roster.witnessesNeeded || accepted.length === roster.quorum.ids.length;
  }
  const { origin, size, root } = checkpoint;
  return { origin, size, root, cosigners: names(accepted), quorumTime, decided };
}

/** Verifies that a `.tlog-proof` proves `leaf`. Without that argument, the leaf is the one in the file. */
export function verifyProof(bytes, roster, times, leaf) {
  need(bytes.length <= 262144, "TOO_LARGE", "a proof is too large");
  const end = bytes.indexOf("\n\n");
  need(end >= 0, "MALFORMED", "a proof has no checkpoint");
  const lines = utf8(bytes.subarray(0, end)).split("\n");
  need(lines.shift() === "c2sp.org/tlog-proof@v1", "MALFORMED", "the file is no tlog-proof of version 1");
  if (lines[0]?.startsWith("extra ")) {
    const extra = fromBase64(lines.shift().slice("extra ".length));
    need(extra.length > 0, "MALFORMED", "a proof has empty extra data");
    leaf ??= extra;
  }
  need(lines[0]?.startsWith("index "), "MALFORMED", "a proof has no index");
  const index = decimal(lines.shift().slice("index ".length));
  const hashes = lines.map(hashIn);
  need(leaf, "MALFORMED", "the proof does not contain its leaf");
  const checkpoint = verifyCheckpoint(bytes.subarray(end + 2), roster, times);
  verifyInclusion(leafHash(leaf), index, hashes, checkpoint);
  return { index, leaf, checkpoint };
}

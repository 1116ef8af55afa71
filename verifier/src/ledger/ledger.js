// Verifies a copy of a ledger: its checkpoint, its leaves and its changes.
import { ChangeChain } from "../changes/chain.js";
import { tagOf } from "../changes/state.js";
import { canonicalJson } from "../encoding/json.js";
import { MiB, parseEnvelope, payloadType, signedBy } from "../encoding/signatures.js";
import { need } from "../refusal.js";
import { signedByLog, verifyCheckpoint } from "./checkpoints.js";
import { parseLeaf } from "./leaves.js";
import { verifyLog } from "./tiles.js";

const DAY = 86400;

/** The voters of a roster count only while a quorum states that it is in force (ledger.md, "Readers"). */
function isInForce(read, roster, note, times) {
  if (!roster.clusterId) return true;
  const { cosigners } = verifyCheckpoint(note, roster, times);
  const states = ([name, identity]) => {
    if (!cosigners.includes(name)) return false; // its statement could be about a hidden log
    try {
      const envelope = parseEnvelope(read(`decided/${name}`), [payloadType("statement", 1)], MiB / 4);
      const { topics, decided_at: until } = canonicalJson(signedBy(envelope, identity), MiB / 4);
      return until >= times.oldest && topics.some((each) => each.tag === tagOf("roster") && each.decided === roster.digest);
    } catch {
      return false; // the copy can lack a statement, and a custodian can lie
    }
  };
  return roster.quorum.qualifies([...roster.custodians].filter(states).map(([name]) => name));
}

/**
 * `read(path)` returns a file of the copy. `since` has the bytes of an earlier checkpoint that the log must extend.
 * Returns the checkpoint, the number of leaves of each type, and the change leaves as `{index, bytes}`.
 */
export function verifyLedger(read, roster, times, since) {
  const note = read("checkpoint");
  const checkpoint = verifyCheckpoint(note, roster, times);
  checkpoint.decided &&= isInForce(read, roster, note, { ...times, oldest: checkpoint.quorumTime - DAY });
  const past = since && signedByLog(since, roster.log);
  const types = {};
  const changes = [];
  const visit = (bytes, index) => {
    const { type } = parseLeaf(bytes);
    types[type] = (types[type] ?? 0) + 1;
    if (type === "change") changes.push({ index, bytes: Buffer.from(bytes) });
  };
  verifyLog(read, checkpoint, { past, visit });
  return { checkpoint, types, changes };
}

/** Judges each change of a verified ledger. `content(sha256)` returns a change's envelope. */
export function verifyChanges(ledger, roster, content) {
  need(roster.clusterId, "UNSUPPORTED", "the roster names no oldest release, so its ledger has no changes");
  const chain = new ChangeChain(roster.clusterId);
  const changes = ledger.changes.map(({ index, bytes }) => {
    const { marks, ...verdict } = chain.read(bytes, content(parseLeaf(bytes).content_sha256));
    return { index, ...verdict };
  });
  // The custodians of a replaced roster may be corrupt by now, so their cosignatures prove nothing.
  need(chain.state.roster?.digest === roster.digest, "ROSTER", "the given roster is not the ledger's newest one");
  const rosterRevoked = chain.state.isRevoked(roster.digest, "roster");
  return { clusterId: roster.clusterId, history: chain.history, changes, rosterRevoked };
}

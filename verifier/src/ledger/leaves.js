// The entries of the ledger (leaves.md, and release.md for `release.intent`).
import { EMPTY_DIGEST } from "../encoding/bytes.js";
import { canonicalJson } from "../encoding/json.js";
import * as is from "../encoding/shapes.js";
import { need } from "../refusal.js";

const { boolean, count, digest, word } = is;
const reason = is.matching("[A-Z][A-Z0-9_]{1,39}");
const custodianSeat = (value) => is.text(value) && value.startsWith("custodian/") && is.custodianId(value.slice(10));
const seat = is.either(is.oneOf("coordinator", "monitor"), custodianSeat);
const job = { job_id: is.jobId, manifest_sha256: digest, key_id: is.keyId, epoch: count };
const decision = { owner_sha256: digest, policy_sha256: digest, policy_version: count, decision_sha256: digest };
const none = (value) => value === EMPTY_DIGEST;
const wholeDecision = (leaf) =>
  none(leaf.policy_sha256) === none(leaf.decision_sha256) && (!none(leaf.policy_sha256) || leaf.policy_version === 0);

// For each type: its members, and the rules between them.
const TYPES = {
  "job.submitted": [
    { ...job, ...decision, classification: is.classification, export_control: is.exportControl,
      regions: is.sorted(is.region, 0, 64) },
    wholeDecision,
  ],
  "job.denied": [
    { ...job, ...decision, intent_sha256: digest, seat, reason },
    wholeDecision,
    (leaf) => (none(leaf.intent_sha256) ? leaf.seat === "coordinator" : custodianSeat(leaf.seat)),
  ],
  telemetry: [
    { job_id: is.jobId, worker_sha256: digest, evidence_sha256: digest, sequence: count, previous_sha256: digest,
      statement_sha256: digest, content_sha256: digest, records: count, last: boolean, development: boolean },
    (leaf) => none(leaf.previous_sha256) === (leaf.sequence === 0),
  ],
  result: [
    { job_id: is.jobId, outcome: is.oneOf("completed", "failed", "cancelled", "expired"), reason: is.orEmpty(reason),
      statement_sha256: digest, evidence_sha256: digest, result_sha256: digest, log_sha256: digest,
      development: boolean },
    (leaf) => (leaf.reason === "") === (leaf.outcome === "completed"),
    (leaf) => leaf.outcome !== "completed" || !none(leaf.statement_sha256),
  ],
  ceremony: [
    { ceremony_id: is.hex(16), kind: is.oneOf("generate", "rotate", "repair", "replace", "destroy"), key_id: is.keyId,
      epoch: count, plan_sha256: digest, roster_sha256: digest, certificate_sha256: digest, reason: is.orEmpty(reason) },
    (leaf) => none(leaf.certificate_sha256) === (leaf.reason !== ""),
  ],
  roster: [{ roster_sha256: digest, roster_version: is.positive, custodians: is.integer(2, 64), expires_at: is.positive }],
  revocation: [{ target: word, subject_sha256: digest, document_sha256: digest, document_version: count }],
  drill: [{ drill: word, passed: boolean, report_sha256: digest, duration_ms: count }],
  alarm: [{ alarm: word, seat, evidence_sha256: digest }],
  continuation: [
    { origin_sha256: digest, keys_sha256: digest, size: count, root_sha256: digest },
    (leaf) => (leaf.size === 0) === none(leaf.root_sha256),
  ],
  run: [{ grant_id: is.hex(16), job_id: is.jobId, recipient_sha256: digest }],
  change: [{ kind: word, topic_sha256: digest, content_sha256: digest }],
};

// Version 2 of `result` is for a job on several machines.
const different = (digests) => new Set(digests).size === digests.length;
const RESULT_OF_RANKS = [
  { ...TYPES.result[0], ranks_evidence_sha256: is.list(digest, 2, 64) },
  ...TYPES.result.slice(1),
  (leaf) => leaf.ranks_evidence_sha256[0] === leaf.evidence_sha256,
  (leaf) => different(leaf.ranks_evidence_sha256.filter((each) => !none(each))),
];

export function parseLeaf(bytes) {
  const leaf = canonicalJson(bytes, 8192, "LEAF");
  need(is.text(leaf?.type), "MALFORMED", "a leaf has no type");
  if (leaf.type === "release.intent") return parseIntent(bytes);
  need(Object.hasOwn(TYPES, leaf.type), "UNSUPPORTED", "a leaf has an unknown type");
  need(is.positive(leaf.version), "MALFORMED", "a leaf has no version");
  const ofRanks = leaf.type === "result" && leaf.version === 2;
  need(leaf.version === 1 || ofRanks, "UNSUPPORTED", "a leaf has an unknown version");
  const [own, ...rules] = ofRanks ? RESULT_OF_RANKS : TYPES[leaf.type];
  is.members(`a leaf ${leaf.type}`, leaf, { type: is.text, version: count, time: is.positive, ...own }, {}, "LEAF");
  need(rules.every((rule) => rule(leaf)), "LEAF", `the members of a leaf ${leaf.type} contradict each other`);
  return leaf;
}

export function parseIntent(bytes) {
  const required = {
    ...job, type: is.text, recipient: is.text, recipient_sha256: digest, evidence_sha256: digest, time: count,
    development: boolean,
  };
  const optional = {
    egress: is.anything, data: is.sorted(digest, 1, Infinity), delegate_sha256: digest, slots: is.positive,
    ranks: Array.isArray,
  };
  const leaf = is.members("a release's leaf", canonicalJson(bytes, 8192, "LEAF"), required, optional);
  need(leaf.type === "release.intent", "LEAF", "the leaf is not that of a release");
  const recipient = none(leaf.evidence_sha256) ? "owner" : "worker";
  need(leaf.recipient === recipient, "LEAF", "the leaf's recipient does not fit its evidence");
  const egress = is.either(is.oneOf(undefined), is.egress, is.list(is.oneOf("*"), 1, 1));
  need(egress(leaf.egress), "LEAF", "the leaf's egress is not well formed");
  if (leaf.ranks) {
    need(is.list(digest, 2, 64)(leaf.ranks), "LEAF", "the leaf's ranks are not 2 to 64 digests");
    // One machine must not count as several.
    need(different(leaf.ranks), "LEAF", "the leaf has a rank's key twice");
    need(leaf.ranks.includes(leaf.recipient_sha256), "LEAF", "the leaf's recipient is none of its ranks");
  }
  return leaf;
}

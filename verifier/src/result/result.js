// The chain of proofs from a job's id to the digest of its result (result.md).
import { parseIdentity } from "../encoding/signatures.js";
import { verifyProof } from "../ledger/checkpoints.js";
import { parseIntent } from "../ledger/leaves.js";
import { leafHash } from "../ledger/tree.js";
import { need } from "../refusal.js";
import { parseEvidence } from "./evidence.js";
import { checkWindow, openManifest, openOpening, openStatement } from "./manifest.js";
import { openWindow, verifyReceipt } from "./receipts.js";

/** Verifies what `readResultFile` returned. `jobId` must come from the job's owner or the ledger, not from the file. */
export function verifyResult({ outcome, artifacts }, jobId, roster, times) {
  need(outcome.job, "MALFORMED", "the file has no manifest");
  const manifest = openManifest(outcome.job.manifest);
  // The coordinator could answer with the genuine result of another job.
  need(manifest.jobId === jobId, "WRONG_JOB", `the file is of the job ${manifest.jobId}`);
  const opening = openOpening(outcome.job.opening, manifest.signer, jobId);

  const release = verifyRelease(outcome, manifest, roster, times);

  // Only the key in the accepted evidence may speak for the job.
  const statement = openStatement(outcome.statement, release.worker, jobId);
  for (const name of ["log", "result"]) {
    const [signed, found] = [statement.artifacts[name], artifacts[name]];
    need(found?.size === signed?.size, "DIGEST", `the ${name} does not have the size that the worker signed`);
    need(found?.sha256 === signed?.sha256, "DIGEST", `the ${name} is not the one that the worker signed`);
  }
  return {
    jobId,
    owner: manifest.predicate.owner,
    ownerFingerprint: manifest.owner.fingerprint,
    delegate: manifest.predicate.delegate?.name,
    confirmed: opening.confirmed,
    outcome: statement.outcome,
    exitCode: statement.exit_code,
    artifacts: statement.artifacts,
    development: release.summary.development,
    releases: [release.summary],
  };
}

/** Verifies that a quorum released this job's key for this evidence, and that the ledger shows it. */
function verifyRelease({ leaf: leafBytes, evidence: evidenceBytes, receipts, proof }, manifest, roster, times) {
  const { predicate } = manifest;
  const leaf = parseIntent(leafBytes);
  need(leaf.job_id === manifest.jobId, "WRONG_JOB", "the leaf is of another job");
  need(leaf.manifest_sha256 === manifest.digest, "WRONG_JOB", "the leaf is of another manifest");
  need(leaf.key_id === predicate.key_id, "LEAF", "the leaf names another key");
  need(leaf.epoch === predicate.epoch, "LEAF", "the leaf names another epoch");
  // The owner's own release has receipts too, but says nothing about a machine.
  need(leaf.recipient === "worker", "LEAF", "the leaf is not that of a worker");
  // A leaf's time may differ by 120 seconds from the custodians' clocks.
  checkWindow(manifest, leaf.time, 120);

  // A release that the public cannot see does not count.
  const { index, checkpoint } = verifyProof(proof, roster, times, leafBytes);

  const expected = { subject: manifest.digest, leafHash: leafHash(leafBytes), keyId: leaf.key_id, epoch: leaf.epoch };
  const custodians = new Set();
  for (const receipt of receipts) {
    const { custodian } = receipt;
    need(roster.custodians.has(custodian), "UNKNOWN_CUSTODIAN", "a receipt is of no custodian of the roster");
    const place = { custodian, cluster: roster.fields.cluster, now: leaf.time, skew: 150 };
    verifyReceipt(receipt, openWindow(receipt.windowStatement, roster.custodians.get(custodian), place), expected);
    custodians.add(custodian);
  }
  // Every quorum has an honest member, and that one has verified the evidence.
  need(roster.quorum.qualifies(custodians), "NO_QUORUM", "the receipts are not those of a quorum");

  // The coordinator could attach evidence with a signing key of its own.
  const evidence = parseEvidence(evidenceBytes);
  need(evidence.digest === leaf.evidence_sha256, "DIGEST", "the evidence is not the one that custodians accepted");
  need(evidence.recipientSha256 === leaf.recipient_sha256, "DIGEST", "the key went to another recipient");
  const present = predicate.evidence_types.every((type) => evidence.types.includes(type));
  need(present, "EVIDENCE_TYPE", "the evidence lacks a type that the manifest requires");

  const summary = {
    leaf: index,
    time: leaf.time,
    custodians: [...custodians].sort(),
    evidence: evidence.types,
    evidenceSha256: evidence.digest,
    development: leaf.development,
    checkpoint,
  };
  return { summary, worker: parseIdentity(evidence.signingKey) };
}

// The chain of proofs from a job's id to the digest of its result (result.md).
import { parseIdentity } from "../encoding/signatures.js";
import { verifyProof } from "../ledger/checkpoints.js";
import { parseIntent } from "../ledger/leaves.js";
import { leafHash } from "../ledger/tree.js";
import { need, Refusal } from "../refusal.js";
import { parseEvidence } from "./evidence.js";
import { checkWindow, openManifest, openOpening, openStatement } from "./manifest.js";
import { openWindow, verifyIdentitySignature, verifyReceipt } from "./receipts.js";

/** Verifies what `readResultFile` returned. `jobId` must come from the job's owner or the ledger, not from the file. */
export function verifyResult({ outcome, artifacts }, jobId, roster, times) {
  need(outcome.job, "MALFORMED", "the file has no manifest");
  const manifest = openManifest(outcome.job.manifest);
  // The coordinator could answer with the genuine result of another job.
  need(manifest.jobId === jobId, "WRONG_JOB", `the file is of the job ${manifest.jobId}`);
  const opening = openOpening(outcome.job.opening, manifest.signer, jobId);

  // The coordinator could hide a machine that saw the data.
  const nodes = manifest.predicate.nodes ?? 1;
  need(1 + outcome.ranks.length === nodes, "LEAF", "the file has not one release for each machine of the job");
  const releases = [outcome, ...outcome.ranks].map((each) => verifyRelease(each, manifest, roster, times));
  // It could show a machine of another attempt, or pass off one rank's part as the whole result.
  const keys = nodes > 1 ? releases.map(({ leaf }) => leaf.recipient_sha256).join() : undefined;
  need(releases.every(({ leaf }) => leaf.ranks?.join() === keys), "LEAF", "the releases are not those of one attempt");

  // Only the key in the accepted evidence may speak for the job.
  const statement = openStatement(outcome.statement, releases[0].worker, jobId);
  // The coordinator could send the same evidence again with a leaf that lists other machines, and show those.
  need(statement.ranks?.join() === keys, "LEAF", "the worker's statement names other ranks than the releases");
  need(statement.artifacts.log, "ARTIFACT", "the worker's statement names no log");
  need(statement.artifacts.result || statement.outcome !== "completed", "ARTIFACT", "a completed job has no result");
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
    development: releases.some(({ leaf }) => leaf.development),
    postQuantum: manifest.predicate.version === 2,
    releases: releases.map(({ summary }) => summary),
  };
}

/** Verifies that a quorum released this job's key for this evidence, and that the ledger shows it. */
function verifyRelease({ leaf: leafBytes, evidence: evidenceBytes, receipts, proof }, manifest, roster, times) {
  const { predicate } = manifest;
  const leaf = parseIntent(leafBytes);
  need(leaf.job_id === manifest.jobId, "WRONG_JOB", "the leaf is of another job");
  need(leaf.manifest_sha256 === manifest.digest, "WRONG_JOB", "the leaf is of another manifest");
  need(leaf.key_id === predicate.key_id, "UNKNOWN_KEY", "the leaf names another key");
  need(leaf.epoch === predicate.epoch, "EPOCH", "the leaf names another epoch");
  // The owner's own release has receipts too, but says nothing about a machine.
  need(leaf.recipient === "worker", "RECIPIENT", "the leaf is not that of a worker");
  // The coordinator could attach evidence with a signing key of its own.
  const evidence = parseEvidence(evidenceBytes);
  need(evidence.recipientSha256 === leaf.recipient_sha256, "RECIPIENT", "the key went to another recipient");
  need(evidence.digest === leaf.evidence_sha256, "LEAF", "the evidence is not the one that custodians accepted");
  checkWindow(manifest, leaf.time);

  // A release that the public cannot see does not count.
  need(proof.length > 0, "LEDGER_UNWITNESSED", "the file has no proof that the ledger contains the release");
  const { index, checkpoint } = verifyProof(proof, roster, times, leafBytes);

  const expected = { subject: manifest.digest, leafHash: leafHash(leafBytes), keyId: leaf.key_id, epoch: leaf.epoch };
  const custodians = new Set();
  let doubt;
  for (const receipt of receipts.slice(0, 4 * roster.custodians.size)) {
    const { custodian } = receipt;
    const place = { custodian, cluster: roster.fields.cluster, now: leaf.time, skew: 150 };
    try {
      need(roster.custodians.has(custodian), "UNKNOWN_CUSTODIAN", "a receipt is of no custodian of the roster");
      verifyReceipt(receipt, openWindow(receipt.windowStatement, roster.custodians.get(custodian), place), expected);
      // The signed manifest selects the form. A forger could leave the signature out.
      if (predicate.version === 2) verifyIdentitySignature(receipt, roster.custodians.get(custodian), expected);
      custodians.add(custodian);
    } catch (error) {
      // One lying custodian must not be able to spoil every result.
      if (!(error instanceof Refusal)) throw error;
      doubt ??= error;
    }
  }
  // Every quorum has an honest member, and that one has verified the evidence.
  const why = doubt?.message ?? "receipts are missing";
  need(roster.quorum.qualifies(custodians), doubt?.reason ?? "NO_QUORUM", `no quorum has released the key: ${why}`);

  const summary = {
    leaf: index,
    time: leaf.time,
    custodians: [...custodians].sort(),
    evidence: evidence.types,
    evidenceSha256: evidence.digest,
    development: leaf.development,
    checkpoint,
  };
  return { leaf, summary, worker: parseIdentity(evidence.signingKey) };
}

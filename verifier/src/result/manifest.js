// A job's manifest, its opening and the worker's statement (manifest.md).
import { fromHex, sha256 } from "../encoding/bytes.js";
import { canonicalJson } from "../encoding/json.js";
import * as is from "../encoding/shapes.js";
import { KiB, parseEnvelope, parseIdentity, payloadType, signedBy } from "../encoding/signatures.js";
import { need } from "../refusal.js";

const MONTH = 2_592_000;
const EVIDENCE_TYPES = ["az-snp-vtpm", "az-tdx-vtpm", "nitro", "nitro-tpm", "nvidia-gpu", "sev-snp", "tdx", "tpm2"];
const OUTCOMES = [
  "completed", "failed", "timeout", "out-of-memory", "output-too-large", "lease-expired", "revoked", "cancelled",
  "refused",
];

const fits = (value, bytes) => Buffer.byteLength(value) <= bytes;
const pathPart = (part) => !["", ".", ".."].includes(part) && fits(part, 255) && !part.includes("\\");
const printableName = is.printable(1, 1024);
const path = (value) => printableName(value) && fits(value, 1024) && value.split("/").every(pathPart);
const argument = (value) => is.matching("[^\\x00-\\x09\\x0b-\\x1f]+")(value) && fits(value, 4096);
const variable = is.matching("(?!KEYQUORUM_(?!ARRAY_))[A-Za-z_][A-Za-z0-9_]{0,63}");
const setting = ([name, value]) => variable(name) && is.matching("[^\\x00]{0,4096}")(value);
const pin = is.matching("[0-9a-f]{64}( [0-9a-f]{64})*");
const byOutput = (kind) => (value) =>
  is.isObject(value) && is.list(([name, each]) => is.keyId(name) && kind(each), 1, 8)(Object.entries(value));
const publicSource = is.matching(
  "(?=.{1,88}$)https?://[a-z0-9.\\-]+(:[0-9]{1,5})?(/[A-Za-z0-9_+~\\-][A-Za-z0-9._+~\\-]*)*",
);
const prepared = is.object({
  subject: path, statement_sha256: is.digest, pipeline_sha256: is.digest, epsilon_micro: is.count,
  columns: is.sorted(is.printable(1, 128), 0, 1024),
});

const PREDICATE = {
  key_id: is.keyId, epoch: is.count, classification: is.classification, export_control: is.exportControl,
  regions: is.sorted(is.region, 1, 64),
  evidence_types: is.sorted(is.oneOf(...EVIDENCE_TYPES), 1, 8),
  resources: is.object({
    cpus: is.integer(1, 1024), gpus: is.integer(0, 64), memory_mib: is.integer(16, 2 ** 24),
    output_mib: is.integer(1, 2 ** 20), wall_seconds: is.integer(1, MONTH),
  }, { gpu_model: is.matching("[A-Za-z0-9][A-Za-z0-9 \\-]{0,63}"), gpu_memory_gb: is.integer(1, 2 ** 16) }),
  owner: is.name, owner_identity: is.identity, owner_hpke: is.base64(1, 320 * KiB),
  entrypoint: is.list(argument, 1, 64),
  not_before: is.count, not_after: is.count, issued_at: is.count, nonce: is.hex(16),
  purposes: is.sorted(is.matching("(?!(data|tokenize)$)[a-z0-9-]{1,32}"), 0, 16),
  provenance: is.sorted(prepared, 0, 64, (each) => each.subject),
};
const OPTIONS = {
  env: (value) => is.isObject(value) && is.list(setting, 1, 64)(Object.entries(value)),
  secrets: is.sorted(variable, 1, 64),
  egress: is.egress,
  packages: is.matching("python-3\\.[0-9]+"),
  architecture: is.oneOf("x86_64", "aarch64"),
  image: is.matching("sha256:[0-9a-f]{64}"),
  worker_images: is.sorted(is.text, 1, 16),
  no_review: is.sorted(is.digest, 1, 8),
  delegate: (value) => is.name(value?.name) && is.identity(value.identity),
  folder_of: is.jobId,
  packed: is.oneOf(true),
  nodes: is.integer(2, 64),
  apart: is.object({}, { inputs: is.orEmpty(is.jobId), software: is.orEmpty(is.jobId) }),
  blocks: is.hex(16),
  sources: is.sorted(publicSource, 1, 16),
  stream: is.oneOf(true),
  project: is.oneOf(true),
  outputs: is.object({ paths: byOutput(path), keys: is.list(is.base64(1, 2048), 1, 128) }),
  private: is.oneOf(true),
  files: is.sorted(is.text, 1, 4096),
  version: is.oneOf(2),
  executables: is.digest,
  sealed_key: is.base64(1, 256 * KiB),
  pins: (value) => is.isObject(value) && is.list(pin, 1, 1024)(Object.values(value)),
  // No proof of a result depends on the names in `pins`, or on what `data` contains.
  data: is.isObject,
};

function jobIdOf(digest) {
  const bits = [...fromHex(digest)].map((byte) => byte.toString(2).padStart(8, "0")).join("");
  return bits.match(/.{5}/g).slice(0, 26).map((five) => "abcdefghijklmnopqrstuvwxyz234567"[parseInt(five, 2)]).join("");
}

export function parseManifest(payload) {
  const digests = [is.object({ sha256: is.digest }), is.object({ blake3: is.digest })];
  const file = is.object({ name: path, digest: (value) => digests.some((kind) => kind(value)) });
  const { subject, predicate } = is.members("the manifest", canonicalJson(payload, 768 * KiB), {
    _type: is.oneOf("https://in-toto.io/Statement/v1"),
    predicateType: is.oneOf("urn:keyquorum:job-manifest:v1"),
    subject: is.sorted(file, 1, 4096, (each) => each.name),
    predicate: is.isObject,
  });
  is.members("the manifest's predicate", predicate, PREDICATE, OPTIONS);
  const names = new Set(subject.map((each) => each.name));
  const inFile = (name) => [...name.matchAll(/\//g)].some((slash) => names.has(name.slice(0, slash.index)));
  need(![...names].some(inFile), "MALFORMED", "a name is both a file and a folder");
  need(predicate.apart || subject.every((each) => each.digest.sha256), "MALFORMED", "BLAKE3 needs the option apart");
  const { gpus, gpu_model: gpuModel, gpu_memory_gb: gpuMemory } = predicate.resources;
  need(gpus > 0 || !(gpuModel || gpuMemory), "MALFORMED", "a job without GPUs chooses a GPU");
  need(predicate.private || !predicate.files, "MALFORMED", "a public manifest has the option files");
  if (predicate.private) {
    const hasVariables = Object.keys(predicate.env ?? {}).some((name) => !/^KEYQUORUM_ARRAY_(INDEX|SIZE)$/.test(name));
    const shown = hasVariables || predicate.secrets || predicate.executables;
    const hasPart = subject.some((each) => each.name === ".keyquorum-manifest" && each.digest.sha256);
    need(!shown && predicate.entrypoint.join("\n") === "(private)", "MALFORMED", "a private manifest shows too much");
    need(hasPart, "MALFORMED", "a private manifest names no private part");
  }
  const dataSets = Object.values(predicate.data ?? {});
  need((predicate.no_review ?? []).every((each) => dataSets.includes(each)), "MALFORMED", "no_review has other data");
  const isKnown = ({ subject }) => names.has(subject) || Object.hasOwn(predicate.data ?? {}, subject);
  need(predicate.provenance.every(isKnown), "MALFORMED", "a prepared file is no subject");
  need(is.integer(1, MONTH)(predicate.not_after - predicate.not_before), "MALFORMED", "the window is empty or too long");
  need(predicate.issued_at < predicate.not_after, "MALFORMED", "the manifest was issued after its end");
  const digest = sha256(payload);
  return { predicate, digest, jobId: jobIdOf(digest), owner: parseIdentity(predicate.owner_identity) };
}

/** Verifies that the owner or delegate that the manifest names has signed it. Custodians vouch for that name. */
export function openManifest(bytes) {
  const envelope = parseEnvelope(bytes, ["application/vnd.in-toto+json"]);
  const manifest = parseManifest(envelope.payload);
  const { delegate } = manifest.predicate;
  const signer = delegate ? parseIdentity(delegate.identity) : manifest.owner;
  signedBy(envelope, signer);
  return { ...manifest, signer };
}

export function checkWindow({ predicate }, time) {
  need(predicate.not_before <= time, "NOT_YET_VALID", "the manifest was not valid yet");
  need(time < predicate.not_after, "EXPIRED", "the manifest had expired");
}

export function openOpening(bytes, signer, jobId) {
  const envelope = parseEnvelope(bytes, [payloadType("opening"), payloadType("opening", 2)], 96 * KiB);
  const shape = {
    job_id: is.jobId, key_check: is.hex(16), bundle_sha256: is.digest, bundle_size: is.positive, confirmed: is.boolean,
  };
  if (envelope.type === payloadType("opening", 2)) {
    const candidate = is.object({ key_check: is.hex(16), wrapped: is.hex(32), against: is.sorted(is.custodianId, 0, 64) });
    Object.assign(shape, { confirmed: is.oneOf(false), candidates: is.list(candidate, 2, 16) });
  }
  const opening = is.members("the opening", canonicalJson(signedBy(envelope, signer), 48 * KiB), shape);
  const checks = (opening.candidates ?? [opening]).map((each) => each.key_check);
  need(checks[0] === opening.key_check, "MALFORMED", "the job's key is not the first candidate");
  need(new Set(checks).size === checks.length, "MALFORMED", "the opening has a candidate twice");
  need(opening.job_id === jobId, "WRONG_JOB", "the opening is of another job");
  return opening;
}

export function openStatement(bytes, worker, jobId) {
  const payload = signedBy(parseEnvelope(bytes, [payloadType("result")], 64 * KiB), worker);
  const artifact = is.object({ sha256: is.digest, size: is.count });
  const statement = is.members("the worker's statement", canonicalJson(payload, 16 * KiB), {
    job_id: is.jobId, worker: is.digest, outcome: is.oneOf(...OUTCOMES), exit_code: is.integer(-255, 255),
    reason: is.matching("(?:[ \\n]|[^\\p{C}\\p{Z}]){0,1024}"),
    artifacts: is.object({}, { result: artifact, log: artifact }),
    started_at: is.count, finished_at: is.count,
  }, { ranks: is.list(is.digest, 2, 64), outputs: byOutput(is.digest) });
  need(statement.started_at <= statement.finished_at, "MALFORMED", "the job finished before it started");
  need(statement.job_id === jobId, "WRONG_JOB", "the worker's statement is of another job");
  need(statement.worker === worker.fingerprint, "DIGEST", "the worker's statement names another signing key");
  return statement;
}

// Reads the file that `keyquorum job fetch` writes (packed-job.md). Nothing in it is verified yet.
import { createHash } from "node:crypto";
import protobuf from "protobufjs";
import { MiB } from "../encoding/signatures.js";
import { need, Refusal } from "../refusal.js";

const MAGIC = Buffer.from("keyquorum-result-v1\n");
const Outcome = protobuf.parse(`
  syntax = "proto3";
  message Job { bytes manifest = 10; bytes opening = 11; }
  message Receipt {
    string custodian = 1; string key_id = 2; uint64 epoch = 3; uint64 window = 4; bytes sealed_sha256 = 5;
    bytes signature = 6; bytes window_statement = 7; bytes identity_signature = 8;
  }
  message Outcome {
    Job job = 1; bytes leaf = 2; bytes evidence = 3; repeated Receipt receipts = 4; bytes statement = 5;
    bytes proof = 6; repeated Outcome ranks = 8;
  }
`).root.lookupType("Outcome");

export function parseOutcome(bytes) {
  try {
    return Outcome.toObject(Outcome.decode(bytes), { longs: Number, defaults: true });
  } catch {
    throw new Refusal("MALFORMED", "the file's proofs cannot be decoded");
  }
}

/** `take(n)` returns the file's next n bytes, or fewer at its end. Log and result are hashed in pieces. */
export function readResultFile(take) {
  const exactly = (size) => {
    const bytes = take(size);
    need(bytes.length === size, "MALFORMED", "the file is cut short");
    return bytes;
  };
  const sectionSize = () => Number(exactly(8).readBigUInt64BE());
  const artifact = () => {
    const size = sectionSize();
    const hash = createHash("sha256");
    for (let left = size; left > 0; left -= MiB) hash.update(exactly(Math.min(left, MiB)));
    return size === 0 ? undefined : { sha256: hash.digest("hex"), size };
  };
  need(take(MAGIC.length).equals(MAGIC), "MALFORMED", "the file is not from `keyquorum job fetch`");
  const size = sectionSize();
  need(size <= 64 * MiB, "TOO_LARGE", "the file's proofs are too large");
  const outcome = parseOutcome(exactly(size));
  const artifacts = { log: artifact(), result: artifact() };
  need(take(1).length === 0, "MALFORMED", "the file has bytes after its end");
  return { outcome, artifacts };
}

"""Writes docs/spec/vectors/result.json from the files of a local cluster: genuine results, and forgeries of one.

Arguments: the cluster's folder, and two files from ``keyquorum job fetch``. With manifests of version 2, it writes
result-post-quantum.json, whose forgeries need only Ed25519 keys.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any

from keyquorum_core.job.manifest import peek_manifest
from keyquorum_protos.v1.coordinator_pb2 import Outcome
from scripts.vectors.vector_files import Vector, b64, flip, write

MAGIC = b"keyquorum-result-v1\n"


def sections(file: bytes) -> list[bytes]:
    found, rest = [], file.removeprefix(MAGIC)
    while rest:
        end = 8 + int.from_bytes(rest[:8], "big")
        found.append(rest[8:end])
        rest = rest[end:]
    return found


def main(cluster: Path, first: Path, second: Path) -> None:
    proofs, log, result = sections(first.read_bytes())
    own, other = Outcome.FromString(proofs), Outcome.FromString(sections(second.read_bytes())[0])
    receipts = list(own.receipts)

    def vector(name: str, expect: str, files: tuple[bytes, bytes] = (log, result), **fields: Any) -> Vector:
        outcome = Outcome(**{field.name: value for field, value in own.ListFields()} | fields)
        parts = (outcome.SerializeToString(), *files)
        payload = MAGIC + b"".join(len(part).to_bytes(8, "big") + part for part in parts)
        found: Vector = {"name": name, "job_id": own.job.job_id, "payload": b64(payload), "expect": expect}
        if expect == "ok":
            valid = [each.custodian for each in outcome.receipts if each in receipts]
            found["custodians"] = sorted(valid)
        return found

    def changed(message: Any, **fields: Any) -> Any:
        return type(message)(**{field.name: value for field, value in message.ListFields()} | fields)

    forged = [changed(each, signature=flip(each.signature, 0)) for each in receipts]
    index = own.leaf_proof.split(b"\n")[1]
    unsigned = b"\n".join(own.leaf_proof.split(b"\n")[: own.leaf_proof.split(b"\n").index(b"") + 7]) + b"\n"
    vectors = [
        vector("a result", "ok"),
        vector("a forged receipt beside a quorum", "ok", receipts=[*receipts[:-1], forged[-1]]),
        vector("asked for another job", "WRONG_JOB") | {"job_id": other.job.job_id},
        vector("another job's opening", "WRONG_JOB", job=changed(own.job, opening=other.job.opening)),
        vector("another job's leaf", "WRONG_JOB", leaf=other.leaf),
        vector("a leaf with another epoch", "EPOCH", leaf=own.leaf.replace(b'"epoch":', b'"epoch":1')),
        vector("another worker's evidence", "RECIPIENT", evidence=other.evidence),
        vector("changed evidence", "LEAF", evidence=own.evidence.replace(b'"window":0', b'"window":1')),
        vector("hidden development hardware", "LEDGER_PROOF", leaf=own.leaf.replace(b":true", b":false")),
        vector("no proof", "LEDGER_UNWITNESSED", leaf_proof=b""),
        vector("a proof without cosignatures", "NO_QUORUM", leaf_proof=unsigned),
        vector("a proof at another index", "LEDGER_PROOF", leaf_proof=own.leaf_proof.replace(index, b"index 0", 1)),
        vector("too few receipts", "NO_QUORUM", receipts=receipts[:2]),
        vector("one receipt three times", "NO_QUORUM", receipts=receipts[:1] * 3),
        vector("forged receipts", "SIGNATURE", receipts=forged),
        vector("another worker's statement", "SIGNATURE", statement=other.statement),
        vector("one bit of the log", "DIGEST", (flip(log, 40), result)),
        vector("one bit of the result", "DIGEST", (log, flip(result, 40))),
        vector("no result", "DIGEST", (log, b"")),
    ]
    name = "result"
    if peek_manifest(own.job.manifest).options.version == 2:
        name = "result-post-quantum"
        pairs = zip(receipts, other.receipts, strict=False)
        wrong = {
            "one bit of each ML-DSA signature": [flip(each.identity_signature, 100) for each in receipts],
            "one bit of each Ed25519 signature": [flip(each.identity_signature, 1) for each in receipts],
            "only the Ed25519 halves": [each.identity_signature[:64] for each in receipts],
            "the ML-DSA halves of another job": [
                a.identity_signature[:64] + b.identity_signature[64:3373] + a.identity_signature[3373:]
                for a, b in pairs
            ],
            "the signatures of another job": [each.identity_signature for each in other.receipts],
            "no signatures of identities": [b""] * len(receipts),
        }
        vectors = vectors[:1]
        for title, signatures in wrong.items():
            made = [changed(each, identity_signature=s) for each, s in zip(receipts, signatures, strict=False)]
            vectors.append(vector(title, "SIGNATURE" if signatures[0] else "SIGNATURE_MISSING", receipts=made))
    files = {name: b64((cluster / f"{name}.json").read_bytes()) for name in ("roster", "operators")}
    write(name, "Whole results with their proofs; docs/spec/result.md", vectors, now=int(time.time()), **files)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))

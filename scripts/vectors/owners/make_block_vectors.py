"""Writes docs/spec/vectors/data-set-blake3.json: the digests of a body whose blocks are hashed with BLAKE3."""

from __future__ import annotations

import io
from dataclasses import replace
from itertools import repeat

from keyquorum_core.datasets.body import BLOCK_BYTES, block_digest, body_digest, encrypt_blocks
from keyquorum_core.datasets.header import DataSetDescription
from keyquorum_core.encoding import jcs
from keyquorum_core.job.artifact import ciphertext_size
from scripts.vectors.vector_files import b64, fixed, identity, write

SIZE = 9_000_000


def main() -> None:
    key, plain = fixed("body key"), (bytes(range(251)) * (SIZE // 251 + 1))[:SIZE]
    blocks = encrypt_blocks(key, io.BytesIO(plain), repeat(memoryview(bytearray(BLOCK_BYTES))))
    digests = [block_digest(each, "blake3") for each in blocks]
    about = DataSetDescription("demo", "alice", identity("alice").public, "cohort", "personal", block_hash="blake3")
    about = replace(about, body_size=ciphertext_size(SIZE), body_sha256=body_digest(digests, "blake3"))
    cases = [
        ("valid", about.payload(), ""),
        ("an unknown hash", about.payload().replace(jcs.dumps("blake3"), jcs.dumps("md5")), "MALFORMED"),
        ("the default written out", about.payload().replace(jcs.dumps("blake3"), b"null"), "MALFORMED"),
    ]
    write(
        "data-set-blake3",
        "docs/spec/data-set.md. `envelope` is a description. Byte i of the plaintext is i mod 251.",
        [{"name": name, "envelope": b64(data), "error": error} for name, data, error in cases],
        body_key=key.hex(),
        plaintext_size=SIZE,
        blocks=[each.hex() for each in digests],
        digest=about.digest,
    )


if __name__ == "__main__":
    main()

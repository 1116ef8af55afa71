"""Writes docs/spec/vectors/file-ids.json: the ids in data notices, built only from SHA-256 and BLAKE3.

With ``--check``, writes nothing and fails if the file is not current.
"""

from __future__ import annotations

import base64
import hashlib
import json
import sys
from pathlib import Path

from blake3 import blake3

from keyquorum_core.encoding.transcript import H
from scripts.vectors.owners.make_data_vectors import DATA_KEY, artifact, front, header
from scripts.vectors.vector_files import keep

PATH = Path(__file__).resolve().parents[3] / "docs" / "spec" / "vectors" / "file-ids.json"


def render() -> str:
    first, second = (front(header(epoch, "aa" * 16), DATA_KEY) for epoch in (1, 2))
    files = [
        {
            "name": name,
            "file": base64.b64encode(preamble + rest).decode(),
            "id": (b"kq-bytes" + H("keyquorum/v1/content-file", preamble, blake3(rest).digest())[:24]).hex(),
        }
        for name, preamble, rest in (
            ("epoch 1", first, artifact(b"a record")),
            ("rewrapped to epoch 2", second, artifact(b"a record")),
            ("the same header and key, another content", first, artifact(b"a forgery")),
        )
    ]
    digest = hashlib.sha256(b"a public file").digest()
    recipient = {"sha256": digest.hex(), "id": (b"kq-agerc" + H("keyquorum/v1/recipient-file", digest)[:24]).hex()}
    derived = H("keyquorum/v1/derived-key-file", b"tokenize", b"patients")
    key = {"purpose": "tokenize", "name": "patients", "id": (b"kq-deriv" + derived[:24]).hex()}
    about = "Ids in data notices; docs/spec/data-notice.md"
    return json.dumps({"about": about, "vectors": files, "recipient": recipient, "derived_key": key}, indent=1) + "\n"


if __name__ == "__main__":
    sys.exit(keep(PATH, render))

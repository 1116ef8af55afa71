"""The two hashes with which a manifest names a file's content (docs/spec/manifest.md).

A digest is a text: SHA-256 in hex, or ``blake3:`` and BLAKE3 in hex. So digests of different hashes are never equal.
"""

from __future__ import annotations

import hashlib
from typing import Final, Protocol

BLAKE3: Final = "blake3:"


class _State(Protocol):
    def update(self, data: bytes | memoryview, /) -> object: ...
    def hexdigest(self) -> str: ...


class FileHash:
    """Computes the digest of one file. Only BLAKE3 can use several ``threads``, and only for large pieces."""

    def __init__(self, *, blake3: bool, threads: int = 1) -> None:
        self._state: _State = hashlib.sha256()
        self._prefix = BLAKE3 if blake3 else ""
        if blake3:
            from blake3 import blake3 as tree_hash  # custodians never see a file, and do not have this package

            self._state = tree_hash(max_threads=threads)

    @staticmethod
    def like(digest: str) -> FileHash:
        """The hash that made ``digest``."""
        return FileHash(blake3=digest.startswith(BLAKE3))

    def update(self, data: bytes | memoryview) -> None:
        self._state.update(data)

    def digest(self) -> str:
        return self._prefix + self._state.hexdigest()

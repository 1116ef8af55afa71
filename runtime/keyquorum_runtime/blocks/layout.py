"""Divides the body of a data set into blocks, and names their objects in a store."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keyquorum_core.datasets.body import BLOCK_BYTES, block_digest, body_digest
from keyquorum_core.errors import MalformedError, Reason

__all__ = ["MAX_BODY", "PIECE_BYTES", "SAME_HOST", "Layout", "split_digests"]

MAX_BODY: Final = BLOCK_BYTES // 32 * BLOCK_BYTES
"""2 TiB: the list of the blocks' digests must fit into one block."""
PIECE_BYTES: Final = 2 << 20
"""The most bytes of a block in one gRPC message."""
SAME_HOST: Final = "http://:"
"""How a signed URL begins if its host is the coordinator's."""


@dataclass(frozen=True, slots=True)
class Layout:
    """The blocks of one data set. Those before :attr:`count` are its body; the next one lists their digests.

    Raises :class:`MalformedError` (``TOO_LARGE``) for a size that cannot be stored."""

    data_set: str
    body_size: int
    block_hash: str | None = None

    def __post_init__(self) -> None:
        if not 0 < self.body_size <= MAX_BODY:
            raise MalformedError(
                Reason.TOO_LARGE if self.body_size else Reason.MALFORMED,
                "a data set of this size cannot be stored",
                expected=f"1…{MAX_BODY} bytes",
                actual=self.body_size,
            )

    @property
    def count(self) -> int:
        return -(-self.body_size // BLOCK_BYTES)

    @property
    def prefix(self) -> str:
        return f"data/{self.data_set}"

    def size(self, index: int) -> int:
        return 32 * index if index == self.count else min(BLOCK_BYTES, self.body_size - index * BLOCK_BYTES)

    def digest(self, index: int, data: bytes | memoryview) -> bytes:
        """The digest of a block. That of the list is the ``body_sha256`` that the owner has signed."""
        if index == self.count:
            return bytes.fromhex(body_digest([bytes(data)], self.block_hash))
        return block_digest(data, self.block_hash)

    def path(self, index: int, digest: bytes) -> str:
        """The name of a block's object. Raises :class:`MalformedError` if there can be no such block."""
        if index > self.count or len(digest) != 32:
            raise MalformedError(
                Reason.MALFORMED, "no such block", expected=f"0…{self.count}, and a digest of 32 bytes", actual=index
            )
        return f"{self.prefix}/{index}/{digest.hex()}"


def split_digests(listed: bytes | memoryview) -> list[bytes]:
    """The digests in the list of blocks."""
    return [bytes(listed[at : at + 32]) for at in range(0, len(listed), 32)]

"""Divides the body of a data set into blocks, and names their objects in a store."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from keyquorum_core.datasets.body import BLOCK_BYTES, block_digest, block_hasher, body_digest
from keyquorum_core.errors import MalformedError, Reason, RefusedError

MAX_BODY: Final = BLOCK_BYTES // 32 * BLOCK_BYTES
"""2 TiB: the list of the blocks' digests must fit into one block."""
PIECE_BYTES: Final = 2 << 20
"""The most bytes of a block in one gRPC message."""
SAME_HOST: Final = "http://:"
"""How a signed URL begins if its host is the coordinator's."""


@dataclass(frozen=True, slots=True)
class BlockLayout:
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

    def verified[T](
        self, digest: bytes, use: Callable[[Iterator[memoryview]], T], segments: Iterable[memoryview]
    ) -> tuple[T] | None:
        """What ``use`` makes of the segments of a block of the body. None unless they have this digest.

        ``use`` gets each segment at once, so it must show it to no one. Its refusal counts only for the right block."""
        state = block_hasher(self.block_hash)

        def hashed() -> Iterator[memoryview]:
            for segment in segments:
                state.update(segment)
                yield segment

        passing = hashed()
        made: tuple[T] | RefusedError
        try:
            made = (use(passing),)
        except RefusedError as error:
            made = error
        for _ in passing:
            pass
        # Tags do not replace this check: the data's owner, and each worker that had the key, can make new ones.
        if state.digest() != digest:
            return None
        if isinstance(made, RefusedError):
            raise made
        return made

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

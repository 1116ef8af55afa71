"""Reads, hashes and decrypts the blocks of a body in other threads, while the caller writes earlier ones."""

from __future__ import annotations

from collections import deque
from collections.abc import Generator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from keyquorum_core.datasets.body import BLOCK_BYTES, BodyCipher, block_digest, body_digest
from keyquorum_core.datasets.header import DataSetDescription
from keyquorum_core.encoding.streams import ByteSource, fill
from keyquorum_core.errors import Reason, RefusedError

_AHEAD: Final = 3


def plain_blocks(key: bytes, source: ByteSource, about: DataSetDescription) -> Generator[memoryview]:
    """The plaintext of the body at the source's position. Each piece is valid until the next one is asked for.

    The last one comes only if the body has the digest in ``about``. Raises ``ARTIFACT``. Close the generator."""
    cipher, size = BodyCipher(key, about.body_size), min(BLOCK_BYTES, about.body_size)
    buffers = [(memoryview(bytearray(size)), memoryview(bytearray(size))) for _ in range(min(_AHEAD + 1, cipher.count))]
    running: deque[Future[tuple[bytes, memoryview]]] = deque()
    digests: list[bytes] = []

    def work(index: int, read: Future[int]) -> tuple[bytes, memoryview]:
        sealed, plain = buffers[index % len(buffers)]
        block = sealed[: read.result()]
        return block_digest(block, about.block_hash), cipher.decrypt(index, block, plain)

    def oldest() -> memoryview:
        digest, plain = running.popleft().result()
        digests.append(digest)
        # Anyone who knows the key could put another body under the same header.
        if len(digests) == cipher.count and body_digest(digests, about.block_hash) != about.body_sha256:
            raise RefusedError(
                Reason.ARTIFACT, "the body is not the one that its header names", next_step="Copy the file again."
            )
        return plain

    try:
        with ThreadPoolExecutor(1) as reader, ThreadPoolExecutor(_AHEAD) as pool:
            for index in range(cipher.count):
                room = buffers[index % len(buffers)][0][: about.body_size - index * BLOCK_BYTES]
                running.append(pool.submit(work, index, reader.submit(fill, source, room)))
                if len(running) > _AHEAD:  # the oldest block's buffers are used next
                    yield oldest()
            while running:
                yield oldest()
    finally:
        for _, plain in buffers:
            plain[:] = bytes(size)

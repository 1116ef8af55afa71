"""The body of a data set, and the ``.kqs`` file around it. Exact bytes: docs/spec/data-set.md.

The body is an artifact (:mod:`keyquorum_core.job.artifact`) under a key of its own. Its digest covers the digests of
its blocks, so blocks can be hashed, moved and verified in any order, without the key.

A file is ``magic ‖ body ‖ header ‖ zeros ‖ footer``. The header comes last because it contains the body's digest, and
because it can then be replaced without moving the body.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Callable, Generator, Iterable, Iterator
from io import RawIOBase
from typing import TYPE_CHECKING, Final, Protocol

from cryptography.exceptions import InvalidTag

from keyquorum_core.datasets.header import MAX_HEADER
from keyquorum_core.encoding.streams import ByteSource, fill
from keyquorum_core.encoding.transcript import H, transcript
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.artifact import HEADER_BYTES, SEGMENT_BYTES, Segments, plaintext_size

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

MAGIC: Final = b"keyquorum-sealed-v1\n"
BLOCK_BYTES: Final = 8 * SEGMENT_BYTES
BODY_BINDING: Final = transcript("keyquorum/v1/data-set-body")
"""The associated data of the artifact."""
_FOOTER: Final = struct.Struct(">QI20s")
FOOTER_BYTES: Final = _FOOTER.size
_TAG: Final = 16


def block_digest(block: bytes | memoryview, block_hash: str | None) -> bytes:
    """The digest of a block, with the ``block_hash`` of its description."""
    state = block_hasher(block_hash)
    state.update(block)
    return state.digest()


class _Hasher(Protocol):
    def update(self, data: bytes | memoryview, /) -> object: ...
    def digest(self) -> bytes: ...


def block_hasher(block_hash: str | None) -> _Hasher:
    """Computes :func:`block_digest` from the pieces of a block."""
    if block_hash is None:
        return hashlib.sha256()
    from blake3 import blake3  # custodians never see a body, and do not have this package

    return blake3()


def body_digest(blocks: Iterable[bytes], block_hash: str | None = None) -> str:
    """The ``body_sha256`` of a description, from the digest of each block. Only the last block may be shorter."""
    label = "keyquorum/v1/data-set-blocks" if block_hash is None else "keyquorum/v1/data-set-blake3-blocks"
    return H(label, b"".join(blocks)).hex()


def segments_of(block: bytes | memoryview) -> Iterator[memoryview]:
    """The block in pieces of one segment. In block 0, the first piece begins with the artifact's header."""
    view = memoryview(block)
    return (view[at : at + SEGMENT_BYTES] for at in range(0, len(view), SEGMENT_BYTES))


def plaintext_before(block: int) -> int:
    """The number of plaintext bytes in the blocks before this one."""
    return max(0, block * (BLOCK_BYTES // SEGMENT_BYTES) * (SEGMENT_BYTES - _TAG) - HEADER_BYTES)


def _front(key: bytes) -> bytes:
    """The first bytes of a body: the artifact's header, with a salt and a nonce prefix that follow from the key."""
    return bytes([HEADER_BYTES]) + hashlib.shake_256(transcript("keyquorum/v1/data-set-salt", key)).digest(39)


def _require_front(key: bytes, front: bytes | memoryview) -> None:
    if not hmac.compare_digest(front, _front(key)):
        raise RefusedError(
            Reason.ARTIFACT,
            "the body of the data set was not made with the key in its header",
            next_step="Use another copy of the data set, or seal the data again.",
        )


class BodyCipher:
    """Decrypts the blocks of a body of ``size`` bytes, in any order and in any thread. Raises ``ARTIFACT``.

    Use no plaintext before block 0 was decrypted: only that block shows that the body commits to this key."""

    def __init__(self, key: bytes, size: int) -> None:
        self._key, self._size = key, size
        self._segments = Segments(key, memoryview(_front(key)), BODY_BINDING)
        self.plaintext_size = plaintext_size(size)
        self.count = -(-size // BLOCK_BYTES)

    def decrypt(self, index: int, block: bytes | memoryview, out: memoryview) -> memoryview:
        """The block's plaintext, at the start of ``out``."""
        return self.decrypt_segments(index, segments_of(block), out)

    def decrypt_segments(self, index: int, segments: Iterable[memoryview], out: memoryview) -> memoryview:
        """As :meth:`decrypt`, for the pieces of :func:`segments_of`. Each is used before the next one is asked for."""
        return out[: sum(map(len, self._decrypt(index, segments, lambda done: out[done:])))]

    def decrypt_in_turn(self, index: int, segments: Iterable[memoryview], out: memoryview) -> Iterator[memoryview]:
        """Yields the plaintext of each segment at the start of ``out``, which needs room for only one."""
        return self._decrypt(index, segments, lambda done: out)

    def _decrypt(
        self, index: int, segments: Iterable[memoryview], room_after: Callable[[int], memoryview]
    ) -> Iterator[memoryview]:
        at, end, done = index * BLOCK_BYTES, min((index + 1) * BLOCK_BYTES, self._size), 0
        for piece in segments:
            if not 0 < len(piece) == min(SEGMENT_BYTES, end - at):
                raise _misfit(index)
            if at == 0:
                _require_front(self._key, piece[:HEADER_BYTES])
            number, sealed = at // SEGMENT_BYTES, piece[0 if at else HEADER_BYTES :]
            at, plain = at + len(piece), room_after(done)[: len(sealed) - _TAG]
            nonce = self._segments.nonce(number, last=at == self._size)
            try:
                self._segments.cipher.decrypt_into(nonce, sealed, None, plain)
            except InvalidTag:
                plain[:] = bytes(len(plain))
                message = f"segment {number} of the artifact does not verify"
                raise RefusedError(Reason.ARTIFACT, message, next_step="It was changed. Use another copy.") from None
            done += len(plain)
            yield plain
        if not index * BLOCK_BYTES < at == end:
            raise _misfit(index)


def _misfit(index: int) -> RefusedError:
    return RefusedError(Reason.ARTIFACT, f"block {index} of the data set is cut off or too long")


class CommittedBody(RawIOBase):
    """A body that only ``key`` can open, for readers of a stream. Raises ``ARTIFACT`` for another key.

    AES-GCM does not commit to its key. Without this check, an owner could give one digest two plaintexts.
    """

    def __init__(self, key: bytes, body: ByteSource) -> None:
        self._body = body
        self._ahead = memoryview(bytearray(HEADER_BYTES))
        count = fill(body, self._ahead)
        _require_front(key, self._ahead[:count])

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer).cast("B")
        count = min(len(view), len(self._ahead))
        view[:count], self._ahead = self._ahead[:count], self._ahead[count:]
        return count or fill(self._body, view)


def encrypt_blocks(
    key: bytes, source: ByteSource, buffers: Iterable[memoryview], first: int = 0
) -> Generator[memoryview]:
    """Encrypts ``source``, and yields each block in the next of ``buffers``, which have :data:`BLOCK_BYTES` each.

    To continue at block ``first``, the source must be at :func:`plaintext_before`. The nonces follow from the key, so a
    key MUST only ever be used with one plaintext.
    """
    front = _front(key)
    segments = Segments(key, memoryview(front), BODY_BINDING)
    segments.count = first * (BLOCK_BYTES // SEGMENT_BYTES)
    plain, held = memoryview(bytearray(SEGMENT_BYTES)), 0
    try:
        for block in buffers:
            at = 0 if segments.count else HEADER_BYTES
            block[:at] = front[:at]
            while at < BLOCK_BYTES:
                room = SEGMENT_BYTES - at % SEGMENT_BYTES - _TAG
                held += fill(source, plain[held : room + 1])  # one byte more shows whether this is the last segment
                size, last = min(held, room), held <= room
                sealed = block[at : at + size + _TAG]
                segments.cipher.encrypt_into(segments.next_nonce(last=last), plain[:size], None, sealed)
                at += len(sealed)
                if last:
                    yield block[:at]
                    return
                plain[0], held = plain[room], 1
            yield block
    finally:
        plain[:] = bytes(len(plain))


def footer(header_at: int, header_size: int) -> bytes:
    """The last bytes of a file, which say where its header is."""
    return _FOOTER.pack(header_at, header_size, MAGIC)


def trailer(header: bytes, body_size: int) -> bytes:
    """Everything after the body. Zeros align the footer, so that a disk writes it completely or not at all."""
    at = len(MAGIC) + body_size
    return header + bytes(-(at + len(header)) % FOOTER_BYTES) + footer(at, len(header))


def read_footer(data: bytes, file_size: int) -> tuple[int, int]:
    """The position and size of the header. Raises :class:`RefusedError` (``ARTIFACT``)."""
    at, size, magic = _FOOTER.unpack(data) if len(data) == FOOTER_BYTES else (0, 0, b"")
    if magic != MAGIC or size > MAX_HEADER or not len(MAGIC) <= at <= file_size - FOOTER_BYTES - size:
        raise RefusedError(
            Reason.ARTIFACT,
            "the sealed file was cut off or extended: it does not end with its header",
            next_step="Copy the file again.",
        )
    return at, size

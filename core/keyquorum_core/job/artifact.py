"""Artifacts: encrypted files of any size, written and read as streams (docs/spec/artifact.md).

The format is that of Tink's AES256-GCM-HKDF streaming AEAD with 1 MiB segments: ``header ‖ segment 0 ‖ segment 1 ‖ …``.
The header is ``40 ‖ salt (32) ‖ nonce prefix (7)``. The key of the segments is HKDF-SHA-256(ikm = key, salt, info =
associated data, 32). Segment *i* is AES-256-GCM without further associated data, with the nonce ``prefix ‖ u32be(i) ‖
(1 if last else 0)``. A segment has 1 MiB of ciphertext, tag included; the first is shorter by the header, and the last
may be shorter. Position and end are in the nonce, so segments cannot be cut off, swapped, repeated or added
(Hoang–Reyhanitabar–Rogaway–Vizár, CRYPTO 2015).

Two buffers of 1 MiB are enough for files of any size, and nothing is copied between source, cipher and sink. One byte
more than a segment is read to find out whether it is the last one. That byte then becomes the first of the next
segment.
"""

from __future__ import annotations

import io
import secrets
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, NoReturn, Self

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from keyquorum_core.encoding.streams import ByteSink, ByteSource, fill, write_all
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer
from keyquorum_core.encoding.transcript import transcript

KEY_BYTES = 32
SEGMENT_BYTES = 1 << 20  # of ciphertext, tag included
_TAG_BYTES = 16
_SALT_BYTES = 32
_PREFIX_BYTES = 7
HEADER_BYTES = 1 + _SALT_BYTES + _PREFIX_BYTES
_MAX_SEGMENTS = 2**32 - 1  # Tink stops before the counter 2³²-1

_SMALL = 16 << 10  # buffers begin with this size: for a small artifact, full ones would cost more than all the rest
_FIRST = SEGMENT_BYTES - HEADER_BYTES - _TAG_BYTES  # plaintext bytes in a full first segment
_FULL = SEGMENT_BYTES - _TAG_BYTES  # and in every other full one

Progress = Callable[[int], None]
"""Called after each segment with the number of plaintext bytes so far."""


def binding(job_id: str, kind: str, maker: bytes = b"") -> bytes:
    """The associated data of a job's artifact: transcript("keyquorum/v1/artifact", job id, kind, maker).

    ``kind`` is ``bundle``, ``result``, ``log``, or ``telemetry/N`` for a worker's Nth batch of telemetry. ``maker`` is
    empty for the owner's bundle. For a worker's artifacts it is the worker's encoded public identity. So such an
    artifact decrypts only with the identity of the worker that made it, even if a signature names another worker.
    """
    return transcript("keyquorum/v1/artifact", job_id.encode(), kind.encode(), maker)


def ciphertext_size(plaintext_bytes: int) -> int:
    """The size of the artifact for ``plaintext_bytes`` bytes. Raises :class:`MalformedError` outside the valid
    range."""
    further = -(-max(0, plaintext_bytes - _FIRST) // _FULL)
    if plaintext_bytes < 0 or 1 + further > _MAX_SEGMENTS:
        raise MalformedError(Reason.ARTIFACT, "an artifact cannot contain that many bytes", actual=plaintext_bytes)
    return HEADER_BYTES + plaintext_bytes + _TAG_BYTES * (1 + further)


def plaintext_size(ciphertext_bytes: int) -> int:
    """The inverse of :func:`ciphertext_size`. Raises :class:`MalformedError` for a size that no artifact can have."""
    segments = -(-ciphertext_bytes // SEGMENT_BYTES)
    size = ciphertext_bytes - HEADER_BYTES - _TAG_BYTES * segments
    if size < 0 or segments > _MAX_SEGMENTS or ciphertext_size(size) != ciphertext_bytes:
        raise MalformedError(Reason.ARTIFACT, "an artifact cannot have that size", actual=f"{ciphertext_bytes} bytes")
    return size


def encrypt_stream(
    key: bytes,
    source: ByteSource,
    sink: ByteSink,
    associated_data: bytes,
    *,
    progress: Progress | None = None,
    rng: Callable[[int], bytes] = secrets.token_bytes,
) -> int:
    """Encrypts ``source`` to its end into ``sink`` with a 32-byte key. Returns the number of plaintext bytes.

    The associated data protects every byte but is not stored. Raises :class:`MalformedError` for a key of another
    length. Errors of the two streams are passed on, and the sink then contains an incomplete artifact.
    """
    with EncryptingWriter(key, sink, associated_data, progress=progress, rng=rng) as writer:
        writer.copy_from(source)
    return writer.plaintext_bytes


def decrypt_stream(
    key: bytes,
    source: ByteSource,
    sink: ByteSink,
    associated_data: bytes,
    *,
    progress: Progress | None = None,
) -> int:
    """Decrypts the artifact in ``source`` to its end into ``sink``. Returns the number of plaintext bytes.

    The sink gets only verified segments. The artifact is known to be complete only when the function returns: after an
    error, discard the content of the sink. Raises :class:`MalformedError` for an invalid artifact or key, and
    :class:`RefusedError` (``ARTIFACT``) at the first segment that does not verify.
    """
    with DecryptingReader(key, source, associated_data, progress=progress) as reader:
        while len(segment := reader.read_segment()):
            write_all(sink, segment)
    return reader.plaintext_bytes


class Segments:
    """The cipher of one artifact. It makes the key of the segments, and one nonce for each segment in order."""

    def __init__(self, key: bytes, header: memoryview, associated_data: bytes) -> None:
        if len(key) != KEY_BYTES:
            raise MalformedError(
                Reason.ARTIFACT, "an artifact key has the wrong length", expected=KEY_BYTES, actual=len(key)
            )
        salt = bytes(header[1 : 1 + _SALT_BYTES])
        self.cipher = AESGCM(HKDF(SHA256(), KEY_BYTES, salt=salt, info=associated_data).derive(key))
        self._prefix = bytes(header[1 + _SALT_BYTES : HEADER_BYTES])
        self.count = 0

    def next_nonce(self, *, last: bool) -> bytes:
        if self.count >= _MAX_SEGMENTS:
            raise RefusedError(
                Reason.ARTIFACT, "too many segments", expected=f"at most {_MAX_SEGMENTS}", actual="one more"
            )
        self.count += 1
        return self.nonce(self.count - 1, last=last)

    def nonce(self, number: int, *, last: bool) -> bytes:
        """For readers that skip segments. Writers use :meth:`next_nonce`, which gives none twice."""
        return self._prefix + number.to_bytes(4, "big") + (b"\x01" if last else b"\x00")


class EncryptingWriter:
    """A sink that encrypts the data written to it into another sink.

    The artifact is complete only after :meth:`close`. An exception in a ``with`` block aborts the writer instead, so
    that an incomplete artifact never looks complete. After a failed write the writer cannot be used any more, because
    the same nonce must not be used twice. The inner sink is never closed.

    ``memory(size)`` gives the place for each segment. The sink may then keep what it gets.
    """

    def __init__(
        self,
        key: bytes,
        sink: ByteSink,
        associated_data: bytes,
        *,
        progress: Progress | None = None,
        rng: Callable[[int], bytes] = secrets.token_bytes,
        memory: Callable[[int], memoryview] | None = None,
    ) -> None:
        header = memoryview(bytes([HEADER_BYTES]) + rng(_SALT_BYTES) + rng(_PREFIX_BYTES))
        self._segments = Segments(key, header, associated_data)
        self._sink = sink
        self._progress = progress
        self._plain = memoryview(bytearray(_SMALL))
        self._cipher = memoryview(b"")
        self._memory = memory or self._own_memory
        self._held = 0
        self._usable = True
        self._closed = False
        self.plaintext_bytes = 0
        """The number of plaintext bytes encrypted so far."""
        write_all(sink, header)

    def write(self, data: ReadableBuffer, /) -> int:
        """Accepts all of ``data``. Raises :class:`StateError` after :meth:`close`, :meth:`abort` or a failure."""
        self._check_usable()
        view = memoryview(data).cast("B")
        size = len(view)
        if self._held + size > len(self._plain):
            self._grow()
        # A segment is sealed only when the next byte is known, because the last segment has another nonce.
        while self._held + len(view) > (room := self._room()):
            if self._held == 0:
                self._seal(view[:room], last=False)
                view = view[room:]
            else:
                missing = room - self._held
                self._plain[self._held : room] = view[:missing]
                view = view[missing:]
                self._seal(self._plain[:room], last=False)
                self._held = 0
        self._plain[self._held : self._held + len(view)] = view
        self._held += len(view)
        return size

    def copy_from(self, source: ByteSource) -> int:
        """Reads all of ``source`` directly into the cipher's buffer. Returns the number of bytes."""
        self._check_usable()
        self._grow()
        before = self.plaintext_bytes + self._held
        while True:
            room = self._room()
            self._held += fill(source, self._plain[self._held : room + 1])
            if self._held <= room:
                return self.plaintext_bytes + self._held - before
            self._seal(self._plain[:room], last=False)
            self._plain[0] = self._plain[room]
            self._held = 1

    def close(self) -> None:
        """Writes the last segment, which completes the artifact. A second call does nothing."""
        if self._closed:
            return
        self._check_usable()
        self._seal(self._plain[: self._held], last=True)
        self.abort()

    def abort(self) -> None:
        """Stops writing and wipes the plaintext buffer. Without :meth:`close` before, the artifact stays incomplete."""
        self._usable = False
        self._closed = True
        self._plain[:] = bytes(len(self._plain))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            self.close()
        else:
            self.abort()

    def _grow(self) -> None:
        if len(self._plain) < _FULL:
            small, self._plain = self._plain, memoryview(bytearray(_FULL + 1))
            self._plain[: len(small)] = small
            small[:] = bytes(len(small))

    def _own_memory(self, size: int) -> memoryview:
        if len(self._cipher) < size:
            self._cipher = memoryview(bytearray(len(self._plain) + _TAG_BYTES))
        return self._cipher[:size]

    def _room(self) -> int:
        return _FULL if self._segments.count else _FIRST

    def _seal(self, plain: memoryview, *, last: bool) -> None:
        self._usable = False  # until the segment is written: after a failure, the nonce must not be used again
        sealed = self._memory(len(plain) + _TAG_BYTES)
        self._segments.cipher.encrypt_into(self._segments.next_nonce(last=last), plain, None, sealed)
        write_all(self._sink, sealed)
        self.plaintext_bytes += len(plain)
        self._usable = True
        if self._progress is not None:
            self._progress(self.plaintext_bytes)

    def _check_usable(self) -> None:
        if not self._usable:
            raise StateError(
                Reason.ARTIFACT, "this artifact's writer is closed, or failed before", next_step="Encrypt it again."
            )


class DecryptingReader(io.RawIOBase):
    """A readable stream of an artifact's plaintext. It returns only bytes of verified segments.

    The constructor reads the header. Reading raises :class:`RefusedError` at the first segment that does not verify. A
    truncated artifact can be read up to its end, so use the data only if :attr:`finished` is true afterwards. The inner
    source is never closed.
    """

    def __init__(
        self, key: bytes, source: ByteSource, associated_data: bytes, *, progress: Progress | None = None
    ) -> None:
        header = memoryview(bytearray(HEADER_BYTES))
        got = fill(source, header)
        if got < HEADER_BYTES:
            raise RefusedError(
                Reason.ARTIFACT,
                "the artifact is cut off inside its header",
                expected=f"{HEADER_BYTES} bytes",
                actual=f"{got} bytes",
            )
        if header[0] != HEADER_BYTES:
            raise MalformedError(
                Reason.ARTIFACT, "this is not an artifact", expected=f"first byte {HEADER_BYTES}", actual=header[0]
            )
        self._segments = Segments(key, header, associated_data)
        self._source = source
        self._progress = progress
        self._cipher = memoryview(bytearray(_SMALL))
        self._plain = memoryview(bytearray(_SMALL))
        self._held = 0
        self._ready = self._plain[:0]  # verified, but not returned yet
        self._usable = True
        self.finished = False
        """Whether the last segment was read and verified."""
        self.plaintext_bytes = 0
        """The number of verified plaintext bytes so far."""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        """Reads up to a segment of plaintext; 0 bytes mean the verified end. Raises :class:`RefusedError`."""
        self._check_usable()
        out = memoryview(buffer).cast("B")
        if not len(self._ready) and len(out):
            self._ready = self._verify_next()
        count = min(len(out), len(self._ready))
        out[:count] = self._ready[:count]
        self._ready = self._ready[count:]
        return count

    def read_segment(self) -> memoryview:
        """The next plaintext, without a copy. It is valid until the next call, and empty at the verified end."""
        self._check_usable()
        segment = self._ready if len(self._ready) else self._verify_next()
        self._ready = self._plain[:0]
        return segment

    def close(self) -> None:
        """Wipes the plaintext buffer."""
        if not self.closed and hasattr(self, "_ready"):  # io also closes objects whose constructor failed
            self._usable = False
            self._plain[:] = bytes(len(self._plain))
        super().close()

    def _verify_next(self) -> memoryview:
        if self.finished:
            return self._plain[:0]
        self._usable = False  # until the segment is verified: after a failure, nothing more can be read
        index = self._segments.count
        limit = SEGMENT_BYTES if index else SEGMENT_BYTES - HEADER_BYTES
        got = self._held + fill(self._source, self._cipher[self._held : limit + 1])
        if got == len(self._cipher) == _SMALL:
            small, self._cipher = self._cipher, memoryview(bytearray(SEGMENT_BYTES + 1))
            self._cipher[:got], self._plain = small, memoryview(bytearray(_FULL))
            got += fill(self._source, self._cipher[got : limit + 1])
        last = got <= limit
        sealed = self._cipher[: min(got, limit)]
        # Only an empty artifact has an empty last segment, so that each plaintext is divided in only one way.
        if len(sealed) < _TAG_BYTES + (index > 0):
            self._refuse(index, f"{len(sealed)} bytes and the end")
        plain = self._plain[: len(sealed) - _TAG_BYTES]
        try:
            self._segments.cipher.decrypt_into(self._segments.next_nonce(last=last), sealed, None, plain)
        except InvalidTag:
            plain[:] = bytes(len(plain))
            self._refuse(index, f"{len(sealed)} bytes{' and the end' if last else ''} that do not verify")
        if not last:
            self._cipher[0] = self._cipher[limit]
            self._held = 1
        self.finished = last
        self.plaintext_bytes += len(plain)
        self._usable = True
        if self._progress is not None:
            self._progress(self.plaintext_bytes)
        return plain

    def _refuse(self, index: int, actual: str) -> NoReturn:
        raise RefusedError(
            Reason.ARTIFACT,
            f"segment {index} of the artifact does not verify",
            expected="a segment of this key, associated data and position",
            actual=actual,
            next_step="It was changed, cut off or extended, or belongs to another job. Fetch it again.",
        )

    def _check_usable(self) -> None:
        if not self._usable:
            raise StateError(Reason.ARTIFACT, "this artifact's reader is closed, or failed before")

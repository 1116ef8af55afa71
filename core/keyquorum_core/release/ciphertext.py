"""The small ciphertext: bytes under the key of one slot (docs/spec/small-ciphertext.md).

    version (1) ‖ scope (4) ‖ u32be(epoch) ‖ slot (24) ‖ key check (16) ‖ nonce (12) ‖ AES-256-GCM-SIV

The members before the nonce are the *header*. It names the key completely.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV

from keyquorum_core.derivation import KEY_CHECK_SIZE
from keyquorum_core.encoding.names import within
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.release.slots import SLOT_BYTES, SlotScope

VERSION: Final = 0xC1
"""The first byte. No text in UTF-8 contains it."""
_SCOPE_BYTES: Final = 4
_HEADER: Final = struct.Struct(f">B{_SCOPE_BYTES}sI{SLOT_BYTES}s{KEY_CHECK_SIZE}s")
HEADER_BYTES: Final = _HEADER.size
NONCE_BYTES: Final = 12
_BODY: Final = HEADER_BYTES + NONCE_BYTES
OVERHEAD: Final = _BODY + 16
"""A ciphertext is this much longer than its plaintext."""
MAX_PLAINTEXT: Final = 1 << 20
MAX_ASSOCIATED: Final = 64 << 10


class Header(NamedTuple):
    """``scope`` is the beginning of a :attr:`SlotScope.digest`."""

    scope: bytes
    epoch: int
    slot: bytes
    key_check: bytes

    @staticmethod
    def of(digest: bytes, epoch: int, slot: bytes, key_check: bytes) -> Header:
        """``digest`` is a whole :attr:`SlotScope.digest`."""
        return Header(digest[:_SCOPE_BYTES], epoch, slot, key_check)

    @staticmethod
    def require_size(ciphertext: bytes) -> None:
        """Raises :class:`MalformedError` (``TOO_LARGE``)."""
        if len(ciphertext) > MAX_PLAINTEXT + OVERHEAD:
            raise _too_large("ciphertext", len(ciphertext), MAX_PLAINTEXT + OVERHEAD)

    def to_bytes(self) -> bytes:
        """Raises :class:`MalformedError` for an epoch that does not fit."""
        within(self.epoch, "epoch", 1, 2**32 - 1)
        return _HEADER.pack(VERSION, *self)

    @staticmethod
    def parse(ciphertext: bytes) -> Header:
        """The header of a ciphertext, NOT VERIFIED. Raises :class:`MalformedError`."""
        Header.require_size(ciphertext)
        if ciphertext and ciphertext[0] != VERSION:
            raise MalformedError(
                Reason.MALFORMED,
                "this is not a small ciphertext",
                expected=f"the first byte {VERSION:#x}",
                next_step="If it is written as text, decode it first. For a data set, use `keyquorum data decrypt`.",
            )
        if len(ciphertext) < OVERHEAD:
            raise MalformedError(
                Reason.MALFORMED,
                "the ciphertext is cut short",
                expected=f"at least {OVERHEAD} bytes",
                actual=f"{len(ciphertext)} bytes",
            )
        header = Header(*_HEADER.unpack_from(ciphertext)[1:])
        within(header.epoch, "epoch of the ciphertext", 1)
        return header

    def require_scope(self, scope: SlotScope, digest: bytes) -> None:
        """Raises :class:`RefusedError` (``UNKNOWN_KEY``). This only explains a mistake: the key would be wrong."""
        if self.scope != digest[:_SCOPE_BYTES]:
            raise RefusedError(
                Reason.UNKNOWN_KEY,
                "the ciphertext was made with another key, owner, name, classification or export class",
                expected=f"key {scope.key_id}, {scope.owner}, name {scope.name}, {scope.classification}",
                next_step="Decrypt with the same values that encrypted it. A gateway's name is that of its key.",
            )


def epoch_of(ciphertext: bytes) -> int:
    """The epoch that a ciphertext names, NOT VERIFIED. Raises :class:`MalformedError`."""
    return Header.parse(ciphertext).epoch


def check_sizes(plaintext: bytes, associated_data: bytes) -> None:
    """Raises :class:`MalformedError` (``TOO_LARGE``)."""
    if len(plaintext) > MAX_PLAINTEXT:
        raise _too_large("plaintext", len(plaintext), MAX_PLAINTEXT)
    if len(associated_data) > MAX_ASSOCIATED:
        raise _too_large("associated data", len(associated_data), MAX_ASSOCIATED)


def _too_large(what: str, size: int, most: int) -> MalformedError:
    return MalformedError(
        Reason.TOO_LARGE,
        f"the {what} is too large",
        expected=f"at most {most} bytes",
        actual=f"{size} bytes",
        next_step="Encrypt large data with a data key, or with `keyquorum data encrypt`.",
    )


class SlotKey:
    """The key of one slot. ``scope`` is a :attr:`SlotScope.digest`, and ``key`` is SECRET."""

    __slots__ = ("_aead", "epoch", "header", "key_check")

    def __init__(self, scope: bytes, epoch: int, slot: bytes, key_check: bytes, key: bytes) -> None:
        self.header = Header.of(scope, epoch, slot, key_check).to_bytes()
        self.epoch = epoch
        self.key_check = key_check
        self._aead = AESGCMSIV(key)

    def encrypt(self, nonce: bytes, plaintext: bytes, associated_data: bytes) -> bytes:
        """``nonce`` is random. If it repeats, that shows only whether the same message was encrypted twice."""
        return self.header + nonce + self._aead.encrypt(nonce, plaintext, self.header + associated_data)

    def decrypt(self, ciphertext: bytes, associated_data: bytes) -> bytes:
        """For a ciphertext of at least :data:`OVERHEAD` bytes. Raises :class:`RefusedError` (``UNSEAL``)."""
        header, nonce = ciphertext[:HEADER_BYTES], ciphertext[HEADER_BYTES:_BODY]
        try:
            return self._aead.decrypt(nonce, ciphertext[_BODY:], header + associated_data)
        except InvalidTag:
            raise RefusedError(
                Reason.UNSEAL,
                "the ciphertext was changed or cut, or the associated data is not the same",
                next_step="Give the associated data with which it was encrypted.",
            ) from None

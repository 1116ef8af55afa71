"""The keys and records of a channel between a caller and an attested worker (docs/spec/channel.md).

Invariants:

- Only the holder of the attested key learns ``a``, so only that worker can read or write a record.
- Only the caller's one-time key opens ``b``. It is new for each channel, so no earlier record counts in a later one.
- A job's worker also seals ``c`` to the owner's key. So only the owner can write a record to a job.
- Each end uses the digest of the manifest that it has itself. With different ones, they get different keys.

Whether the worker's key is attested is decided elsewhere.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from enum import IntEnum
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from keyquorum_core.crypto.hpke import RecipientKey, seal, suite_of
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError

MAX_RECORD: Final = 256 << 10
"""The most bytes of data in one record. With larger ones, each hop spends its time on new pages of memory."""
_SECRET_BYTES: Final = 32
_TO_WORKER: Final = b"keyquorum/v1/channel/to-worker"
_TO_CALLER: Final = b"keyquorum/v1/channel/to-caller"


class RecordKind(IntEnum):
    DATA = 1
    END = 2
    """The sender has no more data."""
    PROOF = 3
    """The worker's newer release."""
    ERROR = 4
    """Why the worker ends the channel."""


class ChannelRecords:
    """Encrypts and decrypts the records of one end. Each direction counts its records from 0."""

    def __init__(self, sending_key: bytes, receiving_key: bytes) -> None:
        self._sending = AESGCM(sending_key)
        self._receiving = AESGCM(receiving_key)
        self._sent = 0
        self._received = 0

    def seal(self, kind: RecordKind, data: bytes | memoryview) -> bytes:
        nonce = self._sent.to_bytes(12, "big")
        self._sent += 1
        return self._sending.encrypt(nonce, data, bytes([kind]))

    def open(self, kind: int, record: bytes) -> tuple[RecordKind, bytes]:
        """Raises :class:`RefusedError` (``UNSEAL``) unless this is the other end's next record."""
        try:
            known = RecordKind(kind)
            data = self._receiving.decrypt(self._received.to_bytes(12, "big"), record, bytes([known]))
        except (InvalidTag, ValueError):
            raise RefusedError(
                Reason.UNSEAL,
                "a record of the channel was changed, repeated or left out, or is from someone else",
                next_step="If this repeats, tell the operators: the coordinator may be hostile.",
            ) from None
        self._received += 1
        return known, data


def channel_records(secret: bytes, transcript: Sequence[bytes], *, is_caller: bool) -> ChannelRecords:
    """``secret`` is a ‖ b ‖ c. ``transcript`` is the manifest's digest, both public keys, and the sealed secrets."""
    salt = H("keyquorum/v1/channel", *transcript)
    to_worker = HKDF(SHA256(), 32, salt, _TO_WORKER).derive(secret)
    to_caller = HKDF(SHA256(), 32, salt, _TO_CALLER).derive(secret)
    return ChannelRecords(to_worker, to_caller) if is_caller else ChannelRecords(to_caller, to_worker)


class _Handshake:
    """The secrets so far, and the transcript to which the next one is bound."""

    def __init__(self, subject: bytes, worker_key: bytes, caller_key: bytes) -> None:
        self.transcript = [subject, worker_key, caller_key]
        self.secret = b""

    def send(self, name: str, recipient: bytes) -> bytes:
        value = secrets.token_bytes(_SECRET_BYTES)
        sealed = seal(recipient, value, self._info(name))
        self._note(value, sealed)
        return sealed

    def receive(self, name: str, key: RecipientKey, sealed: bytes) -> None:
        value = key.open(sealed, self._info(name))
        if len(value) != _SECRET_BYTES:
            raise MalformedError(Reason.MALFORMED, "a secret of the channel's handshake has a wrong size")
        self._note(value, sealed)

    def _info(self, name: str) -> bytes:
        return H(f"keyquorum/v1/channel/{name}", *self.transcript)

    def _note(self, value: bytes, sealed: bytes) -> None:
        self.secret += value
        self.transcript.append(sealed)


class Hello:
    """The caller's side of the handshake. ``subject`` is the digest of the manifest, and ``worker_key`` is attested."""

    def __init__(self, subject: bytes, worker_key: bytes) -> None:
        self._one_time = RecipientKey.generate(suite_of(worker_key))
        self._handshake = _Handshake(subject, worker_key, self._one_time.public)
        self.message = self._one_time.public, self._handshake.send("a", worker_key)

    def finish(self, reply: Sequence[bytes], owner: RecipientKey | None) -> ChannelRecords:
        """``owner`` is None for a service. Raises :class:`MalformedError` and :class:`RefusedError` (``UNSEAL``)."""
        _require_count(reply, 1 if owner is None else 2)
        self._handshake.receive("b", self._one_time, reply[0])
        if owner is not None:
            self._handshake.receive("c", owner, reply[1])
        return channel_records(self._handshake.secret, self._handshake.transcript, is_caller=True)


def answer_hello(
    hello: Sequence[bytes], subject: bytes, worker: RecipientKey, owner_key: bytes | None
) -> tuple[list[bytes], ChannelRecords]:
    """The worker's side: its reply, and its records. ``owner_key`` is None for a service. Raises as ``finish``."""
    _require_count(hello, 2)
    caller_key, sealed = hello
    # A weaker suite would protect `b` less than the epoch's policy asks.
    if suite_of(caller_key) != worker.suite:
        raise RefusedError(Reason.RECIPIENT, "the caller's key has another suite", expected=worker.suite)
    handshake = _Handshake(subject, worker.public, caller_key)
    handshake.receive("a", worker, sealed)
    reply = [handshake.send("b", caller_key)]
    if owner_key is not None:
        reply.append(handshake.send("c", owner_key))
    return reply, channel_records(handshake.secret, handshake.transcript, is_caller=False)


def _require_count(values: Sequence[bytes], count: int) -> None:
    if len(values) != count:
        message = "a message of the channel's handshake is invalid"
        raise MalformedError(Reason.MALFORMED, message, expected=f"{count} values", actual=len(values))

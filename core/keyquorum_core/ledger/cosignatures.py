"""The signatures of witnesses, and of the log itself, on checkpoints (C2SP tlog-cosignature).

There are three types of signatures:

- 0x01: Ed25519 over the note's text
- 0x04: Ed25519 over ``cosignature/v1``, a time and the text
- 0x06: ML-DSA-44 (FIPS 204, pure, empty context) over the structure ``subtree/v1``. A quantum computer cannot forge it.

Signatures of the types 0x04 and 0x06 begin with their time: POSIX seconds as u64, big-endian. A witness always signs
with both types, and its cosignature counts only if both are right.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.mldsa import MLDSA44PrivateKey

from keyquorum_core.encoding.transcript import u64be
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.merkle import HASH_SIZE, MAX_SIZE
from keyquorum_core.ledger.notes import NoteSignature, SignedNote
from keyquorum_core.ledger.verifier_keys import SignatureType, VerifierKey, check_key_name
from keyquorum_core.ledger.witness_keys import WitnessKeys
from keyquorum_core.times import moment

CLOCK_SKEW: Final = 60
"""How many seconds the time of a cosignature may be ahead of the reader's clock."""

_SUBTREE_LABEL: Final = b"subtree/v1\n\x00"


def _check_time(timestamp: int) -> None:
    if not 0 <= timestamp <= MAX_SIZE:
        raise MalformedError(Reason.MALFORMED, "bad time of a cosignature", actual=moment(timestamp))


def cosignature_message(text: bytes, timestamp: int) -> bytes:
    """The bytes that type 0x04 signs: ``cosignature/v1``, ``time <POSIX seconds>`` and the checkpoint's text."""
    _check_time(timestamp)
    return b"cosignature/v1\ntime %d\n" % timestamp + text


def subtree_message(cosigner: str, timestamp: int, origin: str, start: int, end: int, root: bytes) -> bytes:
    """The bytes that type 0x06 signs about the leaves [``start``, ``end``) of a log.

    A checkpoint is the subtree from 0 to its size. The bytes are "subtree/v1\\n\\0" (12 bytes) ‖ u8 length, cosigner
    name ‖ u64 timestamp ‖ u8 length, origin ‖ u64 start ‖ u64 end ‖ root (32 bytes). Integers are big-endian. Raises
    :class:`MalformedError` for invalid values. If ``start`` is not 0, the timestamp must be 0.
    """
    check_key_name(cosigner, "cosigner name")
    check_key_name(origin, "origin")
    _check_time(timestamp)
    if not 0 <= start <= end <= MAX_SIZE or len(root) != HASH_SIZE or (start and timestamp):
        raise MalformedError(
            Reason.MALFORMED,
            "this subtree cannot be signed",
            expected="start ≤ end, a 32-byte root, and no time unless start is 0",
            actual=f"entries {start}…{end}, {len(root)} bytes, time {moment(timestamp)}",
        )
    name, log = cosigner.encode(), origin.encode()
    return b"".join(
        (
            _SUBTREE_LABEL,
            bytes([len(name)]),
            name,
            u64be(timestamp),
            bytes([len(log)]),
            log,
            u64be(start),
            u64be(end),
            root,
        )
    )


def _ml_dsa_message(key: VerifierKey, checkpoint: Checkpoint, timestamp: int) -> bytes:
    return subtree_message(key.name, timestamp, checkpoint.origin, 0, checkpoint.size, checkpoint.root)


def verify_signature(key: VerifierKey, checkpoint: Checkpoint, signature: NoteSignature) -> int:
    """Verify the signature of ``key`` on a checkpoint. Returns its time in POSIX seconds, or 0 for type 0x01.

    Raises :class:`RefusedError` (``SIGNATURE``) if it is wrong. Callers then refuse the whole note.
    """
    if (signature.name, signature.key_id) != (key.name, key.key_id):
        raise _unsigned(key, f"a line of {signature.name}, key id {signature.key_id.hex()}")
    if len(signature.signature) != key.type.signature_size:
        raise _unsigned(key, f"{len(signature.signature)} bytes")
    if key.type is SignatureType.ED25519:
        timestamp, message, raw = 0, checkpoint.text(), signature.signature
    else:
        timestamp, raw = int.from_bytes(signature.signature[:8], "big"), signature.signature[8:]
        if timestamp > MAX_SIZE:
            raise _unsigned(key, "a time of 2⁶³ or later")
        if key.type is SignatureType.ED25519_COSIGNATURE:
            message = cosignature_message(checkpoint.text(), timestamp)
        else:
            message = _ml_dsa_message(key, checkpoint, timestamp)
    if not key.verifies(message, raw):
        raise _unsigned(key, "a signature by another key or over other bytes")
    return timestamp


def _unsigned(key: VerifierKey, actual: str) -> RefusedError:
    return RefusedError(
        Reason.SIGNATURE,
        f"the signature of {key.name} on the checkpoint is wrong",
        expected=f"a signature of type {key.type:#04x} by key id {key.key_id.hex()} over this checkpoint",
        actual=actual,
        details={"key": key.name},
    )


def sign_ml_dsa_44(key: VerifierKey, private: MLDSA44PrivateKey, checkpoint: Checkpoint, now: int) -> NoteSignature:
    """Sign a checkpoint with type 0x06. ``key`` is the public key of ``private``, and ``now`` is in POSIX seconds."""
    return NoteSignature(key.name, key.key_id, u64be(now) + private.sign(_ml_dsa_message(key, checkpoint, now)))


def signing_keys(ed25519: bytes, ml_dsa_44: bytes) -> tuple[Ed25519PrivateKey, MLDSA44PrivateKey]:
    """Load the private keys of a signer from their seeds. Raises :class:`MalformedError` unless both are 32 bytes."""
    if (len(ed25519), len(ml_dsa_44)) != (32, 32):
        raise MalformedError(
            Reason.MALFORMED,
            "a signer's seeds have the wrong size",
            expected="32 bytes for each key",
            actual=f"{len(ed25519)} and {len(ml_dsa_44)} bytes",
        )
    return Ed25519PrivateKey.from_private_bytes(ed25519), MLDSA44PrivateKey.from_seed_bytes(ml_dsa_44)


class Cosigner:
    """The two private keys of a witness.

    No other witness may use the same keys, because a signature of type 0x04 does not contain the signer's name.
    """

    def __init__(self, name: str, ed25519: Ed25519PrivateKey, ml_dsa_44: MLDSA44PrivateKey) -> None:
        """Raises :class:`MalformedError` for an invalid name."""
        self._ed25519, self._ml_dsa_44 = ed25519, ml_dsa_44
        self._keys = (
            VerifierKey(name, SignatureType.ED25519_COSIGNATURE, ed25519.public_key().public_bytes_raw()),
            VerifierKey(name, SignatureType.ML_DSA_44, ml_dsa_44.public_key().public_bytes_raw()),
        )

    @classmethod
    def generate(cls, name: str) -> Cosigner:
        """Create new random keys."""
        return cls(name, Ed25519PrivateKey.generate(), MLDSA44PrivateKey.generate())

    @classmethod
    def from_seeds(cls, name: str, ed25519: bytes, ml_dsa_44: bytes) -> Cosigner:
        """Load the output of :meth:`seeds`. Raises :class:`MalformedError` unless both are 32 bytes."""
        return cls(name, *signing_keys(ed25519, ml_dsa_44))

    def seeds(self) -> tuple[bytes, bytes]:
        """Both private keys, SECRET, as 32 bytes each: Ed25519, then the FIPS 204 seed ξ for ML-DSA-44."""
        return self._ed25519.private_bytes_raw(), self._ml_dsa_44.private_bytes_raw()

    @property
    def name(self) -> str:
        return self._keys[0].name

    @property
    def keys(self) -> tuple[VerifierKey, VerifierKey]:
        """The public keys: type 0x04, then type 0x06."""
        return self._keys

    @property
    def witness_key(self) -> WitnessKeys:
        """The public keys as one value, as in a roster."""
        return WitnessKeys(*self._keys)

    def cosign(self, checkpoint: Checkpoint, now: int) -> tuple[NoteSignature, NoteSignature]:
        """Sign a checkpoint with both keys.

        The caller must first check that it extends the last checkpoint that was cosigned, and save it to disk. Raises
        :class:`MalformedError` if ``now`` is 0: the cosignature would then not show that the checkpoint is the latest.
        """
        if now <= 0:
            raise MalformedError(
                Reason.MALFORMED, "a cosignature needs a time", expected="a time after 1970", actual=moment(now)
            )
        first, second = self._keys
        message = cosignature_message(checkpoint.text(), now)
        signature, line = self._ed25519.sign(message), sign_ml_dsa_44(second, self._ml_dsa_44, checkpoint, now)
        return NoteSignature(first.name, first.key_id, u64be(now) + signature), line

    def __repr__(self) -> str:
        return f"Cosigner({self.name})"


@dataclass(frozen=True, slots=True)
class Cosigners:
    """The witnesses that cosigned a checkpoint. Only those in ``current`` count.

    Each mapping has the time of the witness's older signature in POSIX seconds, by the name of the witness. A witness
    that signed with only some of its keys is in none of them.
    """

    current: Mapping[str, int]
    stale: Mapping[str, int]
    """Witnesses that signed too long ago, or without a time."""
    early: Mapping[str, int]
    """Witnesses whose time is in the future."""


def witnessed(
    note: SignedNote,
    checkpoint: Checkpoint,
    witnesses: Mapping[str, Sequence[VerifierKey]],
    *,
    now: int,
    oldest: int,
    skew: int = CLOCK_SKEW,
) -> Cosigners:
    """Find the witnesses that cosigned ``checkpoint`` with *all* their keys, from ``oldest`` to ``now`` + ``skew``.

    ``checkpoint`` is the parsed text of ``note``. If ``oldest`` is 0, cosignatures of any age count. Raises
    :class:`RefusedError` (``SIGNATURE``) if any signature with a known key is wrong. Raises :class:`MalformedError` if
    a witness has no keys or two witnesses share a key.
    """
    publics = [key.public for keys in witnesses.values() for key in keys]
    if len(set(publics)) != len(publics):
        raise MalformedError(Reason.MALFORMED, "two witnesses share a key", expected="each key once")
    groups: tuple[dict[str, int], dict[str, int], dict[str, int]] = ({}, {}, {})
    for witness, keys in witnesses.items():
        if not keys:
            raise MalformedError(Reason.MALFORMED, "a witness has no keys", actual=ascii(witness[:64]))
        lines = [(key, note.signature_of(key)) for key in keys]
        times = [verify_signature(key, checkpoint, line) for key, line in lines if line is not None]
        if len(times) < len(keys):
            continue
        current, stale, early = groups
        if max(times) > now + skew:
            early[witness] = min(times)
        elif min(times) < max(oldest, 1):
            stale[witness] = min(times)
        else:
            current[witness] = min(times)
    return Cosigners(*groups)

"""The two keys of a log. The log signs its checkpoints with both, and readers verify both.

Both keys are named after the log's origin. Every tool for C2SP logs can verify the Ed25519 signature (type 0x01). The
ML-DSA-44 signature (type 0x06) stays secure if Ed25519 is broken.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.mldsa import MLDSA44PrivateKey

from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.cosignatures import sign_ml_dsa_44, signing_keys, verify_signature
from keyquorum_core.ledger.notes import NoteSignature, SignedNote, parse_note
from keyquorum_core.ledger.verifier_keys import SignatureType, VerifierKey
from keyquorum_core.times import moment


@dataclass(frozen=True, slots=True)
class LogKeys:
    """The public keys of a log: type 0x01 and type 0x06, both named after its origin.

    Raises :class:`MalformedError` for other types, or if the names differ.
    """

    ed25519: VerifierKey
    ml_dsa_44: VerifierKey

    def __post_init__(self) -> None:
        types = (self.ed25519.type, self.ml_dsa_44.type)
        if types != (SignatureType.ED25519, SignatureType.ML_DSA_44) or self.ed25519.name != self.ml_dsa_44.name:
            raise MalformedError(
                Reason.MALFORMED,
                "these are not the two keys of one log",
                expected="types 0x01 and 0x06 under one name",
                actual=f"types {types[0]:#04x} and {types[1]:#04x}, {self.ed25519.name} and {self.ml_dsa_44.name}",
            )

    @property
    def origin(self) -> str:
        return self.ed25519.name

    def encode(self) -> str:
        """The two keys as text with a space between them, as in the ``log_key`` of a roster."""
        return f"{self.ed25519.encode()} {self.ml_dsa_44.encode()}"

    @staticmethod
    def parse(text: str) -> LogKeys:
        """Read the output of :meth:`encode`. Raises :class:`MalformedError`, like :meth:`VerifierKey.parse`."""
        parts = text.split(" ") if len(text) <= 8192 else []
        if len(parts) != 2:
            raise MalformedError(
                Reason.MALFORMED,
                "this is not a log's pair of keys",
                expected="an Ed25519 and an ML-DSA-44 verifier key",
                actual=ascii(text[:80]),
            )
        return LogKeys(VerifierKey.parse(parts[0]), VerifierKey.parse(parts[1]))


def log_name(keys: LogKeys | None) -> str:
    """The name of a log in keystores, backups and testimonies: the SHA-256 digest of its encoded keys, in hex.

    Empty if there is no log.
    """
    return "" if keys is None else hashlib.sha256(keys.encode().encode()).hexdigest()


def origin_digest(origin: str) -> str:
    """The name of a log in the paths of C2SP tlog-witness: the SHA-256 digest of its origin, in hex."""
    return hashlib.sha256(origin.encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class SignedCheckpoint:
    """A checkpoint with verified signatures of the log. Cosignatures in its note are not verified yet.

    ``signed_at`` is the time in the log's ML-DSA-44 signature, in POSIX seconds. No witness has confirmed it.
    """

    checkpoint: Checkpoint
    note: SignedNote
    signed_at: int

    def with_signatures(self, *signatures: NoteSignature) -> SignedCheckpoint:
        """A copy with more signatures. They are not verified. Raises :class:`MalformedError` if there are too many."""
        return SignedCheckpoint(self.checkpoint, self.note.with_signatures(*signatures), self.signed_at)

    def encode(self) -> bytes:
        """The signed note as bytes, for storage and for readers."""
        return self.note.encode()


def bare(signed: SignedCheckpoint) -> SignedCheckpoint:
    """A copy with only the signatures of the log itself."""
    own = tuple(line for line in signed.note.signatures if line.name == signed.checkpoint.origin)
    if own == signed.note.signatures:
        return signed
    return SignedCheckpoint(signed.checkpoint, SignedNote(signed.note.text, own), signed.signed_at)


def verify_log_lines(note: SignedNote, checkpoint: Checkpoint, keys: Iterable[VerifierKey]) -> int:
    """Verify that a log signed with all its ``keys``. Returns the latest time in the signatures, or 0 if none has one.

    Raises :class:`RefusedError` (``SIGNATURE_MISSING`` or ``SIGNATURE``).
    """
    latest = 0
    for key in keys:
        line = note.signature_of(key)
        if line is None:
            raise RefusedError(
                Reason.SIGNATURE_MISSING,
                f"the log's signature of type {key.type:#04x} is missing",
                expected=f"a signature of {key.name}, key id {key.key_id.hex()}",
                actual=", ".join(f"{s.name} {s.key_id.hex()}" for s in note.signatures)[:400],
            )
        latest = max(latest, verify_signature(key, checkpoint, line))
    return latest


def open_checkpoint(data: bytes, log: LogKeys) -> SignedCheckpoint:
    """Read a checkpoint and verify both signatures of ``log``.

    This does not check that the checkpoint extends an earlier one. Raises :class:`MalformedError` if it is invalid.
    Raises :class:`RefusedError` if it is from another log (``LEDGER_ORIGIN``), or if a signature is missing or wrong
    (``SIGNATURE_MISSING``, ``SIGNATURE``).
    """
    note = parse_note(data, "a checkpoint")
    checkpoint = Checkpoint.parse(note.text)
    if checkpoint.origin != log.origin:
        raise RefusedError(
            Reason.LEDGER_ORIGIN,
            "the checkpoint is from another log",
            expected=log.origin,
            actual=ascii(checkpoint.origin),
        )
    keys = log.ed25519, log.ml_dsa_44
    signed_at, ids = verify_log_lines(note, checkpoint, keys), {key.key_id for key in keys}
    # Anyone could add lines with the log's name, until no cosignature fits into the note.
    lines = tuple(line for line in note.signatures if line.name != log.origin or line.key_id in ids)
    return SignedCheckpoint(checkpoint, note if lines == note.signatures else SignedNote(note.text, lines), signed_at)


class LogSigner:
    """The private keys of a log.

    This class signs every checkpoint that it is given. The sequencer must make sure that the tree only grows.
    """

    def __init__(self, origin: str, ed25519: Ed25519PrivateKey, ml_dsa_44: MLDSA44PrivateKey) -> None:
        """Raises :class:`MalformedError` for an invalid origin."""
        self._ed25519, self._ml_dsa_44 = ed25519, ml_dsa_44
        self._keys = LogKeys(
            VerifierKey(origin, SignatureType.ED25519, ed25519.public_key().public_bytes_raw()),
            VerifierKey(origin, SignatureType.ML_DSA_44, ml_dsa_44.public_key().public_bytes_raw()),
        )

    @classmethod
    def generate(cls, origin: str) -> LogSigner:
        """Create new random keys."""
        return cls(origin, Ed25519PrivateKey.generate(), MLDSA44PrivateKey.generate())

    @classmethod
    def from_seeds(cls, origin: str, ed25519: bytes, ml_dsa_44: bytes) -> LogSigner:
        """Load the output of :meth:`seeds`. Raises :class:`MalformedError` unless both are 32 bytes."""
        return cls(origin, *signing_keys(ed25519, ml_dsa_44))

    def seeds(self) -> tuple[bytes, bytes]:
        """Both private keys, SECRET, as 32 bytes each: Ed25519, then the FIPS 204 seed ξ for ML-DSA-44."""
        return self._ed25519.private_bytes_raw(), self._ml_dsa_44.private_bytes_raw()

    @property
    def origin(self) -> str:
        return self._keys.origin

    @property
    def keys(self) -> LogKeys:
        return self._keys

    def sign(self, size: int, root: bytes, now: int) -> SignedCheckpoint:
        """Sign the checkpoint for the first ``size`` leaves. ``now`` is in POSIX seconds and must not be 0.

        Raises :class:`MalformedError` for an invalid size, root or time.
        """
        if now <= 0:
            raise MalformedError(
                Reason.MALFORMED, "a checkpoint needs a time", expected="a time after 1970", actual=moment(now)
            )
        checkpoint = Checkpoint(self.origin, size, root)
        text, key = checkpoint.text(), self._keys.ed25519
        first = NoteSignature(key.name, key.key_id, self._ed25519.sign(text))
        second = sign_ml_dsa_44(self._keys.ml_dsa_44, self._ml_dsa_44, checkpoint, now)
        return SignedCheckpoint(checkpoint, SignedNote(text, (first, second)), now)

    def __repr__(self) -> str:
        return f"LogSigner({self.origin})"

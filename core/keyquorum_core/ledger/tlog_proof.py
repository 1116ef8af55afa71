"""Proof files: they prove offline that a leaf is in the log (C2SP tlog-proof).

A file consists of these lines:

- ``c2sp.org/tlog-proof@v1``
- optionally ``extra <base64>``
- ``index <decimal>``
- the inclusion proof, with one base64 hash per line, beginning with the leaf's sibling
- an empty line
- the signed checkpoint with its cosignatures
"""

from __future__ import annotations

import base64
import binascii
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.ledger.checkpoints import Checkpoint, decode_hash, parse_decimal
from keyquorum_core.ledger.log_keys import LogKeys, SignedCheckpoint, open_checkpoint
from keyquorum_core.ledger.merkle import MAX_PROOF, MAX_SIZE, check_hash, inclusion_length, verify_inclusion
from keyquorum_core.ledger.notes import MAX_NOTE, parse_note
from keyquorum_core.ledger.verifier_keys import decode_base64

if TYPE_CHECKING:
    from keyquorum_core.ledger.witness_policy import WitnessedCheckpoint, WitnessPolicy

_HEADER: Final = "c2sp.org/tlog-proof@v1"
MAX_EXTRA: Final = 65_535
"""The most bytes of extra data. This is enough for any leaf."""
_MAX_HEAD: Final = 96_000
MAX_TLOG_PROOF: Final = _MAX_HEAD + MAX_NOTE


@dataclass(frozen=True, slots=True)
class TlogProof:
    """A proof that a leaf is in a log. It is not verified until :meth:`verify` or :meth:`verify_witnessed` returns.

    Raises :class:`MalformedError` for invalid values.
    """

    index: int
    """The index of the leaf."""
    proof: tuple[bytes, ...]
    """The inclusion proof: hashes of 32 bytes, beginning at the lowest level."""
    checkpoint: bytes
    """The signed checkpoint as bytes."""
    extra: bytes | None = None
    """Further data, such as the leaf itself. It is not signed."""

    def __post_init__(self) -> None:
        if self.extra is not None and not 1 <= len(self.extra) <= MAX_EXTRA:
            raise MalformedError(
                Reason.TOO_LARGE,
                "bad extra data in a proof",
                expected=f"1…{MAX_EXTRA} bytes",
                actual=f"{len(self.extra)} bytes",
            )
        size = Checkpoint.parse(parse_note(self.checkpoint, "the checkpoint of a proof").text).size
        if not 0 <= self.index < size <= MAX_SIZE or len(self.proof) != inclusion_length(self.index, size):
            raise MalformedError(
                Reason.LEDGER_PROOF,
                "the proof does not fit its checkpoint",
                expected=f"an index below {size}, and the right number of hashes",
                actual=f"index {self.index}, {len(self.proof)} hashes",
            )
        for value in self.proof:
            check_hash(value, "an element of a proof")

    def encode(self) -> bytes:
        return encode_proof(self.index, self.proof, self.checkpoint, self.extra)

    @staticmethod
    def parse(data: bytes) -> TlogProof:
        """Read the output of :meth:`encode`. Raises :class:`MalformedError`."""
        if len(data) > MAX_TLOG_PROOF:
            raise MalformedError(
                Reason.TOO_LARGE,
                "the proof is too large",
                expected=f"at most {MAX_TLOG_PROOF} bytes",
                actual=f"{len(data)} bytes",
            )
        head, separator, checkpoint = data.partition(b"\n\n")
        if not separator or len(head) > _MAX_HEAD or not head.isascii():
            raise _bad("a header in ASCII, an empty line, a checkpoint", head)
        lines = head.decode("ascii").split("\n")
        if lines.pop(0) != _HEADER:
            raise _bad(_HEADER, head)
        extra = None
        if lines and lines[0].startswith("extra "):
            extra = decode_base64(lines.pop(0).removeprefix("extra "), "extra data in a proof")
        if not lines or not lines[0].startswith("index "):
            raise _bad("an index line", lines[0].encode() if lines else b"")
        index = parse_decimal(lines.pop(0).removeprefix("index "), "index in a proof")
        if len(lines) > MAX_PROOF:
            raise MalformedError(
                Reason.LEDGER_PROOF,
                "the proof has too many hashes",
                expected=f"at most {MAX_PROOF} hashes",
                actual=len(lines),
            )
        return TlogProof(index, tuple(decode_hash(line, "a line of a proof") for line in lines), checkpoint, extra)

    def verify(self, leaf_hash: bytes, log: LogKeys) -> SignedCheckpoint:
        """Verify that ``log`` has ``leaf_hash`` at :attr:`index`. This checks the log's signatures, but no
        cosignatures.

        Raises the errors of :func:`open_checkpoint` and :func:`verify_inclusion`.
        """
        signed = open_checkpoint(self.checkpoint, log)
        self._verify_inclusion(leaf_hash, signed.checkpoint)
        return signed

    def verify_witnessed(
        self, leaf_hash: bytes, policy: WitnessPolicy, *, now: int, oldest: int = 0
    ) -> WitnessedCheckpoint:
        """Verify the proof with a witness policy: the log's signatures and the cosignatures of the policy's quorum.

        Cosignatures count if their time is from ``oldest`` to ``now``. By default, cosignatures of any age count,
        because proofs are kept for a long time. Raises the errors of :meth:`WitnessPolicy.verify` and
        :func:`verify_inclusion`.
        """
        done = policy.verify(self.checkpoint, now=now, oldest=oldest)
        self._verify_inclusion(leaf_hash, done.checkpoint)
        return done

    def _verify_inclusion(self, leaf_hash: bytes, checkpoint: Checkpoint) -> None:
        verify_inclusion(leaf_hash, self.index, checkpoint.size, self.proof, checkpoint.root)


def encode_proof(index: int, proof: tuple[bytes, ...], checkpoint: bytes, extra: bytes | None = None) -> bytes:
    """The bytes of a :class:`TlogProof`, without its checks: for the log, which has just made these values."""
    more = "" if extra is None else f"extra {base64.b64encode(extra).decode()}\n"
    hashes = b"".join(map(binascii.b2a_base64, proof))  # each with its newline
    return f"{_HEADER}\n{more}index {index}\n".encode() + hashes + b"\n" + checkpoint


def _bad(expected: str, actual: bytes) -> MalformedError:
    return MalformedError(
        Reason.MALFORMED, "this is not a tlog-proof", expected=expected, actual=ascii(actual[:40].decode("latin-1"))
    )

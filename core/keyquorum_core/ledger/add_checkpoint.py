"""The ``add-checkpoint`` request to a witness, and the rules for its answer (C2SP tlog-witness).

The body consists of ``old <size>``, a consistency proof with one base64 hash per line, an empty line and the signed
checkpoint. The witness answers with its signature lines (:func:`keyquorum_core.ledger.notes.parse_signature_lines`).
"""

from __future__ import annotations

import base64
from dataclasses import dataclass
from typing import Final

from keyquorum_core.errors import MalformedError, Reason, StateError
from keyquorum_core.ledger.checkpoints import Checkpoint, decode_hash, parse_decimal
from keyquorum_core.ledger.merkle import MAX_PROOF, MAX_SIZE, check_hash, verify_consistency
from keyquorum_core.ledger.notes import MAX_NOTE

_MAX_HEAD: Final = 4096
MAX_ADD_CHECKPOINT: Final = _MAX_HEAD + MAX_NOTE


@dataclass(frozen=True, slots=True)
class AddCheckpoint:
    """A request to cosign ``checkpoint``, which is a signed note as bytes.

    ``old_size`` is the size of the last tree that the witness has seen, as far as the sender knows. ``proof`` is the
    consistency proof from that size. Raises :class:`MalformedError` for invalid values.
    """

    old_size: int
    proof: tuple[bytes, ...]
    checkpoint: bytes

    def __post_init__(self) -> None:
        if not 0 <= self.old_size <= MAX_SIZE or len(self.proof) > MAX_PROOF:
            raise MalformedError(
                Reason.MALFORMED,
                "not an add-checkpoint request",
                expected=f"an old size under 2⁶³ and at most {MAX_PROOF} hashes",
                actual=f"old size {self.old_size}, {len(self.proof)} hashes",
            )
        for value in self.proof:
            check_hash(value, "an element of a consistency proof")

    def encode(self) -> bytes:
        lines = [f"old {self.old_size}", *(base64.b64encode(value).decode() for value in self.proof)]
        return "\n".join(lines).encode() + b"\n\n" + self.checkpoint

    @staticmethod
    def parse(data: bytes) -> AddCheckpoint:
        """Read the output of :meth:`encode`, without parsing the checkpoint. Raises :class:`MalformedError`."""
        if len(data) > MAX_ADD_CHECKPOINT:
            raise MalformedError(
                Reason.TOO_LARGE,
                "the add-checkpoint request is too large",
                expected=f"at most {MAX_ADD_CHECKPOINT} bytes",
                actual=f"{len(data)} bytes",
            )
        head, separator, checkpoint = data.partition(b"\n\n")
        if not separator or len(head) > _MAX_HEAD or not head.isascii() or not head.startswith(b"old "):
            raise MalformedError(
                Reason.MALFORMED,
                "not an add-checkpoint request",
                expected="old <size>, a consistency proof, an empty line, a checkpoint",
                actual=ascii(head[:40].decode("latin-1")),
            )
        first, *lines = head.decode("ascii").split("\n")
        old_size = parse_decimal(first.removeprefix("old "), "old size")
        return AddCheckpoint(old_size, tuple(decode_hash(line, "a line of a proof") for line in lines), checkpoint)


def require_extension(size: int, root: bytes, old_size: int, proof: tuple[bytes, ...], shown: Checkpoint) -> None:
    """Check that a witness may cosign the checkpoint ``shown``. Its newest checkpoint has ``size`` leaves and ``root``.

    The checks are made in this order. ``MALFORMED``: the old size is larger than the checkpoint. ``LEDGER_CONFLICT``:
    the old size is not ``size``. ``LEDGER_FORK``: there are two roots for the same size. ``LEDGER_PROOF``: the proof is
    wrong.
    """
    if old_size > shown.size:
        raise MalformedError(
            Reason.MALFORMED,
            "the old size is larger than the checkpoint",
            expected=f"an old size of at most {shown.size}",
            actual=old_size,
        )
    if old_size != size:
        raise conflict(size, f"a proof from {old_size} to {shown.size}")
    verify_consistency(size, root, shown.size, shown.root, proof)


def conflict(size: int, actual: str) -> StateError:
    """The error for a request with another old size than ``size``, the one that the witness saw last.

    ``size`` is also in the error's details.
    """
    return StateError(
        Reason.LEDGER_CONFLICT,
        "the last checkpoint of this witness has another size",
        expected=f"a proof from size {size}",
        actual=actual,
        next_step=f"Send a proof from size {size}.",
        details={"size": str(size)},
    )

"""The artifacts of a job that still runs: checkpoints, and pieces of its live log (docs/spec/interim.md)."""

from __future__ import annotations

import io
from typing import Final

from keyquorum_core.encoding.names import SHA256_HEX, check
from keyquorum_core.job.artifact import binding, decrypt_stream, encrypt_stream
from keyquorum_core.job.bundle import BundleLimits

CHECKPOINT_KINDS: Final = ("ckpt-a", "ckpt-b")
"""Workers replace these two artifacts in turn, so that one is always complete."""
MAX_ENTRIES: Final = 4096
"""The most files and folders in a checkpoint."""
RESUMED_FROM: Final = "RESUMED_FROM_JOB"
"""The variable in the manifest of a job that gets its first checkpoint from its owner. Its value is a job's id."""
RESUME_FEATURE: Final = "resume"
"""The feature of the workers that get such a job."""
MAX_PIECE: Final = 256 << 10
"""The most plaintext bytes in a piece of a live log."""


def checkpoint_binding(job_id: str) -> bytes:
    """The associated data of a checkpoint. It names no worker, because another one reads it."""
    return binding(job_id, "checkpoint")


def checkpoint_limits(most_bytes: int) -> BundleLimits:
    """The limits of a checkpoint, or of one rank's part of it. ``most_bytes`` is the job's limit for output."""
    return BundleLimits(MAX_ENTRIES, most_bytes, most_bytes)


def seal_piece(key: bytes, job_id: str, signer: str, offset: int, text: bytes) -> bytes:
    """Encrypt the part of a log that begins at ``offset``. ``signer`` is the fingerprint of the worker's key."""
    sink = io.BytesIO()
    encrypt_stream(key, io.BytesIO(text), sink, _piece_binding(job_id, signer, offset))
    return sink.getvalue()


def open_piece(key: bytes, job_id: str, signer: str, offset: int, content: bytes) -> bytes:
    """The inverse of :func:`seal_piece`. Raises :class:`MalformedError`, and :class:`RefusedError` (``ARTIFACT``) for
    a piece that was changed, or belongs to another place."""
    sink = io.BytesIO()
    decrypt_stream(key, io.BytesIO(content), sink, _piece_binding(job_id, signer, offset))
    return sink.getvalue()


def _piece_binding(job_id: str, signer: str, offset: int) -> bytes:
    check(SHA256_HEX, signer, "signer of a log")
    return binding(job_id, f"log/{offset}", bytes.fromhex(signer))

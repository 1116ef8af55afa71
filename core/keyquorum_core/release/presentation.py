"""The presentation: a worker's signature that it submits this evidence for this job (docs/spec/release.md, Leases).

Evidence alone proves nothing against the worker whose keys it names: those keys are public, and an attacker with
genuine hardware can bind its own evidence to them. A presentation is signed with the worker's attested key, so it is
proof against that worker.
"""

from __future__ import annotations

import hmac
from typing import Final

import rfc8785

from keyquorum_core.crypto.signing import Identity, PublicIdentity, open_envelope, sign
from keyquorum_core.encoding.names import JOB_ID, SHA256_HEX, check
from keyquorum_core.errors import Reason, RefusedError

PRESENTATION_TYPE: Final = "application/vnd.keyquorum.presentation.v1+json"
MAX_PRESENTATION: Final = 16 << 10
"""The largest envelope, in bytes. One with both signatures has about 5 KB."""


def sign_presentation(worker: Identity, job_id: str, evidence_sha256: str) -> bytes:
    """The envelope to send with an evidence document. ``evidence_sha256`` is in hex. Raises :class:`MalformedError` for
    an invalid job id or digest."""
    return sign(worker, PRESENTATION_TYPE, _payload(job_id, evidence_sha256))


def check_presentation(envelope: bytes, worker: PublicIdentity, job_id: str, evidence_sha256: str) -> None:
    """Raises ``TOO_LARGE``, ``MALFORMED``, ``SIGNATURE…``, or ``WRONG_JOB`` if it is for another job or evidence."""
    payload = open_envelope(envelope, PRESENTATION_TYPE, worker, "presentation", MAX_PRESENTATION)
    wanted = _payload(job_id, evidence_sha256)
    if not hmac.compare_digest(payload, wanted):
        raise RefusedError(
            Reason.WRONG_JOB,
            "the worker signed for other evidence, or for another job",
            expected=wanted.decode("ascii"),
            actual=payload[:200].decode("ascii", "backslashreplace"),
        )


def _payload(job_id: str, evidence_sha256: str) -> bytes:
    check(JOB_ID, job_id, "job id")
    check(SHA256_HEX, evidence_sha256, "evidence digest")
    return rfc8785.dumps({"evidence_sha256": evidence_sha256, "job_id": job_id})

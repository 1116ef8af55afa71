"""Computes the digests that bind evidence to a worker's keys, and a worker's pieces of evidence to each other
(docs/spec/evidence.md).

A worker first computes the challenge from the custodians' nonces. It then gets reports from its GPUs for
:func:`gpu_nonce`. Last, it gets evidence from all other hardware for :func:`report_data`, which includes the digest of
the GPU reports (:func:`gpu_digest`).
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from keyquorum_core.encoding.transcript import H, transcript


def gpu_nonce(challenge: bytes, hpke_key: bytes) -> bytes:
    """The 32-byte nonce for each GPU. It commits to the challenge and to the worker's encoded HPKE public key."""
    return H("keyquorum/v1/gpu-nonce", challenge, hpke_key)


def gpu_digest(evidence: Sequence[bytes]) -> bytes:
    """The 32-byte digest of a document's GPU evidence: the raw bytes of its ``nvidia-gpu`` items in their order,
    without endorsements. Empty if there is no GPU evidence."""
    return H("keyquorum/v1/gpu-evidence", *evidence) if evidence else b""


def report_data(hpke_key: bytes, signing_key: bytes, challenge: bytes, gpu_evidence_sha256: bytes = b"") -> bytes:
    """The 64 bytes that all evidence except GPU evidence must contain: SHA-512 of a transcript.

    ``hpke_key`` is the encoded HPKE public key, ``signing_key`` the 1984-byte public identity, ``challenge`` the 32
    bytes of :meth:`~keyquorum_core.attestation.evidence.EvidenceDocument.challenge`, and ``gpu_evidence_sha256`` the
    result of :func:`gpu_digest`. Evidence that has room for only 32 bytes contains the first half.
    """
    return hashlib.sha512(report_transcript(hpke_key, signing_key, challenge, gpu_evidence_sha256)).digest()


def report_transcript(hpke_key: bytes, signing_key: bytes, challenge: bytes, gpu_evidence_sha256: bytes) -> bytes:
    """The public bytes of which :func:`report_data` is the digest."""
    return transcript("keyquorum/v1/evidence", hpke_key, signing_key, challenge, gpu_evidence_sha256)

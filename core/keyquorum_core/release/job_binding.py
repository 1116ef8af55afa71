"""The job, or the request for a key, that a release is about."""

from __future__ import annotations

from dataclasses import dataclass

from keyquorum_core.derivation import DerivedKey, context, key_check


@dataclass(frozen=True, slots=True)
class JobBinding:
    """The job that a leaf and its answers must name. ``subject`` is the SHA-256 of the manifest payload, 32 bytes.

    A key request is answered like a job. Then ``subject`` is the SHA-256 of its payload, and ``purpose`` and ``about``
    (32 bytes) come from :mod:`keyquorum_core.release.key_request`.
    """

    job_id: str
    subject: bytes
    key_id: str
    epoch: int
    purpose: str = "job"
    about: bytes = b""

    def context(self) -> bytes:
        """The derivation context of the key (docs/spec/derivation.md)."""
        return context(self.key_id, self.epoch, self.purpose, self.about or self.subject)

    def key_from(self, root: bytes) -> DerivedKey:
        """The key with a root that was sealed instead of derived."""
        return DerivedKey(self.context(), root, key_check(root, self.context()))

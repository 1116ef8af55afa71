"""A request for a share, and what follows from its signed bytes.

Invariant: the coordinator has chosen every byte of a request. Only what an owner's signature or the ledger covers is
believed.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Final, Protocol

from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.policy.facts import JobFacts
from keyquorum_core.release.key_request import KeyRequest, open_owned


@dataclass(frozen=True, slots=True)
class Inclusion:
    """A proof that the ledger contains a leaf: its ``index``, the ``size`` of the tree, and the 32-byte hashes in
    ``proof``."""

    index: int
    size: int
    proof: tuple[bytes, ...]


NOWHERE: Final = Inclusion(0, 0, ())
"""The value in requests without an inclusion proof."""


@dataclass(frozen=True, slots=True)
class FirstEntry:
    """A job's ``job.submitted`` leaf (exact bytes), and the proof that the ledger contains it."""

    leaf: bytes
    inclusion: Inclusion


NO_FIRST_LEAF: Final = FirstEntry(b"", NOWHERE)
"""Used when a request has no first leaf: the job's epoch is active, or the coordinator runs an earlier version."""


class ShareRequest(Protocol):
    """The exact bytes that arrived."""

    @property
    def manifest(self) -> bytes:
        """The envelope of a manifest or a key request."""

    @property
    def evidence(self) -> bytes:
        """The worker's evidence document. Empty if the recipient is the owner."""

    @property
    def presentation(self) -> bytes:
        """The recipient's signature: a worker's that it sends this evidence itself, or an owner's key request."""

    @property
    def leaf(self) -> bytes:
        """The release's ledger entry."""

    @property
    def inclusion(self) -> Inclusion: ...

    @property
    def first(self) -> FirstEntry:
        """For a retired epoch, the job's first leaf."""

    @property
    def data(self) -> tuple[DataInput, ...]:
        """The headers and grants of the data sets to open."""


@dataclass(frozen=True, slots=True)
class VerifiedRequest:
    """A manifest or key request with verified signatures, and values computed from its payload."""

    manifest: Manifest | KeyRequest
    owner: PublicIdentity
    job_id: str
    subject: bytes
    owner_hpke_sha256: str
    context: bytes
    facts: JobFacts

    @staticmethod
    def open(envelope: bytes, owner: PublicIdentity) -> VerifiedRequest:
        """Raises ``SIGNATURE…`` unless this owner has signed it, or a delegate that it names."""
        asked = open_owned(envelope, owner)
        binding = asked.binding()
        return VerifiedRequest(
            manifest=asked.document,
            owner=owner,
            job_id=binding.job_id,
            subject=binding.subject,
            owner_hpke_sha256=hashlib.sha256(asked.document.owner_hpke).hexdigest(),
            context=binding.context(),
            facts=JobFacts.of(asked.document, binding.job_id),
        )


def is_service(signed: Manifest | KeyRequest) -> bool:
    return isinstance(signed, Manifest) and signed.options.service is not None

"""A request for a share, and the values that follow from its signed bytes.

Invariant: the coordinator controls every byte of a request. The checks believe only what an owner's signature or the
ledger covers.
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
    """A proof that the ledger contains an entry: its ``index``, the ``size`` of the tree, and the 32-byte hashes in
    ``proof``.
    """

    index: int
    size: int
    proof: tuple[bytes, ...]


NOWHERE: Final = Inclusion(0, 0, ())
"""The value in requests without an inclusion proof."""


@dataclass(frozen=True, slots=True)
class FirstEntry:
    """A job's ``job.submitted`` ledger entry (exact bytes), and the proof that the ledger contains it."""

    leaf: bytes
    inclusion: Inclusion


NO_FIRST_LEAF: Final = FirstEntry(b"", NOWHERE)
"""Used when a request has no first entry: the job's epoch is active, or the coordinator runs an earlier version."""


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
        """The job's first ledger entry, which is needed only for a retired epoch."""

    @property
    def data(self) -> tuple[DataInput, ...]:
        """The headers and grants of the data sets to decrypt."""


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
        request = open_owned(envelope, owner)
        binding = request.binding()
        return VerifiedRequest(
            manifest=request.document,
            owner=owner,
            job_id=binding.job_id,
            subject=binding.subject,
            owner_hpke_sha256=hashlib.sha256(request.document.owner_hpke).hexdigest(),
            context=binding.context(),
            facts=JobFacts.of(request.document, binding.job_id),
        )


def is_service(signed: Manifest | KeyRequest) -> bool:
    return isinstance(signed, Manifest) and signed.options.service is not None

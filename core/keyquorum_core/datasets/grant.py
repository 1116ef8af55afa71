"""Grants: the owner of a data set signs which jobs of another owner may open it. Exact bytes: docs/spec/grant.md.

Custodians check who asks, with which code, where and when. The attested worker enforces the limits on outputs.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.signing import Identity, PublicIdentity, open_envelope, peek_payload, sign
from keyquorum_core.datasets.header import REGIONS, Header
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.members import Cluster, JsonRecord, Sha256, Time, integer, table, text, write_given
from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.manifest import Manifest, Subject
from keyquorum_core.job.options import JobOptions

__all__ = ["GRANT_TYPE", "Grant", "GrantRevocation", "code_digest", "no_grant", "require_usable"]

GRANT_TYPE: Final = "application/vnd.keyquorum.grant.v1+json"
_REVOCATION_TYPE: Final = "application/vnd.keyquorum.grant-revocation.v1+json"
_RECEIPT_TYPE: Final = "application/vnd.keyquorum.grant-revocation-receipt.v1+json"
_MAX_ENVELOPE: Final = 48 << 10
_FILE_NAME: Final = replace(text(r"[^\x00-\x1f\ud800-\udfff]{1,255}"), words="file names")


def code_digest(entrypoint: Sequence[str], subjects: Sequence[Subject], options: JobOptions, data_sha256: str) -> str:
    """The ``entrypoint_sha256`` of a job, for a grant of this data set.

    It covers everything that can change what the job does: command, files, options, and the other data sets.
    """
    given = write_given(replace(options, sealed_key=b"", folder_of=""))
    given["data"] = {mount: "" if each == data_sha256 else each for mount, each in options.data.items()}
    files = [[each.name, each.sha256] for each in sorted(subjects)]
    return H("keyquorum/v1/code", jcs.dumps([list(entrypoint), files, given])).hex()


def no_grant(header: Header) -> RefusedError:
    """The error for a job that names another owner's data set without a grant."""
    return RefusedError(
        Reason.GRANT,
        f"the job's owner has no grant for data set {header.description.name}",
        next_step=f"Ask {header.description.owner} to run `keyquorum grant create`.",
    )


def require_usable(header: Header, manifest: Manifest) -> None:
    """Raises :class:`RefusedError` (``UNKNOWN_KEY``, ``REGION``, ``POLICY``) unless the header allows this job."""
    about = header.description
    if header.key_id != manifest.key_id:  # another key could have longer leases
        raise RefusedError(
            Reason.UNKNOWN_KEY,
            f"data set {about.name} is sealed to another key than the job's",
            next_step=f"Submit the job with --key {header.key_id}.",
        )
    _require_regions(about.regions, manifest, f"data set {about.name}")
    if about.purposes and not (manifest.purposes and set(manifest.purposes) <= set(about.purposes)):
        raise RefusedError(
            Reason.POLICY,
            f"data set {about.name} was sealed for other purposes",
            expected=" or ".join(about.purposes),
            actual=", ".join(manifest.purposes) or "none",
        )


def _require_regions(allowed: tuple[str, ...], manifest: Manifest, what: str) -> None:
    """Custodians release only to workers in the job's regions, so it is enough to check these."""
    if allowed and not set(manifest.regions) <= set(allowed):
        raise RefusedError(
            Reason.REGION,
            f"the job may run in a region that {what} does not allow",
            expected=", ".join(allowed),
            actual=", ".join(manifest.regions),
            next_step="Submit the job for allowed regions only.",
        )


@dataclass(frozen=True, slots=True)
class Grant(JsonRecord):
    """Lets jobs of the owner ``to`` open a data set before ``not_after`` (unix seconds). Empty members set no limit."""

    NAME: ClassVar[str] = "grant"
    MAX_BYTES: ClassVar[int] = 24 << 10

    data_sha256: Sha256
    to: Annotated[str, text(PRINCIPAL)]
    issued_at: Time
    not_after: Time
    nonce: Annotated[str, text("[0-9a-f]{32}")]
    entrypoint_sha256: Annotated[str, text("([0-9a-f]{64})?")] = ""
    """The :func:`code_digest` that a job must have."""
    regions: Annotated[tuple[str, ...], REGIONS] = ()
    outputs: Annotated[Mapping[str, int], table(_FILE_NAME, integer(), 64)] = field(default_factory=dict, hash=False)
    """The only files that may leave the worker, each with its largest size in bytes."""

    @property
    def id(self) -> str:
        """32 hex digits of the payload's SHA-256."""
        return hashlib.sha256(self.payload()).hexdigest()[:32]

    def sign(self, owner: Identity) -> bytes:
        """A DSSE envelope."""
        return sign(owner, GRANT_TYPE, self.payload())

    @staticmethod
    def peek(envelope: bytes) -> Grant:
        """The grant in an envelope, NOT VERIFIED. Raises :class:`MalformedError`."""
        return Grant.parse(peek_payload(envelope, GRANT_TYPE, Grant.NAME, _MAX_ENVELOPE))

    @staticmethod
    @lru_cache(maxsize=32)
    def open(envelope: bytes, header: Header) -> Grant:
        """Verifies that the owner of this data set signed the grant for it. Raises ``SIGNATURE…`` and ``GRANT``."""
        about = header.description
        if not envelope:
            raise no_grant(header)
        grant = Grant.parse(open_envelope(envelope, GRANT_TYPE, about.owner_identity, Grant.NAME, _MAX_ENVELOPE))
        if grant.data_sha256 != header.digest:
            raise grant._refusal(Reason.GRANT, "is for another data set", header.digest, grant.data_sha256)
        return grant

    def require_job(self, manifest: Manifest) -> None:
        """Raises :class:`RefusedError` (``GRANT``, ``REGION``) unless the grant allows this job."""
        if manifest.owner != self.to:
            raise self._refusal(Reason.GRANT, "is for another owner", self.to, manifest.owner)
        code = code_digest(manifest.entrypoint, manifest.subjects, manifest.options, self.data_sha256)
        if self.entrypoint_sha256 and code != self.entrypoint_sha256:
            raise self._refusal(Reason.GRANT, "names other code", self.entrypoint_sha256, code)
        if self.outputs and manifest.options.egress:
            asked = ", ".join(manifest.options.egress)
            raise self._refusal(Reason.GRANT, "limits the outputs, so it allows no connections", "no egress", asked)
        _require_regions(self.regions, manifest, f"grant {self.id}")

    def require_in_force(self, now: int, *, revoked: bool) -> None:
        """Raises :class:`RefusedError` (``REVOKED``, ``EXPIRED``)."""
        if revoked:
            raise self._refusal(Reason.REVOKED, "was revoked")
        if now >= self.not_after:
            raise self._refusal(Reason.EXPIRED, "has ended", f"a time before {self.not_after}", now)

    def _refusal(self, reason: Reason, why: str, expected: object = None, actual: object = None) -> RefusedError:
        step = "Ask the data's owner for another grant."
        return RefusedError(reason, f"grant {self.id} {why}", expected=expected, actual=actual, next_step=step)


@dataclass(frozen=True, slots=True)
class GrantRevocation(JsonRecord):
    """``owner`` permanently revokes one of its grants. Each custodian signs the same payload as its receipt."""

    NAME: ClassVar[str] = "revocation of a grant"

    cluster: Cluster
    owner: Annotated[str, text(PRINCIPAL)]
    grant_id: Annotated[str, text("[0-9a-f]{32}")]

    def sign(self, owner: Identity) -> bytes:
        """A DSSE envelope."""
        return sign(owner, _REVOCATION_TYPE, self.payload())

    @classmethod
    def peek(cls, envelope: bytes) -> GrantRevocation:
        """The revocation in an envelope, NOT VERIFIED. Raises :class:`MalformedError`."""
        return cls.parse(peek_payload(envelope, _REVOCATION_TYPE, cls.NAME, _MAX_ENVELOPE))

    @classmethod
    def open(cls, envelope: bytes, owner: PublicIdentity) -> GrantRevocation:
        """Raises :class:`MalformedError`, and :class:`RefusedError` (``SIGNATURE…``)."""
        return cls.parse(open_envelope(envelope, _REVOCATION_TYPE, owner, cls.NAME, _MAX_ENVELOPE))

    def receipt(self, custodian: Identity) -> bytes:
        """A DSSE envelope: the custodian has stored the revocation."""
        return sign(custodian, _RECEIPT_TYPE, self.payload())

    def is_receipt(self, envelope: bytes, custodian: PublicIdentity) -> bool:
        """Whether this custodian signed ``envelope`` as its receipt for this revocation."""
        try:
            return open_envelope(envelope, _RECEIPT_TYPE, custodian, "receipt", _MAX_ENVELOPE) == self.payload()
        except KeyquorumError:
            return False

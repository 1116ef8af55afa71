"""Grants: the owner of a data set signs which jobs of another owner may open it. Exact bytes: docs/spec/grant.md.

Custodians check who asks, with which code, where and when. The attested worker enforces the limits on outputs.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.hpke import check_public, suite_of
from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import IDENTITY_MEMBER, PublicIdentity
from keyquorum_core.datasets.code import NOT_COVERED_BY_V1, JobCode, code_digest, is_complete
from keyquorum_core.datasets.header import REGIONS, DataSetHeader
from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.encoding.record_fields import (
    TRUE,
    JsonRecord,
    Sha256,
    Time,
    binary,
    integer,
    optional,
    table,
    text,
    texts,
)
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.shared_fields import CHANNEL, MAX_NODES
from keyquorum_core.times import moment

OLDER_THAN_LEDGER: Final = "is older than this ledger, so its runs cannot be counted"
"""Clients recognise the refusal by these words, which custodians of release 0.4 use too."""
REQUEST_SKEW: Final = 120
"""A grant has the date of its request, which can be this many seconds ahead."""
GRANT_TYPE: Final = "application/vnd.keyquorum.grant.v1+json"
GRANT_TYPE_V2: Final = "application/vnd.keyquorum.grant.v2+json"
_MAX_ENVELOPE: Final = 96 << 10
_FILE_NAME: Final = replace(text(r"[^\x00-\x1f\ud800-\udfff]{1,255}"), words="file names")
_IMAGE: Final = replace(text(r"[^\x00-\x1f\x7f-\x9f\ud800-\udfff]{1,256}"), words="names of images")


def needs_grant(header: DataSetHeader, owner: str, identity: PublicIdentity, delegate: Delegate | None) -> bool:
    """Whether this asker can use the data only with a grant. For data of another identity with the asker's name,
    custodians judge whether it is inherited."""
    about = header.description
    # An heir has one identity for several names. A delegate of one name could open the data of the others.
    return about.owner != owner and (about.owner_identity != identity or delegate is not None)


def no_grant(header: DataSetHeader) -> RefusedError:
    """The error for a job that names another owner's data set without a grant."""
    return RefusedError(
        Reason.GRANT,
        f"the job's owner has no grant for data set {header.description.name}",
        next_step=f"Ask {header.description.owner} to run `keyquorum grant create`.",
    )


def require_usable(header: DataSetHeader, manifest: Manifest) -> None:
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
class Grant(JsonRecord, SignedRecord):
    """Lets jobs of the owner ``to`` open a data set before ``not_after`` (unix seconds). Empty members set no limit.

    A grant with ``to_identity`` has version 2. Only such a grant can have the members that follow it.
    """

    NAME: ClassVar[str] = "grant"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (
        GRANT_TYPE_V2,
        GRANT_TYPE,
    )
    MAX_ENVELOPE: ClassVar[int] = _MAX_ENVELOPE
    MAX_BYTES: ClassVar[int] = 64 << 10

    data_sha256: Sha256
    to: Annotated[str, text(PRINCIPAL)]
    issued_at: Time
    not_after: Time
    nonce: Annotated[str, text("[0-9a-f]{32}")]
    entrypoint_sha256: Annotated[str, text("([0-9a-f]{64})?")] = ""
    """The code digest that a job must have (:mod:`keyquorum_core.datasets.code`)."""
    regions: Annotated[tuple[str, ...], REGIONS] = ()
    outputs: Annotated[Mapping[str, int], table(_FILE_NAME, integer(), 64)] = field(default_factory=dict, hash=False)
    """The only files that may leave the worker, each with its largest size in bytes."""
    to_identity: Annotated[str, optional(text("[0-9a-f]{64}"), "")] = ""
    """The fingerprint of the grantee's identity."""
    images: Annotated[tuple[str, ...], optional(texts(_IMAGE, 16, 1), ())] = ()
    """The only images that may receive the data, by their names in the reference values."""
    runs: Annotated[int, optional(integer(1), 0)] = 0
    """How often the data may be released."""
    review_outputs: Annotated[bytes, optional(binary(24 << 10), b"")] = field(default=b"", repr=False)
    """The HPKE public key of the data's owner, to which the worker encrypts the results."""
    listed: Annotated[bool, optional(TRUE, False)] = False
    """Whether the grant counts only while the ledger lists it (:mod:`keyquorum_core.changes.owners`)."""
    decrypt: Annotated[bool, optional(TRUE, False)] = False
    """Whether the grantee itself may get the key, outside any worker."""
    signer: Annotated[PublicIdentity | None, optional(IDENTITY_MEMBER)] = None
    """The heir that has signed in the owner's place. Only custodians know whether it may."""
    nodes: Annotated[int, optional(integer(1, MAX_NODES), 0)] = 0
    """The most machines of one job. Without it, a grant that limits or reviews the outputs allows only one."""

    def __post_init__(self) -> None:
        JsonRecord.__post_init__(self)
        if not self.to_identity and (self.images or self.runs or self.review_outputs or self.listed or self.nodes):
            raise MalformedError(Reason.MALFORMED, "a grant of version 1 cannot limit images, runs or reviews")
        limits = self.entrypoint_sha256, self.regions, self.outputs, self.images, self.runs, self.review_outputs
        if self.decrypt and (any(limits) or self.nodes or not self.listed):
            raise MalformedError(
                Reason.MALFORMED,
                "a grant to decrypt can have no limit except its expiry, because the grantee gets the plaintext",
                expected="no code, regions, outputs, images, runs or review, and a roster with a cluster id",
            )
        # Only its entry in the ledger shows that the heir had the right to sign.
        if self.signer is not None and not self.listed:
            raise MalformedError(Reason.MALFORMED, "a new owner's grant must be listed")
        if self.review_outputs and "+" not in suite_of(self.review_outputs):  # a reader may lack liboqs
            check_public(self.review_outputs)

    @property
    def payload_type(self) -> str:
        """Release 0.2 does not know the type of version 2. So it refuses such a grant, and never ignores a limit."""
        return GRANT_TYPE_V2 if self.to_identity else GRANT_TYPE

    @property
    def most_nodes(self) -> int:
        """The most machines that one job may have."""
        return self.nodes or (1 if self.outputs or self.review_outputs else MAX_NODES)

    @property
    def fixes_modes(self) -> bool:
        """Whether the code digest is the complete one. The worker must then check which files are executable."""
        return bool(self.to_identity) and is_complete(self.entrypoint_sha256)

    @property
    def gaps(self) -> tuple[str, ...]:
        """What the owner may expect of this grant, but its older format or digest does not give."""
        found = []
        if not self.to_identity:
            found.append(f"it names no identity, so a later owner called {self.to} could use it")
        if self.entrypoint_sha256 and not self.fixes_modes:
            found.append(f"its code digest does not cover {NOT_COVERED_BY_V1}")
        return tuple(found)

    @property
    def id(self) -> str:
        """32 hex digits of the payload's SHA-256."""
        return hashlib.sha256(self.payload()).hexdigest()[:32]

    @staticmethod
    @lru_cache(maxsize=32)
    def open(envelope: bytes, header: DataSetHeader) -> Grant:
        """Verifies that the grant is for this data set, and that its ``signer`` or else the data's owner signed it.
        Raises ``SIGNATURE…`` and ``GRANT``."""
        about = header.description
        if not envelope:
            raise no_grant(header)
        signer = about.owner_identity
        with suppress(MalformedError):  # verifying gives the exact error
            signer = Grant.peek(envelope).signer or signer
        grant = Grant.verify(envelope, signer)
        if grant.data_sha256 != header.digest:
            raise grant._refusal(Reason.GRANT, "is for another data set", header.digest, grant.data_sha256)
        return grant

    def require_job(self, manifest: Manifest) -> None:
        """Raises :class:`RefusedError` (``GRANT``, ``REGION``) unless the grant allows this job."""
        self.require_made_for(manifest)
        self.require_allowed_review(manifest)

    def require_made_for(self, manifest: Manifest) -> None:
        """The part of :meth:`require_job` that protects the data's owner."""
        self._require_grantee(manifest.owner, manifest.owner_identity.fingerprint)
        if self.entrypoint_sha256:
            self._require_code(manifest)
        if (self.outputs or self.review_outputs) and manifest.options.egress:
            asked = ", ".join(manifest.options.egress)
            raise self._refusal(Reason.GRANT, "limits the outputs, so it allows no connections", "no egress", asked)
        # The grantee could send code and questions that the data's owner has never seen.
        if CHANNEL in manifest.options.egress:
            raise self._refusal(Reason.GRANT, "allows no executor: no grant covers calls to a running job")
        # The host sees the sizes and times of the packets between ranks, and a job can choose them.
        if manifest.options.nodes > self.most_nodes:
            raise self._refusal(Reason.GRANT, "allows fewer machines", self.most_nodes, manifest.options.nodes)
        _require_regions(self.regions, manifest, f"grant {self.id}")

    def require_allowed_review(self, manifest: Manifest) -> None:
        """Raises :class:`RefusedError` (``GRANT``) if the grant asks for a review that this job rules out."""
        # The data's owner could add a review while the job waits, and so read the grantee's own data in the result.
        if self.review_outputs and self.data_sha256 in manifest.options.no_review:
            raise RefusedError(
                Reason.GRANT,
                f"grant {self.id} lets the data's owner read the results, but the job allows no review",
                next_step="If that owner may read them, submit the job again, without `allow_review = false`.",
            )

    def require_decrypting(self, owner: str, fingerprint: str) -> None:
        """Raises :class:`RefusedError` (``GRANT``) unless the grant lets this owner get the data's key."""
        self._require_grantee(owner, fingerprint)
        # A grant for jobs keeps the data inside attested workers.
        if not self.decrypt:
            raise self._refusal(Reason.GRANT, "allows only jobs, and no decrypting")

    def _require_grantee(self, owner: str, fingerprint: str) -> None:
        if owner != self.to:
            raise self._refusal(Reason.GRANT, "is for another owner", self.to, owner)
        # A later owner can get the same name.
        if self.to_identity and fingerprint != self.to_identity:
            raise self._refusal(Reason.GRANT, f"is for another identity of {self.to}", self.to_identity, fingerprint)

    def _require_code(self, manifest: Manifest) -> None:
        if not self.fixes_modes:
            code = code_digest(manifest.entrypoint, manifest.subjects, manifest.options, self.data_sha256)
        elif manifest.options.service:  # a service runs in its owner's image, which the digest does not cover
            raise self._refusal(Reason.GRANT, "names the code of a job, so it allows no service")
        else:
            code = JobCode.of(manifest).digest(self.data_sha256)
        if code != self.entrypoint_sha256:
            raise self._refusal(Reason.GRANT, "names other code", self.entrypoint_sha256, code)

    def require_in_force(self, now: int, *, revoked: bool) -> None:
        """Raises :class:`RefusedError` (``REVOKED``, ``EXPIRED``)."""
        if revoked:
            raise self._refusal(Reason.REVOKED, "was revoked")
        if now >= self.not_after:
            raise self._refusal(Reason.EXPIRED, "has expired", f"a time before {moment(self.not_after)}", moment(now))

    def _refusal(self, reason: Reason, why: str, expected: object = None, actual: object = None) -> RefusedError:
        step = "Ask the data's owner for another grant."
        return RefusedError(reason, f"grant {self.id} {why}", expected=expected, actual=actual, next_step=step)

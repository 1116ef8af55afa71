"""The key request: an owner signs it to get a key for its own data, instead of for a job (docs/spec/key-request.md).

Custodians release these keys with the same checks as a job's key, and with a leaf in the ledger. They release them only
to the owner named in the request, never to a worker. A request is valid for up to a day, and the owner can sign another
one at any time. The key stays the same, because only its purpose, its owner and its name are used to derive it:

    subject = H("keyquorum/v1/key-subject", owner, name)
    context = H("keyquorum/v1/context", key id, u64be(epoch), purpose, subject)

So two owners, or two purposes, never have the same key, and a job never has one of these keys.

A request with the purpose ``job-key`` has no key of its own. It goes with a manifest, and names the one-time key to
which custodians seal the owner's shares of that job.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Annotated, ClassVar, Final

from keyquorum_core.crypto.delegate import DELEGATE, Delegate
from keyquorum_core.crypto.hpke import check_public, suite_of
from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import (
    IDENTITY_MEMBER,
    Identity,
    PublicIdentity,
    Unverified,
    peek_type,
)
from keyquorum_core.derivation import context
from keyquorum_core.encoding.names import KEY_ID, PRINCIPAL, check
from keyquorum_core.encoding.record_fields import (
    Count,
    FieldKind,
    JsonRecord,
    KeyId,
    Time,
    binary,
    one_of,
    optional,
    text,
)
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job import manifest as manifests
from keyquorum_core.job.shared_fields import DATA_PURPOSE, KEY_PURPOSES, job_id, subject
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_core.release.slots import MAX_SLOTS, SLOT_BYTES, SlotScope, new_slots, split
from keyquorum_core.times import between, duration, moment

if TYPE_CHECKING:
    from keyquorum_core.job.manifest import Manifest

KEY_REQUEST_TYPE: Final = "application/vnd.keyquorum.key-request.v1+json"
KEY_REQUEST_TYPE_2: Final = "application/vnd.keyquorum.key-request.v2+json"
"""The type of a request with any member that release 0.2 does not know."""
MAX_REQUEST_LIFETIME: Final = 24 * 3600
"""The longest time from ``not_before`` to ``not_after``, in seconds."""
_JOB: Final = "job-key"
_JOB_REQUEST_SKEW: Final = 120
_JOB_REQUEST_SECONDS: Final = 600


def key_subject(owner: str, name: str) -> bytes:
    """The 32-byte subject that the key is derived for, in addition to its purpose."""
    check(PRINCIPAL, owner, "owner name")
    check(KEY_ID, name, "name of the key's use")
    return H("keyquorum/v1/key-subject", owner.encode(), name.encode())


@dataclass(frozen=True, slots=True)
class KeyRequest(JsonRecord, SignedRecord):
    """An owner's request for a key. ``name`` distinguishes the owner's keys of one purpose, for example by data set or
    store. ``classification`` and ``export_control`` describe the data that the key is for. Times are unix seconds.

    Raises :class:`MalformedError` for invalid values.
    """

    NAME: ClassVar[str] = "key request"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (KEY_REQUEST_TYPE, KEY_REQUEST_TYPE_2)
    MAX_BYTES: ClassVar[int] = 448 << 10

    key_id: KeyId
    epoch: Count
    purpose: Annotated[str, one_of(KEY_PURPOSES | {_JOB})]
    name: KeyId
    classification: Annotated[str, text("[a-z0-9-]{1,32}")]
    export_control: Annotated[str, text("[A-Za-z0-9. -]{0,64}")]
    owner: Annotated[str, text(PRINCIPAL)]
    owner_identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    owner_hpke: Annotated[bytes, binary(320 << 10)]
    not_before: Time
    not_after: Time
    issued_at: Time
    nonce: Annotated[str, text("[0-9a-f]{32}")]
    """16 random bytes in hex. They make each request a separate release in the ledger."""
    new_data: Annotated[bool, optional(FieldKind("true", lambda value: value is True), False)] = False
    """Whether the owner will protect new data with this epoch. A retired epoch refuses that."""
    slots: Annotated[bytes, optional(binary(MAX_SLOTS * SLOT_BYTES, SLOT_BYTES), b"")] = b""
    """If given, the request is for the keys of these slots instead of one key. For new data, these are tickets."""
    delegate: Annotated[Delegate | None, DELEGATE] = None
    """Who signs in the owner's place."""

    def __post_init__(self) -> None:
        JsonRecord.__post_init__(self)
        if "+" not in suite_of(self.owner_hpke):  # a nested key is checked when it is used: a reader may lack liboqs
            check_public(self.owner_hpke)
        if self.slots and (self.purpose != DATA_PURPOSE or len(set(split(self.slots))) * SLOT_BYTES != len(self.slots)):
            raise MalformedError(
                Reason.MALFORMED,
                "bad slots in a key request",
                expected=f"the purpose {DATA_PURPOSE}, and different slots of {SLOT_BYTES} bytes",
            )
        latest = self.not_before + MAX_REQUEST_LIFETIME
        if not self.not_before < self.not_after <= latest or self.issued_at >= self.not_after:
            raise MalformedError(
                Reason.MALFORMED,
                "bad time window",
                expected=f"a period of at most {duration(MAX_REQUEST_LIFETIME)} that expires after it was issued",
                actual=f"{between(self.not_before, self.not_after)}, issued at {moment(self.issued_at)}",
            )

    @classmethod
    @lru_cache(maxsize=1)  # a request is read to find its owner, and again after its signature was verified
    def parse(cls, data: bytes) -> KeyRequest:
        return super(KeyRequest, cls).parse(data)

    def payload(self) -> bytes:
        return _payload(self)

    @property
    def signer(self) -> PublicIdentity:
        """Who acts: the owner or its delegate."""
        return self.owner_identity if self.delegate is None else self.delegate.identity

    @property
    def payload_type(self) -> str:
        is_newer = self.new_data or self.slots or self.delegate is not None or self.purpose == _JOB
        return KEY_REQUEST_TYPE_2 if is_newer else KEY_REQUEST_TYPE

    @property
    def asker(self) -> PublicIdentity:
        """The identity that signs the request."""
        return self.signer

    @property
    def scope(self) -> SlotScope:
        return SlotScope(self.key_id, self.owner, self.name, self.classification, self.export_control)

    @property
    def slot_count(self) -> int:
        return len(self.slots) // SLOT_BYTES

    def slot_ids(self) -> list[bytes]:
        """The slots whose keys are released, in order."""
        return new_slots(self.asker, split(self.slots)) if self.new_data else split(self.slots)

    def context(self) -> bytes:
        """The derivation context of the key, 32 bytes."""
        return context(self.key_id, self.epoch, self.purpose, key_subject(self.owner, self.name))


_payload = lru_cache(maxsize=1)(JsonRecord.payload)  # it is signed or compared, and then names the request


def delegate_sha256(signed: Manifest | KeyRequest) -> str:
    """How the leaf of a release names who acted. Empty if the owner did."""
    return "" if signed.delegate is None else signed.delegate.digest(signed.owner_identity)


def _check_owner(request: KeyRequest, owner: PublicIdentity) -> None:
    if request.signer != owner:
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            "the key request names a different owner identity than the one that signed it",
            expected=request.signer.fingerprint[:16],
            actual=owner.fingerprint[:16],
        )


def sign_key_request(request: KeyRequest, identity: Identity) -> bytes:
    """A DSSE envelope. Raises :class:`RefusedError` (``UNKNOWN_OWNER``) unless the request names ``identity``."""
    _check_owner(request, identity.public)
    return request.sign(identity)


def open_key_request(envelope: bytes, owner: PublicIdentity) -> KeyRequest:
    """Verifies that ``owner`` signed the request and is named as its signer. Does not check the time;
    :func:`~keyquorum_core.job.manifest.check_window` does.

    Raises :class:`MalformedError`, and :class:`RefusedError`: ``SIGNATURE…``, ``UNKNOWN_OWNER``.
    """
    request = KeyRequest.verify(envelope, owner)
    _check_owner(request, owner)
    return request


def job_request(manifest: Manifest, job: str, recipient: bytes, now: int, nonce: str = "") -> KeyRequest:
    """The request of the manifest's signer for the key of ``job``. ``recipient`` is a one-time public key."""
    return KeyRequest(
        key_id=manifest.key_id,
        epoch=manifest.epoch,
        purpose=_JOB,
        name=job,
        classification=manifest.classification,
        export_control=manifest.export_control,
        owner=manifest.owner,
        owner_identity=manifest.owner_identity,
        delegate=manifest.delegate,
        owner_hpke=recipient,
        not_before=max(0, now - _JOB_REQUEST_SKEW),
        not_after=now + _JOB_REQUEST_SECONDS,
        issued_at=now,
        nonce=nonce or secrets.token_hex(16),
    )


def open_job_request(envelope: bytes, manifest: Manifest, job: str, now: int) -> bytes:
    """The one-time key in a current request for this job. Raises :class:`MalformedError`, and :class:`RefusedError`:
    ``RECIPIENT``, ``SIGNATURE…``, ``WRONG_JOB``, ``NOT_YET_VALID``, ``EXPIRED``."""
    # Shares for the key file's lasting key would open the job after its epoch's end.
    if not envelope:
        raise RefusedError(
            Reason.RECIPIENT,
            "this job's key goes only to a one-time key of its owner",
            expected="a signed key request",
            next_step="Use a client of release 0.4 or later.",
        )
    request = KeyRequest.verify(envelope, manifest.signer)
    # The coordinator could bring a request whose one-time key was meant for something else.
    if request != job_request(manifest, job, request.owner_hpke, request.issued_at, request.nonce):
        raise RefusedError(Reason.WRONG_JOB, "the key request is not for this job", expected=job, actual=request.name)
    # It could keep a request until the one-time key is found in an old copy of the owner's memory.
    manifests.check_window(request, now)
    return request.owner_hpke


@dataclass(frozen=True, slots=True)
class SignedRequest:
    """The document that a release is for, a job's manifest or a key request, and its payload."""

    document: Manifest | KeyRequest
    payload: bytes

    def binding(self) -> JobBinding:
        """The values that the leaf and the answers must name. Id and digest are those of the payload."""
        document, digest = self.document, subject(self.payload)
        job = job_id(self.payload)
        if isinstance(document, KeyRequest):
            if document.purpose == _JOB:
                raise RefusedError(Reason.WRONG_JOB, "a request for a job's key counts only with that job's manifest")
            # No key is derived in the context of a request for slots. It only names their contributions.
            about = digest if document.slots else key_subject(document.owner, document.name)
            return JobBinding(job, digest, document.key_id, document.epoch, document.purpose, about)
        return JobBinding(job, digest, document.key_id, document.epoch)


def peek_request(envelope: bytes) -> SignedRequest:
    """The document in an envelope, NOT VERIFIED: only to find out which owner must have signed it. Raises
    :class:`MalformedError`."""
    return _read(envelope)[1]


@lru_cache(maxsize=2)
def _read(envelope: bytes) -> tuple[Unverified, SignedRequest]:
    """Nodes first read the owner's name, and then verify the same envelope."""
    found = Unverified(envelope, (manifests.MANIFEST_TYPE, *KeyRequest.PAYLOAD_TYPES), "manifest")
    is_manifest = found.payload_type == manifests.MANIFEST_TYPE
    return found, SignedRequest(
        manifests.parse(found.payload) if is_manifest else KeyRequest.inside(found), found.payload
    )


def parse_request(payload: bytes) -> Manifest | KeyRequest:
    """The document with this payload. No payload is both. Raises :class:`MalformedError`."""
    try:
        return KeyRequest.parse(payload)
    except MalformedError:
        return manifests.parse(payload)


def open_request(envelope: bytes, owner: PublicIdentity) -> SignedRequest:
    """Verifies that ``owner`` signed the manifest or key request, and is named as its signer. Raises
    :class:`MalformedError`, and :class:`RefusedError`: ``SIGNATURE…``, ``UNKNOWN_OWNER``."""
    label = peek_type(envelope, "manifest")
    if label in KeyRequest.PAYLOAD_TYPES:
        request = open_key_request(envelope, owner)
        return SignedRequest(request, request.payload())
    return SignedRequest(*manifests.open_manifest(envelope, owner))


def open_owned(envelope: bytes, owner: PublicIdentity) -> SignedRequest:
    """As :func:`open_request`, but a delegate that the document names may have signed in the place of ``owner``.

    Anyone can call itself a delegate. The caller must check the delegation, or that a quorum has done so."""
    unverified, asked = _read(envelope)
    claimed = asked.document
    # A delegate could name its own identity as the owner's, and so bring its own list of delegations.
    if claimed.delegate is not None and claimed.owner_identity != owner:
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            f"the delegate names another identity as {claimed.owner}",
            expected=owner.fingerprint[:16],
            actual=claimed.owner_identity.fingerprint[:16],
        )
    signer = owner if claimed.delegate is None else claimed.signer
    if not isinstance(claimed, KeyRequest):
        return SignedRequest(*manifests.open_manifest(envelope, signer))
    unverified.open(signer, KeyRequest.NAME)
    _check_owner(claimed, signer)
    return asked

"""Results that the data's owners see first, and an owner's decisions. Exact bytes: docs/spec/review.md.

The worker encrypts such a result under a new key. For each *reader* (the grantee, and each data owner), it splits the
key into one share for each data owner. So no one reads the result before every other data owner has handed over a
share. This also holds for a data owner who is the grantee's accomplice.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import IDENTITY_MEMBER, PublicIdentity
from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.encoding.record_fields import (
    Bool,
    Count,
    JobId,
    JsonRecord,
    Sha256,
    binary,
    integer,
    one_of,
    records,
    string,
    text,
)
from keyquorum_core.encoding.streams import ByteSource, fill
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.shared_fields import MAX_DATA_SETS
from keyquorum_core.job.statements import OUTCOMES, ResultStatement

HELD: Final = "the result is held for review by the data's owner"
"""The ``reason`` in the statement of a job whose result is held."""
DECISION_TYPE: Final = "application/vnd.keyquorum.review-decision.v1+json"
_MAGIC: Final = b"keyquorum-held-v1\n"
_KEY_BYTES: Final = 32
_MAX_SEALED: Final = 32 << 10
_MAX_ENVELOPE: Final = 96 << 10


def is_held(statement: ResultStatement) -> bool:
    """Whether the worker signed that the result is encrypted for review."""
    return statement.reason == HELD


def framed(data: bytes) -> bytes:
    """``u32be(length) ‖ data``."""
    return len(data).to_bytes(4, "big") + data


def read_frame(source: ByteSource, most: int) -> bytes:
    """The inverse of :func:`framed`, for at most ``most`` bytes. Raises :class:`MalformedError`."""
    size = int.from_bytes(_exactly(source, 4), "big")
    if size > most:
        raise MalformedError(Reason.TOO_LARGE, "a part under review is too large", expected=most, actual=size)
    return _exactly(source, size)


def _exactly(source: ByteSource, size: int) -> bytes:
    buffer = bytearray(size)
    if fill(source, memoryview(buffer)) != size:
        raise MalformedError(Reason.MALFORMED, "the data under review ends early")
    return bytes(buffer)


@dataclass(frozen=True, slots=True)
class Reviewer(JsonRecord):
    """A data owner who sees the result first. ``sealed`` has this owner's share for each reader."""

    NAME: ClassVar[str] = "reviewer"

    name: Annotated[str, text(PRINCIPAL)]
    identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    hpke: Annotated[bytes, binary(24 << 10)] = field(repr=False)
    sealed: Annotated[bytes, binary(_MAX_SEALED, 0)] = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True)
class Lock(JsonRecord):
    """The start of a held result. The worker's statement covers it, because it covers the artifact's digest."""

    NAME: ClassVar[str] = "lock of a held result"
    MAX_BYTES: ClassVar[int] = 640 << 10

    job_id: JobId
    grantee: Annotated[str, text(PRINCIPAL)]
    key_check: Sha256
    reviewers: Annotated[tuple[Reviewer, ...], records(Reviewer, MAX_DATA_SETS, 1)]

    @property
    def readers(self) -> tuple[str, ...]:
        """The names in the order of the shares."""
        return (self.grantee, *(each.name for each in self.reviewers))

    def shares(self, owner: PublicIdentity, key: RecipientKey, name: str | None = None) -> dict[str, bytes]:
        """One reviewer's share for each reader. SECRET. Raises :class:`RefusedError` (``GRANT``, ``UNSEAL``).

        ``name`` chooses among the reviewers with this identity: an heir can be several."""
        own = next((each for each in self.reviewers if each.identity == owner and name in (None, each.name)), None)
        if own is None:
            raise RefusedError(Reason.GRANT, f"the result of job {self.job_id} is not held for you")
        # The binding stops a grantee from copying the shares of a refused result into one that will be approved.
        joined = key.open(own.sealed, _shares_info(self.job_id, self.grantee, self.key_check, self.reviewers))
        if len(joined) != _KEY_BYTES * len(self.readers):
            raise RefusedError(Reason.UNSEAL, "the held result has the wrong number of shares")
        return {reader: joined[_KEY_BYTES * n : _KEY_BYTES * (n + 1)] for n, reader in enumerate(self.readers)}

    def key(self, shares: Sequence[bytes]) -> bytes:
        """The result's key, from one share of each reviewer. SECRET. Raises :class:`RefusedError` (``UNSEAL``)."""
        key = _xor(shares)
        # AES-GCM does not commit to its key. Without this check, a reviewer could make the grantee read other bytes.
        if not hmac.compare_digest(_check_of(key), self.key_check):
            raise RefusedError(
                Reason.UNSEAL,
                "the shares of the data's owners do not give the key that the worker used",
                next_step="Ask them to review the result again.",
            )
        return key


def make_lock(job_id: str, grantee: str, reviewers: Sequence[Reviewer]) -> tuple[Lock, bytes]:
    """A lock, and its new SECRET key."""
    key = secrets.token_bytes(_KEY_BYTES)
    check, held = _check_of(key), [b""] * len(reviewers)
    for _reader in range(1 + len(reviewers)):
        shares = [secrets.token_bytes(_KEY_BYTES) for _ in reviewers[1:]]
        shares.append(_xor([key, *shares]))
        held = [before + share for before, share in zip(held, shares, strict=True)]
    info = _shares_info(job_id, grantee, check, reviewers)
    sealed = tuple(
        Reviewer(each.name, each.identity, each.hpke, seal(each.hpke, shares, info))
        for each, shares in zip(reviewers, held, strict=True)
    )
    return Lock(job_id, grantee, check, sealed), key


def write_start(lock: Lock) -> bytes:
    """The bytes of a held result before its ciphertext."""
    return _MAGIC + framed(lock.payload())


def read_start(source: ByteSource) -> Lock:
    """The inverse of :func:`write_start`. Raises :class:`MalformedError`."""
    if _exactly(source, len(_MAGIC)) != _MAGIC:
        raise MalformedError(Reason.ARTIFACT, "this is not a held result")
    return Lock.parse(read_frame(source, Lock.MAX_BYTES))


def _xor(shares: Sequence[bytes]) -> bytes:
    total = 0
    for share in shares:
        total ^= int.from_bytes(share[:_KEY_BYTES], "big")
    return total.to_bytes(_KEY_BYTES, "big")


def _check_of(key: bytes) -> str:
    return H("keyquorum/v1/held-key", key).hex()


def _shares_info(job_id: str, grantee: str, key_check: str, reviewers: Sequence[Reviewer]) -> bytes:
    # In a forged lock with the same shares, a reviewer would send another reader's share, or use a false key.
    readers = (part for each in reviewers for part in (each.name.encode(), each.identity.to_bytes(), each.hpke))
    return H("keyquorum/v1/held-shares", job_id.encode(), grantee.encode(), key_check.encode(), *readers)


@dataclass(frozen=True, slots=True)
class HeldEnd(JsonRecord):
    """How the job really ended. It is encrypted with the result, and followed by the log and the bundle."""

    NAME: ClassVar[str] = "end of a held job"
    MAX_BYTES: ClassVar[int] = 8 << 10

    outcome: Annotated[str, one_of(OUTCOMES)]
    exit_code: Annotated[int, integer(-255, 255)]
    reason: Annotated[str, string(1024, 0)]
    bundle_size: Count


@dataclass(frozen=True, slots=True)
class ReviewDecision(JsonRecord, SignedRecord):
    """A data owner's answer about a request or a held result, which ``subject`` identifies by its SHA-256.

    Only ``to`` can open ``sealed``: a share, a grant's id, or the reason of a refusal.
    """

    NAME: ClassVar[str] = "decision"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (DECISION_TYPE,)
    MAX_ENVELOPE: ClassVar[int] = _MAX_ENVELOPE
    MAX_BYTES: ClassVar[int] = 48 << 10

    subject: Sha256
    owner: Annotated[str, text(PRINCIPAL)]
    to: Annotated[str, text(PRINCIPAL)]
    approved: Bool
    sealed: Annotated[bytes, binary(_MAX_SEALED, 0)] = field(default=b"", repr=False)

    def _info(self) -> bytes:
        words = (self.subject, self.owner, self.to, "approved" if self.approved else "refused")
        return H("keyquorum/v1/review-decision", *(each.encode() for each in words))

    def carrying(self, content: bytes, hpke: bytes) -> ReviewDecision:
        """This decision with ``content``, encrypted to the public key ``hpke``."""
        return ReviewDecision(self.subject, self.owner, self.to, self.approved, seal(hpke, content, self._info()))

    def content(self, key: RecipientKey) -> bytes:
        """Raises :class:`RefusedError` (``UNSEAL``)."""
        return key.open(self.sealed, self._info()) if self.sealed else b""

    @staticmethod
    def among(
        envelopes: Sequence[bytes], subject: str, to: str, owners: Mapping[str, PublicIdentity]
    ) -> dict[str, ReviewDecision]:
        """The verified decisions of ``owners`` about ``subject`` for ``to``, by owner. Raises ``SIGNATURE…``."""
        found = {}
        for envelope in envelopes:
            claimed = ReviewDecision.peek(envelope)
            # A decision about something else must not count for this.
            if (claimed.subject, claimed.to) == (subject, to) and claimed.owner in owners:
                found[claimed.owner] = ReviewDecision.verify(envelope, owners[claimed.owner])
        return found

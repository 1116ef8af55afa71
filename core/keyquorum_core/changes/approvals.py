"""The changes with which a person asks for approvals, and others give or refuse them (docs/spec/approval.md)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final, NamedTuple

from keyquorum_core.changes.owner_value import OwnerValue
from keyquorum_core.changes.state import Effect, LedgerState, require_in_time, require_predecessor, value_of_topic
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.names import KEY_ID, PRINCIPAL
from keyquorum_core.encoding.record_fields import Sha256, Time, binary, string, text, texts
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.operators.bulletin import Bulletin

MAX_APPROVERS: Final = 32
MAX_DOCUMENT: Final = 512 << 10
"""The largest manifest or key request that a request for approvals can show, in bytes."""
APPROVED: Final = "approved"
REFUSED: Final = "refused: "
"""A decision means :data:`APPROVED`, or this text with the reason after it."""
REPLACED: Final = "replaced: "
"""An approval means this, and the digest of another request, once its signer has approved that one for the scope."""


class Vote(NamedTuple):
    """One person's decision about a request. Both members are unset before there is one, and once it is replaced."""

    is_approved: bool = False
    refusal: str = ""

    @staticmethod
    def parse(text: str) -> Vote:
        if text.startswith(REFUSED):
            return Vote(refusal=text.removeprefix(REFUSED))
        return Vote(is_approved=text == APPROVED)


@dataclass(frozen=True, slots=True)
class Asker:
    """Who wants a release: ``identity`` signs for ``owner``. ``delegate`` is its own name, or empty for the owner."""

    owner: str
    delegate: str
    identity: PublicIdentity

    def for_document(self, payload_sha256: str) -> str:
        """The scope of an approval for one manifest or key request."""
        return self._scope(payload_sha256, "", "")

    def for_period(self, key_id: str, classification: str) -> str:
        """The scope of an approval for all releases to this asker with this key and classification."""
        return self._scope("", key_id, classification)

    def _scope(self, *what: str) -> str:
        parts = self.owner, self.delegate, self.identity.fingerprint, *what
        return H("keyquorum/v1/approval-scope", *(each.encode() for each in parts)).hex()


def approved(approver: PublicIdentity, scope: str) -> Topic:
    """The mark of this person's newest approval for a scope."""
    return Topic("approved", scope, approver)


def decision(request: str, approver_sha256: str) -> Topic[Vote]:
    """One person's decision about the request with this digest."""
    return Topic(Approval.KIND, f"{request}/{approver_sha256}", parse=Vote.parse)


@dataclass(frozen=True, slots=True, kw_only=True)
class ApprovalRequest(OwnerValue):
    """Asks the people in ``to``. It has either the payload of one manifest or key request, or a key and classification.

    It gives no rights. ``identity`` is that of the delegate, if one asks.
    """

    KIND: ClassVar[str] = "approval-request"

    delegate: Annotated[str, string(256, 0)] = ""
    to: Annotated[tuple[str, ...], texts(text(PRINCIPAL), MAX_APPROVERS, 1)]
    reason: Annotated[str, string(200)]
    not_after: Time
    document: Annotated[bytes, binary(MAX_DOCUMENT, 0)] = b""
    key_id: Annotated[str, text(f"({KEY_ID.pattern})?")] = ""
    classification: Annotated[str, text("[a-z0-9-]{0,32}")] = ""

    def __post_init__(self) -> None:
        OwnerValue.__post_init__(self)
        for each in (self.key_id, self.classification):
            if bool(each) == bool(self.document):
                raise MalformedError(
                    Reason.MALFORMED, "a request for approvals needs a document, or else a key and a classification"
                )

    @property
    def asker(self) -> Asker:
        return Asker(self.owner, self.delegate, self.identity)

    def effect(self, change: Bulletin, state: LedgerState) -> Effect:
        return Effect(self.topic, change.digest)


@dataclass(frozen=True, slots=True, kw_only=True)
class Approval(OwnerValue):
    """A person's decision about a request, whose scope, reason and end it repeats. With ``refusal``, it approves
    nothing, and ends this person's approval of that request for good."""

    KIND: ClassVar[str] = "approval"

    request: Sha256
    scope: Annotated[str, text("([0-9a-f]{64})?")] = ""
    reason: Annotated[str, string(200, 0)] = ""
    not_after: Time = 0
    refusal: Annotated[str, string(200, 0)] = ""

    @property
    def topic(self) -> Topic[Vote]:
        return decision(self.request, self.identity.fingerprint)

    @property
    def follows(self) -> Topic:
        return approved(self.identity, self.scope)

    def effect(self, change: Bulletin, state: LedgerState) -> Effect:
        if self.refusal:  # it only restricts, so it needs no predecessor and never expires
            return Effect(self.topic, change.digest, REFUSED + self.refusal)
        if not (self.scope and self.reason):
            raise MalformedError(Reason.MALFORMED, "an approval needs a scope and a reason")
        # The coordinator could hold an approval back, and enter it after its signer has taken it back.
        if value_of_topic(self.topic, state).refusal:
            raise RefusedError(Reason.REVOKED, "its signer has refused this request")
        last, marks = state.newest(self.follows), {self.follows: ""}
        # It could also enter it after a later approval, and so undo that one's earlier end, or its refusal.
        require_predecessor(change, last)
        require_in_time(change, state)
        earlier = None if last is None else Approval.of(last.content)
        # Custodians count only the newest approval of a scope. The earlier one must not look as if it counted.
        if earlier is not None and earlier.request != self.request and value_of_topic(earlier.topic, state).is_approved:
            marks[earlier.topic] = REPLACED + self.request
        return Effect(self.topic, change.digest, APPROVED, marks)

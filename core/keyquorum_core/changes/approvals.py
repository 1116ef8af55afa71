"""The changes with which a person requests approvals, and others give or refuse them (docs/spec/approval.md).

Only a person's newest approval of a scope counts. A refusal is final: it needs no predecessor, never expires, and
prevents any later approval of the same request by that person.
"""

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
"""The value of a decision is :data:`APPROVED`, or this prefix followed by the reason."""
REPLACED: Final = "replaced: "
"""An approval gets this value, followed by another request's digest, when its signer approves that request for the same
scope.
"""


class Vote(NamedTuple):
    """One person's decision about a request. Both fields are unset before the decision, and after it is replaced."""

    is_approved: bool = False
    refusal: str = ""

    @staticmethod
    def parse(text: str) -> Vote:
        if text.startswith(REFUSED):
            return Vote(refusal=text.removeprefix(REFUSED))
        return Vote(is_approved=text == APPROVED)


@dataclass(frozen=True, slots=True)
class Asker:
    """The party that wants a release.

    ``identity`` signs for ``owner``. ``delegate`` is the signer's own name, or is empty if the owner signs.
    """

    owner: str
    delegate: str
    identity: PublicIdentity

    def for_document(self, payload_sha256: str) -> str:
        """Return the scope of an approval for one manifest or key request."""
        return self._scope(payload_sha256, "", "")

    def for_period(self, key_id: str, classification: str) -> str:
        """Return the scope of an approval for all releases to this asker with this key and classification."""
        return self._scope("", key_id, classification)

    def _scope(self, *what: str) -> str:
        parts = self.owner, self.delegate, self.identity.fingerprint, *what
        return H("keyquorum/v1/approval-scope", *(part.encode() for part in parts)).hex()


def approved(approver: PublicIdentity, scope: str) -> Topic:
    """Return the derived entry of this person's newest approval for a scope."""
    return Topic("approved", scope, approver)


def decision(request: str, approver_sha256: str) -> Topic[Vote]:
    """Return the topic of one person's decision about the request with this digest."""
    return Topic(Approval.KIND, f"{request}/{approver_sha256}", parse=Vote.parse)


@dataclass(frozen=True, slots=True, kw_only=True)
class ApprovalRequest(OwnerValue):
    """A request for the approval of the people in ``to``. It grants no rights.

    It contains either the payload of one manifest or key request, or a key and a classification. If a delegate asks,
    ``identity`` is the delegate's.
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
        for selector in (self.key_id, self.classification):
            if bool(selector) == bool(self.document):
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
    """A person's decision about a request, whose scope, reason and expiry it repeats.

    With ``refusal``, it approves nothing, and permanently withdraws this person's approval of that request.
    """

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
        predecessor = state.newest(self.follows)
        derived = {self.follows: ""}
        # The coordinator could also enter it after a later approval, and so undo the earlier expiry or the refusal of
        # that approval.
        require_predecessor(change, predecessor)
        require_in_time(change, state)
        earlier = None if predecessor is None else Approval.of(predecessor.content)
        # Custodians count only the newest approval of a scope. The earlier one must not look as if it counted.
        if earlier is not None and earlier.request != self.request and value_of_topic(earlier.topic, state).is_approved:
            derived[earlier.topic] = REPLACED + self.request
        return Effect(self.topic, change.digest, APPROVED, derived)

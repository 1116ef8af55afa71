"""The changes that create an epoch (a version of a key) and that erase it.

A key's epochs form one topic, whose changes are the certificates themselves. Each certificate must name the one before
it. An erasure needs the signatures of all custodians. It shares a topic with the owners' data notices for that epoch,
so the ledger puts them in one order. See docs/spec/ceremony.md, "The ledger".
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Final

from keyquorum_core.ceremony.certified import peek_plan, read_certificate, require_quorum, verify_certificate
from keyquorum_core.ceremony.checks import check_present
from keyquorum_core.ceremony.plan import CeremonyPlan, OrderedBy, check_plan
from keyquorum_core.ceremony.states import MAKING, PLAN_LIFETIME
from keyquorum_core.changes.cancellations import (
    COMPLETED,
    CeremonyEnding,
    ceremony_topic,
    consent_topic,
    require_not_cancelled,
)
from keyquorum_core.changes.derived_entries import REVOKED_POLICIES, require_roster_not_revoked, revoked_roster
from keyquorum_core.changes.state import (
    Effect,
    LedgerState,
    require_in_time,
    require_predecessor,
    roster_in_force,
    value_of_topic,
)
from keyquorum_core.changes.topics import Topic
from keyquorum_core.encoding.names import KEY_ID, MAX_INTEGER, check
from keyquorum_core.encoding.record_fields import (
    KeyId,
    Sha256,
    check_members,
    enum,
    integer,
    read_members,
    text,
    write_members,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.migration.epoch_lists import old_key
from keyquorum_core.operators.bulletin import Bulletin, verify_bulletin

if TYPE_CHECKING:
    from keyquorum_core.job.data_notice import DataNotice

KEY: Final = "key"
"""The kind of the topic with a key's certificates."""
EPOCH: Final = "epoch"
"""The kind of the topic with one epoch's notices and its erasure."""
ERASURE: Final = "erasure"
ERASED: Final = "erased"
"""The value of an erasure in statements."""
CATALOGUE: Final = Topic("catalogue", "epochs")
"""The history of this derived entry lists all epochs.

A certificate sets ``KEY/EPOCH``, and an erasure ``KEY/EPOCH erased``.
"""


def key_topic(key_id: str) -> Topic[EpochRange]:
    return Topic(KEY, key_id, parse=EpochRange.parse)


def epoch_topic(key_id: str, epoch: int) -> Topic[bool]:
    """Return the topic whose value says whether the epoch is erased."""
    return Topic(EPOCH, f"{key_id}/{epoch}", parse=lambda text: text == ERASED)


# -- certificates ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class EpochRange:
    """The value of a certificate: the numbers of the key's ``first`` epoch in the ledger, and of this epoch.

    Epochs below ``first`` were created before the ledger recorded certificates. Both numbers are 0 for a key that has
    no certificate in the ledger.
    """

    first: int = 0
    last: int = 0

    def __str__(self) -> str:
        return f"{self.first}-{self.last}"

    @staticmethod
    def parse(text: str) -> EpochRange:
        """Reads what a rule wrote, or what a quorum states."""
        return EpochRange(*map(int, text.split("-"))) if text else EpochRange()


def name_certificate(content: bytes) -> tuple[Topic, str]:
    """Return the topic and digest of a certificate WITHOUT VERIFYING it. Raises :class:`MalformedError`."""
    # A custodian can offer thousands, each with an invented quorum rule that takes a second to parse.
    payload, plan = peek_plan(content)
    key_id = plan.text("key_id", max_length=256)
    check(KEY_ID, key_id, "key id")
    return key_topic(key_id), hashlib.sha256(payload).hexdigest()


def judge_certificate(content: bytes, state: LedgerState) -> Effect:
    """A certificate is valid if a commit quorum of the newest roster has signed it, it follows the key's newest epoch,
    and its ceremony was not cancelled.
    """
    roster = roster_in_force(state)
    # An invented quorum rule can take a second to parse, and each new custodian would have to.
    require_quorum(content, roster)
    unverified, certificate = read_certificate(content)
    plan = certificate.plan
    topic = key_topic(certificate.plan.key_id)
    # A quorum of an earlier roster could invent an epoch, and a coordinator could keep a certificate for later.
    check_plan(plan, cluster=roster.cluster, roster_digest=roster.digest, quorum=roster.quorum_of())
    verify_certificate(unverified, certificate, roster)
    require_roster_not_revoked(state)
    if plan.kind not in MAKING:
        raise RefusedError(Reason.CEREMONY, "the certificate's plan makes no epoch", actual=plan.kind)
    # Two sets that are not commit quorums could each certify this number.
    check_present(plan, certificate.signers)
    require_not_cancelled(value_of_topic(ceremony_topic(plan.ceremony_id), state))
    predecessor = state.newest(topic)
    first = plan.epoch
    imported = value_of_topic(old_key(plan.key_id), state)
    # For a new or unconfirmed key, only the signers have checked that it follows their newest epoch.
    if predecessor is not None:
        span = topic.read(predecessor)
        # The certificate of a ceremony that was given up must not replace a later epoch.
        _require_follows(plan, span.last, predecessor.digest)
        first = span.first
    elif imported.certificate:
        # Custodians that missed a rotation of release 0.1 and corrupt ones could return to the epoch before it.
        _require_follows(plan, imported.epoch, imported.certificate)
    _require_unused(plan.ceremony_id, state)
    derived = {ceremony_topic(plan.ceremony_id): COMPLETED, CATALOGUE: f"{plan.key_id}/{plan.epoch}"}
    return Effect(topic, certificate.digest, str(EpochRange(first, plan.epoch)), derived)


def _require_unused(ceremony_id: str, state: LedgerState) -> None:
    # Custodians that have forgotten an id could sign for it again. No one could cancel that, and seeds would mix.
    if value_of_topic(ceremony_topic(ceremony_id), state) is CeremonyEnding.COMPLETED:
        raise StateError(Reason.STATE, "another ceremony with this id is complete", actual=ceremony_id)


def _require_follows(plan: CeremonyPlan, number: int, digest: str) -> None:
    if plan.certificate != digest or plan.epoch <= number:
        raise RefusedError(
            Reason.ROLLBACK,
            f"epoch {plan.epoch} of key {plan.key_id} does not follow the newest epoch",
            expected=f"an epoch after {number}, which names {digest}",
            actual=plan.certificate or "a first epoch",
            next_step="Order the ceremony again.",
        )


# -- erasures ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Erasure:
    """The body of the change that every custodian signs as its consent to the plan with the digest ``plan``."""

    key_id: KeyId
    epoch: Annotated[int, integer(1)]
    plan: Sha256
    ordered_by: Annotated[OrderedBy, enum(OrderedBy)]
    ceremony_id: Annotated[str, text("[0-9a-f]{32}")]
    roster: Sha256
    """The digest of the plan's roster."""
    policy: Annotated[str, text("([0-9a-f]{64})?")] = ""
    """The digest of the newest change of the custodians' policies that the signer has read."""
    revoked_policies: Annotated[str, text("([0-9a-f]{64})?")] = ""
    """The digest of the newest list that revokes or reinstates a policy bundle.

    Other revocations must not stop an erasure.
    """
    revoked_roster: Annotated[str, text("([0-9a-f]{64})?")] = ""
    """The digest of the newest list that revokes or reinstates the plan's roster."""

    def __post_init__(self) -> None:
        check_members(self, ERASURE)

    @property
    def topic(self) -> Topic[bool]:
        return epoch_topic(self.key_id, self.epoch)

    @staticmethod
    def read(change: Bulletin) -> Erasure:
        """Parse the body without verifying its signatures. Raises :class:`MalformedError`."""
        return read_members(Erasure, Fields(dict(change.body), ERASURE))


def _newest(topic: Topic, state: LedgerState) -> str:
    entry = state.newest(topic)
    return "" if entry is None else entry.digest


def _revocations(roster: str, state: LedgerState) -> tuple[str, str]:
    """Return digests instead of values, because a reinstatement restores the value and must not revive earlier
    consents.
    """
    return _newest(REVOKED_POLICIES, state), _newest(revoked_roster(roster), state)


def erasure_of(plan: CeremonyPlan, state: LedgerState) -> Bulletin:
    """Return the change for a plan to destroy an epoch.

    Custodians that have read the same changes get the same bytes.
    """
    newest_digests = _newest(Topic("policy"), state), *_revocations(plan.roster_digest, state)
    body = Erasure(
        plan.key_id, plan.epoch, plan.digest, plan.ordered_by, plan.ceremony_id, plan.roster_digest, *newest_digests
    )
    predecessor = state.newest(body.topic) if plan.ordered_by is OrderedBy.POLICY else None
    last_moment = plan.created_at + PLAN_LIFETIME
    if state.time > last_moment:  # a coordinator has written a false time; that must not prevent erasures for ever
        last_moment = min(state.time + PLAN_LIFETIME, MAX_INTEGER)
    return Bulletin(
        cluster=plan.cluster,
        kind=ERASURE,
        version=1,
        issued_at=plan.created_at,
        expires_at=last_moment,
        body=write_members(body),
        cluster_id=state.cluster_id,
        replaces="" if predecessor is None else predecessor.digest,
        last_moment=last_moment,
    )


def judge_erasure(content: bytes, state: LedgerState) -> Effect:
    """An erasure is valid if all custodians have signed it, and nothing on which their consent depends has changed
    since.
    """
    roster = roster_in_force(state)
    custodians = {custodian.id: custodian.identity for custodian in roster.custodians}
    # No custodian loses a seed while another one still refuses.
    change = verify_bulletin(content, ERASURE, custodians, len(custodians), cluster=roster.cluster)
    erasure = Erasure.read(change)
    # The coordinator could keep the consents until the operators who have ordered it are replaced.
    if erasure.roster != roster.digest:
        message = "the erasure was ordered under another roster"
        raise RefusedError(Reason.ROSTER, message, expected=roster.digest, actual=erasure.roster)
    # The coordinator could also keep the consents until a policy forbids the erasure, or hide that policy from a
    # custodian.
    if erasure.policy != _newest(Topic("policy"), state):
        message = "the custodians have consented under other policies"
        raise RefusedError(Reason.POLICY, message, expected=_newest(Topic("policy"), state), actual=erasure.policy)
    # The same holds for a revocation of that roster, or of a policy.
    require_roster_not_revoked(state)
    if (erasure.revoked_policies, erasure.revoked_roster) != _revocations(roster.digest, state):
        raise RefusedError(Reason.REVOKED, "the custodians have consented under other revocations")
    # An owner's notice came after the consents. Only operators may erase what owners depend on.
    if erasure.ordered_by is OrderedBy.POLICY:
        require_predecessor(change, state.newest(erasure.topic))
    require_in_time(change, state)
    require_not_cancelled(value_of_topic(ceremony_topic(erasure.ceremony_id), state))
    require_not_cancelled(value_of_topic(consent_topic(erasure.ceremony_id), state))
    _require_unused(erasure.ceremony_id, state)
    derived = {ceremony_topic(erasure.ceremony_id): COMPLETED, CATALOGUE: f"{erasure.topic.name} {ERASED}"}
    return Effect(erasure.topic, change.digest, ERASED, derived)


def too_late(notice: DataNotice) -> StateError:
    """Return the error for a notice that comes after its epoch's erasure."""
    return StateError(
        Reason.KEY_STATE,
        f"it is too late for a data notice: key {notice.key_id} epoch {notice.epoch} is being destroyed",
        expected="an epoch that is active or retired",
        actual="destroyed, or all custodians have agreed to it",
        next_step="Use a copy of the data that was rewrapped in time.",
    )

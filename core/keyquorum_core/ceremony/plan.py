"""The plan of a ceremony: the signed order to make, rebuild or destroy an epoch of a key.

Operators order a ceremony by signing its plan. The key's policy, which operators signed earlier, can also order one.
Such a plan has no signature, and each custodian checks for itself that the policy allows it (:func:`check_order`). So a
coordinator cannot start a ceremony that neither of them ordered. Exact bytes: docs/spec/ceremony.md.
"""

from __future__ import annotations

import hashlib
import json
import re
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import lru_cache
from typing import Annotated, Final

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.states import PLAN_LIFETIME, PLAN_SKEW, REBUILDING, CeremonyKind
from keyquorum_core.crypto.signing import PublicIdentity, open_multi, peek_payload, sign_many
from keyquorum_core.encoding import jcs, record_fields
from keyquorum_core.encoding.names import CUSTODIAN_ID, check
from keyquorum_core.encoding.record_fields import (
    Cluster,
    KeyId,
    Sha256,
    Time,
    check_members,
    enum,
    integer,
    nested,
    read_members,
    string,
    text,
    write_members,
)
from keyquorum_core.encoding.strict_json import Fields, canonical
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.quorum import Quorum, load_quorum_document
from keyquorum_core.times import between, moment

PLAN_TYPE: Final = "application/vnd.keyquorum.ceremony-plan.v1+json"
MAX_PLAN: Final = 1 << 17
SHORT_PLAN: Final = 7000
"""An envelope of this many bytes has at most one signer, and a small committee."""

NO_EPOCH: Final = "0" * 64
"""The ``certificate`` of a key's first epoch if its number is not 1, because a cancelled ceremony used that number."""
MAX_SCHEDULED_GAP: Final = 250
"""How far the number in a plan without signatures may be above the key's newest epoch."""
MAX_SKIPPED: Final = 1000
"""The largest gap in epoch numbers. Each ceremony that is cancelled late uses one number."""

_ID_SIZE = 16
_NUMBER = re.compile(r"[1-9][0-9]{0,14}", re.ASCII)

Rng = Callable[[int], bytes]


class OrderedBy(StrEnum):
    """Who ordered a ceremony: operators, or the key's policy."""

    OPERATORS = "operators"
    POLICY = "policy"


def new_ceremony_id(rng: Rng = secrets.token_bytes) -> str:
    """16 random bytes as 32 lower-case hex digits."""
    return rng(_ID_SIZE).hex()


def _read_quorum(fields: Fields, _: str) -> Quorum:
    return _load_quorum(json.dumps({"custodians": fields.raw("custodians"), "quorum": fields.raw("quorum")}))


@lru_cache(maxsize=8)  # almost all plans have the same one
def _load_quorum(document: str) -> Quorum:
    return load_quorum_document(json.loads(document))


def _write_quorum(quorum: Quorum) -> dict[str, object]:
    return {
        "custodians": [{"id": c.id, "jurisdiction": c.jurisdiction} for c in quorum.committee],
        "quorum": quorum.rule,
    }


_QUORUM: Final = record_fields.FieldKind(
    "a quorum", lambda value: isinstance(value, Quorum), _read_quorum, _write_quorum, is_inline=True
)


@dataclass(frozen=True, slots=True)
class CeremonyPlan:
    """The plan of a ceremony. ``epoch`` is made, rebuilt or destroyed; ``created_at`` is in unix seconds.

    ``certificate`` is the digest of an epoch certificate. For generate and rotate it is that of the previous epoch:
    empty for epoch 1, and :data:`NO_EPOCH` for a first epoch with another number. For repair, replace and destroy it is
    that of the epoch itself. ``target`` is the custodian to rebuild, or empty. ``quorum`` is the roster's when an epoch
    is made, and the certificate's otherwise. Raises :class:`MalformedError` for invalid values.
    """

    ceremony_id: Annotated[str, text("[0-9a-f]{32}")]
    key_id: KeyId
    epoch: Annotated[int, integer(1)]
    suite: Annotated[str, text("[A-Za-z0-9][A-Za-z0-9+_.-]{0,63}")]
    cluster: Cluster
    roster_digest: Sha256
    quorum: Annotated[Quorum, _QUORUM]
    created_at: Time
    policy: Annotated[KeyPolicy, nested(KeyPolicy)] = field(default_factory=KeyPolicy)
    kind: Annotated[CeremonyKind, enum(CeremonyKind)] = CeremonyKind.GENERATE
    ordered_by: Annotated[OrderedBy, enum(OrderedBy)] = OrderedBy.OPERATORS
    certificate: Annotated[str, text("([0-9a-f]{64})?")] = ""
    target: Annotated[str, string(32, 0)] = ""
    _payload: bytes = field(default=b"", init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        check_members(self, "ceremony plan")
        object.__setattr__(self, "kind", CeremonyKind(self.kind))
        object.__setattr__(self, "ordered_by", OrderedBy(self.ordered_by))
        _check_sense(self)
        object.__setattr__(self, "_payload", jcs.dumps(self.as_dict()))

    def as_dict(self) -> dict[str, object]:
        """The members of the payload, as JSON values."""
        return write_members(self)

    @property
    def is_first(self) -> bool:
        """Whether the plan makes a key's first epoch."""
        return self.kind is CeremonyKind.GENERATE and self.certificate in ("", NO_EPOCH)

    def to_payload(self) -> bytes:
        """RFC 8785 JSON of type ``PLAN_TYPE``."""
        return self._payload

    @property
    def digest(self) -> str:
        """SHA-256 of the payload in hex. All later statements of the ceremony name it."""
        return hashlib.sha256(self._payload).hexdigest()

    @classmethod
    def parse(cls, payload: bytes) -> CeremonyPlan:
        """Reads a payload. Raises :class:`MalformedError`, or :class:`RefusedError` for its quorum rule."""
        return _parse(payload)


@lru_cache(maxsize=32)
def _parse(payload: bytes) -> CeremonyPlan:
    # Cached, because the same plan is read for every statement of its ceremony.
    return read_members(CeremonyPlan, canonical(payload, "ceremony plan", MAX_PLAN))


def _check_sense(plan: CeremonyPlan) -> None:
    """Checks that the members fit together: each has a value exactly if the kind of ceremony needs it."""
    kind, target, certificate = plan.kind, plan.target, plan.certificate
    if kind in REBUILDING:
        check(CUSTODIAN_ID, target, "target in the ceremony plan")
        plan.quorum.require_member(target)
    elif target:
        raise _senseless(f"{kind} has no target", actual=target)
    first = kind is CeremonyKind.GENERATE and plan.epoch == 1
    if first == bool(certificate):
        raise _senseless(
            "only a key's first epoch has no previous certificate",
            expected="no certificate for a key's first epoch, one for everything else",
            actual=certificate or "none",
        )
    if kind is CeremonyKind.ROTATE and plan.epoch == 1:
        raise _senseless("a key's first epoch cannot be made by a rotation", expected="epoch 2 or later", actual=1)
    # A coordinator alone could make keys, or have seeds given to a new custodian.
    if kind in (CeremonyKind.GENERATE, CeremonyKind.REPLACE) and plan.ordered_by is not OrderedBy.OPERATORS:
        raise _senseless(f"only operators can order {kind}", expected="operators", actual=plan.ordered_by)


def _senseless(what: str, *, expected: object = None, actual: object = None) -> MalformedError:
    return MalformedError(Reason.CEREMONY, f"ceremony plan: {what}", expected=expected, actual=actual)


def renumbered(plan: CeremonyPlan, refusal: KeyquorumError) -> CeremonyPlan | None:
    """The same plan with the next free epoch number, as a new ceremony. Returns None unless ``refusal`` names one."""
    number = refusal.details.get("next_epoch", "")
    if refusal.reason is not Reason.EXISTS or not _NUMBER.fullmatch(number) or int(number) <= plan.epoch:
        return None
    certificate = plan.certificate or NO_EPOCH
    return replace(plan, ceremony_id=new_ceremony_id(), epoch=int(number), certificate=certificate)


# Orders


@dataclass(frozen=True, slots=True)
class OrderedPlan:
    """A plan whose signatures were verified. ``signers`` are the operators who signed; empty if the policy ordered
    it."""

    plan: CeremonyPlan
    payload: bytes
    signers: tuple[str, ...]


def open_plan(envelope: bytes, operators: Mapping[str, PublicIdentity], threshold: int) -> OrderedPlan:
    """Verifies the signatures on a plan.

    *destroy* needs ``threshold`` operators of the roster, other kinds one operator. That is enough for *replace*,
    because seeds go only to the keys in a committed roster, which the threshold has signed. A plan ordered by policy
    has no signature, and callers must use :func:`check_order`. Raises :class:`MalformedError` and
    :class:`RefusedError` (``SIGNATURE…``, ``QUORUM_RULE``).
    """
    plan = CeremonyPlan.parse(peek_payload(envelope, PLAN_TYPE, "ceremony plan"))
    if plan.ordered_by is OrderedBy.POLICY:
        payload = plan.to_payload()
        # Nobody verifies signatures on such a plan, so they could name operators who never signed.
        if envelope != unsigned_plan(plan):
            raise RefusedError(
                Reason.SIGNATURE_EXTRA,
                "a plan ordered by the key's policy must not have signatures",
                expected="no signatures",
                actual="signatures, or another form of the plan",
            )
        return OrderedPlan(plan, payload, ())
    needed = threshold if plan.kind is CeremonyKind.DESTROY else 1
    payload, signers = open_multi(envelope, PLAN_TYPE, operators, needed, "ceremony plan")
    return OrderedPlan(plan, payload, signers)


def unsigned_plan(plan: CeremonyPlan) -> bytes:
    """The envelope, without signatures, of a plan ordered by the key's policy."""
    return sign_many((), PLAN_TYPE, plan.to_payload())


def check_plan(plan: CeremonyPlan, *, cluster: str, roster_digest: str, quorum: Quorum) -> None:
    """Raises :class:`RefusedError` (``CEREMONY``) unless the plan is for this cluster, roster and quorum."""
    # The same operators can sign for a pilot cluster.
    if plan.cluster != cluster:
        raise _for_another("cluster", expected=cluster, actual=plan.cluster)
    # A coordinator could replay a plan from the time of other custodians.
    if plan.roster_digest != roster_digest:
        raise _for_another("roster", expected=roster_digest, actual=plan.roster_digest)
    # One operator could order a key under a weaker rule than the roster's.
    if plan.quorum != quorum:
        raise _for_another("quorum", expected=quorum, actual=plan.quorum)


def _for_another(what: str, *, expected: object, actual: object) -> RefusedError:
    return RefusedError(Reason.CEREMONY, f"ceremony plan is for another {what}", expected=expected, actual=actual)


def check_date(plan: CeremonyPlan, now: int) -> None:
    """Raises :class:`RefusedError` (``STALE``) if the plan is too old, or dated in the future."""
    # A coordinator could keep an order, and carry it out when nobody expects it.
    if not now - PLAN_LIFETIME <= plan.created_at <= now + PLAN_SKEW:
        raise RefusedError(
            Reason.STALE,
            "the date of the ceremony plan is too far from this custodian's clock",
            expected=f"a time {between(now - PLAN_LIFETIME, now + PLAN_SKEW)}",
            actual=moment(plan.created_at),
            next_step="Order the ceremony again. If this happens again, compare the clocks.",
        )


def check_order(
    plan: CeremonyPlan, before: CeremonyPlan, now: int, *, activated_at: int, retired_at: int | None
) -> None:
    """Checks that the key's policy orders this plan at ``now``, if the plan says so. The custodian uses its own clock
    and records.

    ``before`` is the certified plan that ``plan.certificate`` names. ``activated_at`` and ``retired_at`` are the unix
    seconds when its epoch became active here, and when its retention began; ``retired_at`` is None for an active epoch.

    Rotation: the epoch must have the age in the policy, and only its number may change. Destruction: the policy must
    have a retention time, which must have passed. Repair is always allowed, because it only restores what a custodian
    lacks. Epochs of canary keys need not wait.

    Raises :class:`RefusedError` (``CEREMONY``) if the plan changes more than it may, and :class:`StateError`
    (``STATE``) if it is too early.
    """
    if plan.ordered_by is not OrderedBy.POLICY:
        return
    # Nobody signs such a plan. So the coordinator could weaken the key in it: its policy, its suite or its rule.
    if plan.policy != before.policy:
        raise _needs_operators("policy", expected=before.policy, actual=plan.policy)
    if plan.suite != before.suite:
        raise _needs_operators("suite", expected=before.suite, actual=plan.suite)
    if plan.quorum != before.quorum:
        raise _needs_operators("quorum", expected=before.quorum, actual=plan.quorum)
    policy = before.policy
    if plan.kind is CeremonyKind.ROTATE:
        if policy.canary:
            return
        # A coordinator could rotate at will, and so start the time until an epoch is destroyed.
        if policy.rotate_after_seconds == 0:
            raise _too_soon(plan, "the key's policy does not rotate it automatically", "an operator's order")
        _require_due(plan, activated_at + policy.rotate_after_seconds, now)
    elif plan.kind is CeremonyKind.DESTROY:
        # A coordinator could destroy an epoch that owners still use.
        if retired_at is None:
            raise _too_soon(plan, "the epoch is still active", "a retired epoch, or an operator's order")
        if policy.canary:
            return
        # A coordinator could erase an epoch that nobody has asked to erase.
        if (due := policy.erasable_at(retired_at)) is None:
            raise _too_soon(plan, "the key's policy does not erase retired epochs", "an operator's order")
        _require_due(plan, due, now)


def _needs_operators(what: str, *, expected: object, actual: object) -> RefusedError:
    return RefusedError(
        Reason.CEREMONY,
        f"only operators may change a key's {what}",
        expected=expected,
        actual=actual,
        next_step="Ask an operator to sign the plan.",
    )


def _require_due(plan: CeremonyPlan, due: int, now: int) -> None:
    if now < due:
        raise _too_soon(plan, "the key's policy does not allow this yet", f"{moment(due)} or later", moment(now))


def _too_soon(plan: CeremonyPlan, why: str, expected: str, actual: object = None) -> StateError:
    return StateError(
        Reason.STATE,
        f"key {plan.key_id} epoch {plan.epoch}: {why}",
        expected=expected,
        actual=actual,
        next_step="Wait, or ask an operator to order it.",
    )

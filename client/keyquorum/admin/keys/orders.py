"""Reads and signs orders: ceremony plans that operators pass on as files, so that their keys stay with them."""

from __future__ import annotations

from collections.abc import Sequence

from keyquorum.admin.documents.bulletins import Trusted
from keyquorum_core.ceremony.plan import PLAN_TYPE, CeremonyPlan, open_plan
from keyquorum_core.crypto.signing import Identity, merge, peek_payload, peek_type, sign_many
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE


def is_order(envelope: bytes) -> bool:
    """Whether a signed document is an order. Raises :class:`MalformedError` if it is not a signed document."""
    return peek_type(envelope, "document", MAX_BULLETIN_ENVELOPE) == PLAN_TYPE


def peek_order(order: bytes) -> CeremonyPlan:
    """The plan, NOT VERIFIED. Raises :class:`MalformedError`."""
    return CeremonyPlan.parse(peek_payload(order, PLAN_TYPE, "order"))


def cosign_order(order: bytes, signers: Sequence[Identity]) -> bytes:
    """The order with more signatures. Raises :class:`MalformedError`."""
    return merge([order, sign_many(signers, PLAN_TYPE, peek_order(order).to_payload())], "order")


def signers_of(order: bytes, by: Trusted) -> tuple[str, ...]:
    """The operators who have signed so far. Raises :class:`RefusedError` for other signers or another cluster."""
    opened = open_plan(order, by.operators, 1)
    if opened.plan.cluster != by.cluster:
        raise RefusedError(
            Reason.CEREMONY, "the order is for another cluster", expected=by.cluster, actual=opened.plan.cluster
        )
    return opened.signers

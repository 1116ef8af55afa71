"""The messages of *destroy*, which erases an epoch's seeds at all custodians.

1. *propose*: each custodian that agrees signs a :class:`Consent`.
2. *erase*: once all custodians have consented, each erases its seeds and signs a :class:`DestructionReceipt`.

So no custodian loses a seed while another one still refuses. Exact bytes: docs/spec/ceremony.md.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import ClassVar, Final

from keyquorum_core.ceremony.make import refused, require_same
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.statements import CeremonyStatement, SeedCount
from keyquorum_core.encoding.record_fields import Time

CONSENT_TYPE: Final = "application/vnd.keyquorum.destruction-consent.v1+json"
DESTRUCTION_RECEIPT_TYPE: Final = "application/vnd.keyquorum.destruction-receipt.v1+json"


@dataclass(frozen=True, slots=True)
class Consent(CeremonyStatement):
    """``custodian`` agrees to destroy the epoch of the plan, once all agree."""

    NAME: ClassVar[str] = "destruction consent"


@dataclass(frozen=True, slots=True)
class DestructionReceipt(CeremonyStatement):
    """``custodian`` no longer holds seeds of the plan's epoch. It erased ``erased`` seeds (0 if it had none) at
    ``erased_at`` by its own clock."""

    NAME: ClassVar[str] = "destruction receipt"

    erased: SeedCount
    erased_at: Time


def check_consents(plan: CeremonyPlan, everyone: Collection[str], consents: Mapping[str, Consent]) -> None:
    """Checks that all custodians consented to this plan. ``consents`` has the verified statements by custodian.

    Raises :class:`RefusedError` (``CEREMONY``) that names the custodians whose consent is missing or wrong.
    """
    _check_all("consents", plan, everyone, consents)


def check_receipts(plan: CeremonyPlan, everyone: Collection[str], receipts: Mapping[str, DestructionReceipt]) -> None:
    """Does the checks of :func:`check_consents` for the receipts. With all of them, an epoch is destroyed."""
    _check_all("receipts", plan, everyone, receipts)


def _check_all(
    what: str, plan: CeremonyPlan, everyone: Collection[str], stated: Mapping[str, CeremonyStatement]
) -> None:
    # A coordinator could have an epoch erased, or call it erased, while one custodian refuses.
    if set(stated) != set(everyone):
        names = sorted(set(stated) ^ set(everyone))
        raise refused(
            f"{what} of all custodians are needed",
            names,
            expected=", ".join(sorted(everyone)),
            actual=len(stated),
        )
    for name, each in sorted(stated.items()):
        # A custodian could speak for another one.
        require_same(f"{what} in another custodian's name", name, expected=name, actual=each.custodian)
        # A coordinator could replay what custodians signed for another epoch.
        require_same(f"{what} for another plan", name, expected=plan.digest, actual=each.plan_digest)

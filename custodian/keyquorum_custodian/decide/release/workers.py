"""Combines what the views say about a worker's evidence (docs/spec/release.md). :func:`appraise` judges it in each.

Invariants:

- The reference values and the inventory of every view must accept the evidence.
- They must also give the worker the same machine, images and roles, because policies and grants can read every fact.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.attestation.inventory import INVENTORY, Inspection, Inventory
from keyquorum_core.attestation.reference import REFERENCE_VALUES, ReferenceValues
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_custodian.decide.views import View, Views


def common_appraisal(views: Views, appraise: Callable[[ReferenceValues, Inventory], Appraisal]) -> Appraisal:
    """Return the appraisal under the accepted documents. Raises the errors of ``appraise``, and ``APPROVAL``."""
    appraisals: dict[tuple[str, str], Appraisal] = {}

    def check(view: View) -> None:
        reference = view.required(REFERENCE_VALUES)
        inventory = view.required(INVENTORY)
        if (digests := (reference.digest, inventory.digest)) not in appraisals:
            appraisals[digests] = appraise(reference.value, inventory.value)
            _require_same(next(iter(appraisals.values())), appraisals[digests])

    views.require(check)
    accepted, *others = appraisals.values()
    return (
        replace(accepted, not_after=min(appraisal.not_after for appraisal in appraisals.values()))
        if others
        else accepted
    )


def _require_same(accepted: Appraisal, following: Appraisal) -> None:
    """A worker whose facts change gets nothing until the change is accepted."""
    before = accepted.machine.inspection
    after = following.machine.inspection
    # The operators could have found that the machine is in another place, or belongs to someone else.
    if replace(accepted.machine, inspection=after) != following.machine:
        raise _not_accepted("machine")
    if not keeps_inspection(before, after):
        raise _not_accepted("inspection")
    # The image could have lost the name that a policy, a grant or a service trusts.
    if _names(accepted) != _names(following):
        raise _not_accepted("image")
    if accepted.development != following.development:
        raise _not_accepted("image")
    # A worker's image could have become an agent's, which runs its owner's own programs.
    if not accepted.roles <= following.roles:
        raise _not_accepted("roles")


def _names(appraisal: Appraisal) -> list[tuple[str, str]]:
    """Return the names of the images.

    A service names an image for each type of evidence. On Azure, that is the paravisor.
    """
    return [(item.image, item.software) for item in appraisal.items]


def keeps_inspection(before: Inspection | None, after: Inspection | None) -> bool:
    """Return whether a machine's inspection stays, or is only repeated by the same inspector."""
    # The operators could have withdrawn it. A policy could forbid the inspector of a first one.
    if before is None or after is None:
        return before is after
    return after.by == before.by and after.at >= before.at


def _not_accepted(what: str) -> RefusedError:
    return RefusedError(
        Reason.APPROVAL,
        f"the operators have changed this worker's {what}, and this custodian has not accepted the change yet",
        next_step="Try again. If it lasts, ask the custodian's admin to run `keyquorum-custodian review`.",
    )

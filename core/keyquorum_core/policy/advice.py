"""Says which control of ``controls.yaml`` denied a request, and which values a policy accepts."""

from __future__ import annotations

from collections.abc import Iterable
from types import MappingProxyType
from typing import Final

from cedarpy import pst

from keyquorum_core.job.shared_fields import ANYWHERE
from keyquorum_core.policy.facts import Path, PolicyRequest
from keyquorum_core.policy.policies import Policy, PolicySet
from keyquorum_core.policy.syntax import paths_of, walk

CLASSIFICATION: Final[Path] = ("resource", "classification")
GENERAL: Final = (
    "Change the request, or ask the policy's signers to change the policy. `keyquorum policy explain` shows"
    " every condition."
)
_CONTROLS: Final = MappingProxyType(
    {
        "development": "development_hardware",
        "evidence": "evidence",
        "evidence-asked": "evidence",
        "export-class": "export_classes",
        "gpu": "gpu_models",
        "image": "images",
        "inspection": "inspection",
        "lifetime": "maximum_lifetime",
        "owner": "owners",
        "processor": "excluded_processors",
        "provider": "providers",
        "purpose": "purposes",
        "quorum": "quorum",
        "region": "regions",
        "regions": "regions",
        "tcb": "minimum_tcb",
        **dict.fromkeys(("prepared", "pipelines", "columns", "unprepared", "epsilon"), "preparation"),
    }
)
"""The control by the second part of a compiled policy's id."""


def known_classifications(policies: PolicySet) -> frozenset[str] | None:
    """The classifications that some permit names. ``None`` if a permit can apply to any classification."""
    names: set[str] = set()
    for policy in policies.policies:
        if policy.effect != "permit" or not {"submit", "release"} & set(policy.actions):
            continue
        if CLASSIFICATION not in policy.equalities:
            return None
        names |= policy.equalities[CLASSIFICATION]
    return frozenset(names)


def named_classifications(policies: PolicySet, others: str) -> list[str]:
    """The classifications that are worth trying, sorted. ``others`` is among them if a permit can apply to any."""
    names = known_classifications(policies)
    if names is None:
        names = frozenset({others}).union(*(each.equalities.get(CLASSIFICATION, ()) for each in policies.policies))
    return sorted(names)


def next_step(policies: PolicySet, request: PolicyRequest, forbids: Iterable[str]) -> str:
    """The next step after a denial. ``forbids`` are the ids of the forbids that matched."""
    classification = request.value(CLASSIFICATION)
    if not isinstance(classification, str):
        return GENERAL
    if first := next(iter(forbids), ""):
        row, _, rest = first.partition(".")
        control = _CONTROLS.get(rest.partition(".")[0])
        if row != classification or control is None:
            return GENERAL
        return f"The control `{control}` of classification {row} denies this (policy {first}). {GENERAL}"
    known = known_classifications(policies)
    if known is not None and classification not in known:
        return f"Choose a classification that the policy knows: {', '.join(sorted(known))[:300] or 'none'}. {GENERAL}"
    ask = "Ask the policy's signers to"
    if request.action == "open":
        return f"{ask} set the control `data_sets: true` for classification {classification}."
    if request.action != "egress":
        return GENERAL
    destination = request.context["destination"]
    if destination == ANYWHERE:
        return f"{ask} set the control `services: true` for classification {classification}."
    listed = {name for policy in policies.policies for name in _destinations(policy, classification)}
    step = f"{ask} add {destination} to the control `egress` of classification {classification}."
    step += f" It lists: {', '.join(sorted(listed - {ANYWHERE}))[:300] or 'no destination'}."
    if ANYWHERE in listed:
        step += ' In `egress`, "*" permits services. It does not mean any destination.'
    return step


def _destinations(policy: Policy, classification: str) -> list[str]:
    """The constants with which a permit for this classification compares the destination."""
    if policy.effect != "permit" or classification not in policy.equalities.get(CLASSIFICATION, {classification}):
        return []
    compared = [each.expr for each in policy.conditions if ("context", "destination") in paths_of(each.expr)]
    return [each.value for expr in compared for each in walk(expr) if isinstance(each, pst.StringLit)]

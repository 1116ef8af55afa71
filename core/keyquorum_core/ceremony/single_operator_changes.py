"""Which changes to a key one operator may order alone (docs/spec/ceremony.md).

This is an allow-list. A new epoch that differs from the one before in any other member of its plan needs the operators'
threshold. That includes members that a later release adds.
"""

from __future__ import annotations

from dataclasses import fields
from typing import Final

from keyquorum_core.ceremony.plan import CeremonyPlan

HARMLESS: Final = {
    "ceremony_id": "it only names the ceremony",
    "epoch": "custodians check that the number is free",
    "created_at": "custodians compare it with their clocks",
    "kind": "both kinds give seeds that are random if one holder is honest",
    "ordered_by": "a plan that the key's policy orders can change nothing",
    "certificate": "custodians check that it names their newest epoch",
    "roster_digest": "it must be the roster in force, which the threshold has signed",
    "quorum": "it must be that of the roster in force",
}
"""The members that may differ, each with the reason."""

GUARDED: Final = frozenset({"key_id", "cluster", "target", "suite", "policy"})
"""The other members. Even a stronger suite is among them: it locks out clients of release 0.2 and earlier."""

_SHORTEST: Final = {"lease_seconds": 60, "reattest_seconds": 30, "rotate_after_seconds": 3600}
"""Shorter times can stop jobs, or use up the epochs. Each rotation would also outdate the order that undoes them."""


def needs_threshold(before: CeremonyPlan, plan: CeremonyPlan) -> tuple[str, ...]:
    """The changes from the epoch of ``before`` to that of ``plan`` that are not proven harmless, by name."""
    found: list[str] = []
    for member in fields(CeremonyPlan):
        if member.name == "policy":
            found += before.policy.weakened_by(plan.policy)
            for name, shortest in _SHORTEST.items():
                new, old = getattr(plan.policy, name), getattr(before.policy, name)
                if new != old and new < shortest and name not in found:
                    found.append(name)
        elif member.name in HARMLESS or not member.compare:
            continue
        elif getattr(before, member.name) != getattr(plan, member.name):
            found.append(member.name)
    return tuple(found)

"""Finds the entries of the accepted lists, policies and revocations that deny nothing."""

from __future__ import annotations

from typing import Final

from keyquorum_core.attestation.inventory import INVENTORY
from keyquorum_core.policy.bundle import EXPORT, SANCTIONS, policy_kind
from keyquorum_core.policy.facts import DecidingRole
from keyquorum_core.policy.spelling import denied_by_list, denied_by_policies, ineffective
from keyquorum_core.revocations import REVOCATIONS, ineffective_revocations
from keyquorum_core.subjects import MAX_FOUND, MAX_TEXT
from keyquorum_custodian.trust.bulletins import Bulletins

_LISTS: Final = {"the export list": EXPORT, "the sanctions list": SANCTIONS}


class IneffectiveEntries:
    """Lists can be long, so they are searched again only after a document has changed."""

    def __init__(self, bulletins: Bulletins, role: DecidingRole) -> None:
        self._bulletins = bulletins
        self._policy = policy_kind(role)
        self._digests: list[str] = []
        self._sentences: tuple[str, ...] = ()

    def sentences(self) -> tuple[str, ...]:
        """One for each entry, sorted, and as many as fit into a statement."""
        kinds = (self._policy, *_LISTS.values(), REVOCATIONS, INVENTORY)
        digests = [self._bulletins.digest(kind.name) for kind in kinds]
        if digests != self._digests:
            self._sentences = tuple(sorted({sentence[:MAX_TEXT] for sentence in self._search()})[:MAX_FOUND])
            self._digests = digests
        return self._sentences

    def _search(self) -> list[str]:
        inventory, policy = self._bulletins.accepted(INVENTORY), self._bulletins.accepted(self._policy)
        machines = {} if inventory is None else inventory.value.machines
        denied = set() if policy is None else denied_by_policies(policy.value.policies)
        for source, kind in _LISTS.items():
            if (listed := self._bulletins.accepted(kind)) is not None:
                denied |= denied_by_list(source, listed.value)
        sentences = ineffective(denied, {machine.region for machine in machines.values()})
        if (revocations := self._bulletins.accepted(REVOCATIONS)) is not None:
            sentences += ineffective_revocations(revocations.value, map(str, machines))
        return sentences

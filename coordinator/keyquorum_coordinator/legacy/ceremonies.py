"""Ceremonies in a cluster without a minimum cluster version (docs/spec/ceremony.md).

Its ledger has no changes, so nothing waits for a decision. A complete certificate makes an epoch active, and the
consents of all custodians erase one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Container, Mapping, Sequence
from functools import partial
from typing import ClassVar

from keyquorum_coordinator.admin.ceremonies.destroy import DestroyDriver
from keyquorum_coordinator.admin.ceremonies.driver import CeremonyDriver
from keyquorum_coordinator.admin.ceremonies.learning import Learning
from keyquorum_coordinator.admin.ceremonies.lost_epochs import LostEpochs
from keyquorum_coordinator.admin.ceremonies.maintenance import Tending
from keyquorum_coordinator.admin.ceremonies.make import MakeDriver
from keyquorum_coordinator.admin.ceremonies.manager import CeremonyManager
from keyquorum_core.ceremony.destroy import CONSENT_TYPE, Consent
from keyquorum_core.ceremony.make import EpochCertificate
from keyquorum_core.ceremony.plan import OrderedPlan, open_plan
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyStep
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import Roster


class OlderMaking(MakeDriver):
    async def enter_activate(self, certificate: bytes) -> None:
        self._unsaved.clear()
        await self.enter(CeremonyStep.ACTIVATE, present=self.settled, certificate=certificate)

    async def _have_committed(self, certificate: bytes) -> None:
        pass

    def _needs_quorum(self) -> bool:
        return True

    def _distant(self, names: Collection[str]) -> None:
        """Custodians of releases 0.1 and 0.2 take no calls ahead."""


class _OlderDestroying(DestroyDriver):
    def _open_consent(self, envelope: bytes, custodian: str) -> Consent:
        return Consent.parse(self.signed(envelope, CONSENT_TYPE, custodian, "consent"))

    async def _erase(self, consents: Mapping[str, bytes]) -> Mapping[str, bytes]:
        await self.enter(CeremonyStep.ERASE, present=consents)
        return await self._receipts(consents)

    def _abandon_if_forgotten(self, error: KeyquorumError) -> None:
        """A liar could say so, to keep the erasure from a custodian that is away."""


class OlderCeremonies(CeremonyManager):
    DRIVERS: ClassVar[Mapping[CeremonyKind, type[CeremonyDriver]]] = {
        **CeremonyManager.DRIVERS,
        CeremonyKind.GENERATE: OlderMaking,
        CeremonyKind.ROTATE: OlderMaking,
        CeremonyKind.DESTROY: _OlderDestroying,
    }

    @staticmethod
    def _open_signed(envelope: bytes, roster: Roster) -> OrderedPlan:
        return open_plan(envelope, roster.operator_identities(), roster.operator_threshold)


class NoLostEpochs(LostEpochs):
    async def find(self, known: Container[tuple[str, int]]) -> None:
        return None

    async def is_erased(self, key_id: str, epoch: int) -> bool:
        return False


class _OlderLearning(Learning):
    def _is_listed(self, found: EpochCertificate) -> bool:
        listed = self._listed(found)
        # Only its holders know an epoch of an earlier committee.
        is_undisputed = set(listed.values()) <= {found.digest} and found.plan.quorum.is_qualified(listed)
        return is_undisputed or super()._is_listed(found)

    async def _is_stated(self, rosters: Sequence[Roster], found: EpochCertificate) -> bool:
        return False


class OlderTending(Tending):
    LEARNING = _OlderLearning

    async def _follow_schedule(self) -> None:
        """Custodians first get the data notices that they have missed."""
        connected = [link for link in self._fanout.links.values() if link.connected]
        await asyncio.gather(
            *(self._attempt(("notices", link.id), partial(self.notices.relay, link)) for link in connected)
        )
        await super()._follow_schedule()

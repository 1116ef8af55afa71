"""Ceremonies under a roster without a minimum cluster version: certificates and receipts are all that the client
verifies."""

from __future__ import annotations

from keyquorum.admin.keys.outcomes import NewEpoch, Outcomes
from keyquorum.cluster.keys import KeyRecord
from keyquorum_core.ceremony.make import EpochCertificate
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import UnverifiedValue, ignored


class OlderNewEpoch(NewEpoch):
    def ask_with(self, request: pb.RunCeremonyRequest) -> None:
        pass

    async def take(self, claimed: UnverifiedValue[pb.CeremonyEvent]) -> None:
        ignored(claimed)

    async def confirm(self, made: EpochCertificate, record: KeyRecord, *, may_be_repeated: bool) -> KeyRecord:
        return record


class OlderOutcomes(Outcomes):
    async def require_rebuilt(self, plan: CeremonyPlan) -> None:
        pass

    async def note_erasure(self, plan: CeremonyPlan) -> None:
        pass

    async def explain_failed_destruction(self, plan: CeremonyPlan, error: KeyquorumError) -> None:
        pass

    async def cancel(self, ceremony_id: str, operator: Identity, now: int) -> None:
        pass

    async def explain_failed_cancel(
        self, ceremony_id: str, operator: Identity, now: int, error: KeyquorumError
    ) -> None:
        pass

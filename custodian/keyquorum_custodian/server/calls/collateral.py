"""The ``CollateralKeeper`` service: a coordinator passes on the custodians' bundle of collateral, and issuers' keys."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from prometheus_client import CollectorRegistry, Gauge

from keyquorum_core.changes.state import InForce
from keyquorum_core.operators.roster import Roster
from keyquorum_core.workloads import IssuerKeys
from keyquorum_custodian.decide.ceremonies.context import Offload
from keyquorum_custodian.decide.collateral import committed_appointment
from keyquorum_custodian.decide.views import Sources
from keyquorum_custodian.trust.collateral import KeptCollateral
from keyquorum_custodian.trust.issuer_keys import RetainedIssuerKeys
from keyquorum_protos.v1 import collateral_pb2 as pb
from keyquorum_protos.v1.collateral_pb2_grpc import CollateralKeeperServicer
from keyquorum_runtime.system.logs import logger


class CollateralStoreService(CollateralKeeperServicer):
    """``work`` verifies one bundle at a time, in another thread."""

    def __init__(
        self,
        kept: KeptCollateral,
        issuer_keys: RetainedIssuerKeys,
        sources: Sources,
        work: Offload,
        registry: CollectorRegistry,
        require_current: Callable[[], None],
    ) -> None:
        self._sources = sources
        self._require_current = require_current
        self._kept = kept
        self._issuer_keys = issuer_keys
        self._work = work
        text = "When the first file of this custodian's collateral expires, unix seconds."
        gauge = Gauge("keyquorum_custodian_collateral_expires", text, registry=registry)
        gauge.set_function(lambda: next((each.expires_at for each in kept.spans()), math.inf))

    async def Keep(self, request: pb.CollateralBundle, context: Any) -> pb.KeptCollateral:
        kept = self._kept
        if IssuerKeys.is_in(request.envelope):
            self._issuer_keys.take(request.envelope)
        elif request.envelope:
            await self._take(request.envelope)
            logger().info("collateral accepted", digest=kept.digest.hex())
        warnings = kept.signer_warnings(self._sources.views()) + kept.warnings()
        return pb.KeptCollateral(known=kept.digest, max_ages=kept.max_ages(), warnings=warnings)

    async def _take(self, envelope: bytes) -> None:
        kept = self._kept
        while True:
            signers, stored = self._signers(), kept.digest
            bundle = await self._work(kept.verify, envelope, *signers)
            # The coordinator could keep the thread busy until the signer is replaced, or a newer bundle is stored.
            if (self._signers(), kept.digest) == (signers, stored):
                kept.store(envelope, bundle)
                return

    def _signers(self) -> tuple[InForce | None, list[Roster]]:
        # The coordinator could cut this custodian off from a new appointment.
        self._require_current()
        _, *later = self._sources.roster_views().each(lambda view: view.roster)
        return committed_appointment(self._sources.views()), later

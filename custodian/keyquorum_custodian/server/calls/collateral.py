"""The ``CollateralKeeper`` service: a coordinator passes on the custodians' bundle of collateral."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final

from prometheus_client import CollectorRegistry, Gauge

from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import Topic
from keyquorum_core.collateral.bundle import SIGNER
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.offload import Work
from keyquorum_custodian.trust.collateral import KeptCollateral
from keyquorum_protos.v1 import collateral_pb2 as pb
from keyquorum_protos.v1.collateral_pb2_grpc import CollateralKeeperServicer
from keyquorum_runtime.system.logs import logger

__all__ = ["CollateralService"]

_DISPUTED: Final = "a lost ledger has another collateral signer, so the operators must appoint one again"


class CollateralService(CollateralKeeperServicer):
    """``work`` verifies one bundle at a time, in another thread."""

    def __init__(
        self,
        kept: KeptCollateral,
        changes: Changes,
        work: Work,
        registry: CollectorRegistry,
        require_current: Callable[[], None],
    ) -> None:
        self._require_current = require_current
        self._kept, self._changes, self._work = kept, changes, work
        text = "When the first file of this custodian's collateral expires, unix seconds."
        gauge = Gauge("keyquorum_custodian_collateral_expires", text, registry=registry)
        gauge.set_function(lambda: next((each.expires_at for each in kept.spans()), math.inf))

    async def Keep(self, request: pb.CollateralBundle, context: Any) -> pb.KeptCollateral:
        kept, (latest, is_disputed) = self._kept, self._appointment()
        if request.envelope:
            # The coordinator could cut this custodian off from a new appointment.
            self._require_current()
            # A continuation could lose an appointment, and take a stolen signer's withheld one in its place.
            if is_disputed:
                raise RefusedError(Reason.ROLLBACK, _DISPUTED)
            await self._work(kept.take, request.envelope, latest, self._changes.later_rosters())
            logger().info("collateral accepted", digest=kept.digest.hex())
        warnings = kept.warnings()
        if is_disputed:
            warnings.insert(0, _DISPUTED)
        elif kept.bundle and latest and kept.bundle.appointment != latest.digest:
            warnings.insert(0, "the stored collateral is from a replaced signer. Run `keyquorum collateral refresh`.")
        return pb.KeptCollateral(known=kept.digest, max_ages=kept.max_ages(), warnings=warnings)

    def _appointment(self) -> tuple[InForce | None, bool]:
        """The appointment that no log has replaced, and whether the logs disagree about that. Versions do not count."""
        topic = Topic(SIGNER.name)
        replaced = {each.digest for log, _ in self._changes.logs() for each in log.all_of(topic)[:-1]}
        found = self._changes.restricting(topic)
        standing = {each.digest: each for each in found if each.digest not in replaced}
        return next(iter(standing.values()), None), bool(found) and len(standing) != 1

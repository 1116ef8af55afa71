"""Gets this worker's collateral from the coordinator, and adds it to all evidence. It is kept in memory only."""

from __future__ import annotations

import asyncio
import hashlib
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from typing import Final

from keyquorum_core.attestation.evidence import NVIDIA_GPU, EvidenceItem
from keyquorum_core.collateral.bundle import CollateralBundle, Signers, audience_of, open_bundle
from keyquorum_core.collateral.endorsing import complete, endorse, spans, vendor_of
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError
from keyquorum_core.operators.roster import Roster
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_protos.v1 import collateral_pb2 as pb
from keyquorum_runtime.rpc.unverified import to_verify
from keyquorum_runtime.system.logs import logger

_EVERY: Final = 300.0
_CALL_SECONDS: Final = 5.0


class DeliveredCollateral:
    """The bundle of the worker ``name``. ``clock`` returns unix seconds."""

    def __init__(self, name: str, clock: Callable[[], float] = time.time) -> None:
        self._audience, self._clock = audience_of(name), clock
        self._bundle: CollateralBundle | None = None
        self._known = b""
        self._items: dict[str, EvidenceItem] = {}
        self._missing: list[str] = []
        self._asked = -math.inf

    def endorse(self, item: EvidenceItem) -> EvidenceItem:
        """Adds the files that are valid now, and remembers the item for :meth:`follow`. It can run in any thread."""
        if vendor_of(item.type):
            self._items = {**self._items, item.type: item}
        now = int(self._clock())
        return item if self._bundle is None else endorse(item, self._bundle.current(now), now)

    def require(self) -> None:
        """Raises :class:`UnavailableError` while collateral is missing. The worker must not claim jobs then."""
        if self._missing:
            advice = "Ask an operator to run `keyquorum collateral refresh`, or name the files in worker.toml."
            if NVIDIA_GPU in self._missing:
                advice += " If NVIDIA has no RIM for this driver or VBIOS, install a version that has one."
            raise UnavailableError(
                Reason.EVIDENCE_TYPE,
                f"this worker has no collateral for its evidence of type {', '.join(self._missing)}",
                next_step=advice,
            )

    async def follow(self, link: CoordinatorLink, roster: Roster) -> None:
        """Asks for a newer bundle, every few minutes or while files are missing. After an error, the old one stays."""
        if not self._missing and time.monotonic() - self._asked < _EVERY:
            return
        try:
            if envelope := await self._exchange(link):
                bundle = await asyncio.to_thread(open_bundle, envelope, Signers.of(roster), int(self._clock()))
                bundle.check_replaces(self._audience, self._bundle.rank if self._bundle else (0, 0))
                self._bundle, self._known = bundle, hashlib.sha256(envelope).digest()
                logger().info("collateral received", files=len(bundle.files))
                await self._exchange(link)  # reports the new bundle's dates to the coordinator
        except KeyquorumError as error:
            if error.reason in (Reason.UNAVAILABLE, Reason.STORAGE):  # the worker's other calls report this
                return
            logger().warning("no new collateral", **error.as_dict())
        self._asked = time.monotonic()

    async def _exchange(self, link: CoordinatorLink) -> bytes:
        request = await asyncio.to_thread(self._request)
        self._missing = list(request.state.missing)
        return to_verify(await link.once(link.collateral.Exchange, request, timeout=_CALL_SECONDS)).envelope

    def _request(self) -> pb.ExchangeCollateralRequest:
        request, now = pb.ExchangeCollateralRequest(known=self._known), int(self._clock())
        dates = {self._bundle.span} if self._bundle else set()
        for item in self._items.values():
            own = item.endorsements if vendor_of(item.type) == "amd" else ()
            request.needs.items.add(type=item.type, evidence=item.evidence, endorsements=own)
            with suppress(MalformedError):  # custodians say what is wrong with such files
                dates.update(spans(endorse(item, self._bundle.files if self._bundle else {}, now)))
                if not complete(self.endorse(item)):
                    request.state.missing.append(item.type)
        request.state.spans.extend(pb.CollateralSpan(**asdict(each)) for each in dates)
        return request

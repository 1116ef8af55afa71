"""Renews the certificates of this custodian and its admin, and warns about those that end within 60 days."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.dry_runs.expiries import ends
from keyquorum_custodian.metrics import CustodianMetrics
from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.tls_files import expiries, renew_admin
from keyquorum_runtime.readiness.calendar import CalendarEntry, of_expiry
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import Duty
from keyquorum_runtime.tls.expiry import DailyWarnings

if TYPE_CHECKING:
    from keyquorum_custodian.server.sealed_node import SealedNode

WATCHING_CERTIFICATES = Duty("checking certificates")
_SECONDS = 60.0


async def watch_certificates(node: CustodianNode | SealedNode, metrics: CustodianMetrics) -> None:
    """Look once a minute, until cancelled. The metrics get all of this custodian's calendar."""
    daily = DailyWarnings(logger().warning)
    while True:
        now = int(node.clock())
        try:
            node.tls_identity.look()
            renew_admin(node.config, now)
            if isinstance(node, CustodianNode):
                node.prepare_offer()
        except KeyquorumError as error:
            logger().error("a TLS certificate was not renewed", **error.as_dict())
        found = expiries(node.config, node.roster)
        daily.look(found, now)
        for each in found:
            metrics.certificate_expires.labels(each.label).set(each.expires_at)
        documents = ends(node) if isinstance(node, CustodianNode) else []
        metrics.calendar.show([*map(of_expiry, found), *map(CalendarEntry.read, documents)], now)
        await asyncio.sleep(_SECONDS)

"""Renews this coordinator's own certificate, and warns about everything that ends within 60 days."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from prometheus_client import Gauge

from keyquorum_coordinator.api.certificates import Callers, next_certificate
from keyquorum_coordinator.config import CoordinatorConfig, Trust
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.tls.expiry import DailyWarnings, Expiry, expiries_of
from keyquorum_runtime.tls.roster_expiry import roster_expiries

_SECONDS = 60.0
_log = logger()


def expiries(config: CoordinatorConfig, roster: Roster, callers: Callers) -> list[Expiry]:
    """The end dates of the roster, its certificates, the callers' certificates, and the one for the ledger's
    readers."""
    found = [*roster_expiries(roster), *callers.ending()]
    if config.ledger_tls:
        path = config.ledger_tls[0]
        pem = read_bytes(path, "the ledger's TLS certificate", 64 << 10)
        found += expiries_of([pem], "ledger", "the TLS certificate for the ledger's readers", f"Replace {path}.")
    return found


class CertificateWatch:
    """Checks the end dates once a minute. ``gauge`` has the label ``certificate``. ``clock`` returns unix seconds."""

    def __init__(
        self, config: CoordinatorConfig, trust: Trust, callers: Callers, gauge: Gauge, clock: Callable[[], float]
    ) -> None:
        self._config = config
        self._roster = trust.roster
        self._tls = trust.tls
        self._callers = callers
        self._gauge = gauge
        self._clock = clock
        self.own: list[Expiry] = []
        """The ends at the last look, without those in the roster."""
        self._daily = DailyWarnings(lambda text: _log.warning("certificate.ends", why=text))

    def offered(self) -> bytes:
        """The coordinator's new certificate (PEM) for the next roster, or nothing."""
        return next_certificate(self._config, self._roster, int(self._clock()))

    def roots(self) -> tuple[bytes, ...]:
        """The issuers of callers' certificates. The coordinator's own are among them, so that `status` can call."""
        return (*self._callers.roots(), *self._tls.certificates)

    def look(self) -> None:
        """Read all files again, and update warnings and metrics. Problems are logged."""
        try:
            self._tls.look()
            found = expiries(self._config, self._roster, self._callers)
            self._daily.look(found, int(self._clock()))
            in_roster = roster_expiries(self._roster)
            self.own = [each for each in found if each not in in_roster]
            self._gauge.clear()
            for each in found:
                self._gauge.labels(each.label).set(each.expires_at)
            self._callers.save()
            self.offered()
        except KeyquorumError as error:
            _log.error("certificates.not_checked", reason=str(error.reason), message=error.message)

    async def run(self) -> None:
        while True:
            self.look()
            await asyncio.sleep(_SECONDS)

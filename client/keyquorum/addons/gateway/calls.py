"""What the gateway tells about each call: its status, a line in the log, and metrics. None of them has a secret."""

from __future__ import annotations

import json
import os
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, Info, ProcessCollector

from keyquorum import __version__
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError
from keyquorum_runtime.system.logs import report

_BUCKETS: Final = (0.0001, 0.00025, 0.0005, 0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0)
_BAD_CIPHERTEXT: Final = frozenset({Reason.UNSEAL, Reason.UNKNOWN_KEY, Reason.EPOCH, Reason.KEY_STATE})
_UNDECIDED: Final = frozenset(
    {
        Reason.NO_QUORUM,
        Reason.BLAME,
        Reason.RESTORED,
        Reason.STALE,
        Reason.STATE,
        *(each for each in Reason if each.startswith("LEDGER_")),
    }
)


def status_of(error: KeyquorumError) -> int:
    """The HTTP status. Clients repeat a call after 429 and 503, so a refusal must never get one of these."""
    if error.reason is Reason.INTERNAL:
        return 500
    if error.reason is Reason.QUOTA:
        return 429
    if isinstance(error, UnavailableError) or error.reason in _UNDECIDED:
        return 503
    if isinstance(error, MalformedError) or error.reason in _BAD_CIPHERTEXT:
        return 400
    return 403


def typed(error: Exception, reference: str) -> KeyquorumError:
    """The error to tell the caller. The text of an unexpected one is dropped, because it could contain a secret."""
    if isinstance(error, KeyquorumError):
        return error
    if isinstance(error, TimeoutError):
        return UnavailableError(
            Reason.TIMEOUT,
            "no quorum of custodians answered in time",
            next_step="Try again. `keyquorum status` shows who is offline.",
        )
    report("gateway", reference, error)
    return UnavailableError(Reason.INTERNAL, f"an unexpected error; the gateway's log has it under {reference}")


@dataclass(slots=True)
class GatewayCall:
    """What is known about a call. Each text is the gateway's own, or from its configuration: never the caller's."""

    peer: str
    began: float = field(default_factory=time.perf_counter)
    id: str = field(default_factory=lambda: os.urandom(8).hex())
    caller: str = ""
    operation: str = "unknown"
    key: str = ""
    items: int = 0
    failed: int = 0
    reason: str = ""


class GatewayMetrics:
    """The metrics of one gateway."""

    def __init__(self) -> None:
        self.registry = registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        Info("keyquorum_gateway", "Version of this gateway.", registry=registry).info({"version": __version__})
        self.calls = Counter(
            "keyquorum_gateway_calls",
            "Calls answered, by operation, key and HTTP status.",
            ["operation", "key", "status"],
            registry=registry,
        )
        self.releases = Counter(
            "keyquorum_gateway_releases",
            "Releases that a caller has taken from the owner's quota.",
            ["caller"],
            registry=registry,
        )
        self.seconds = Histogram(
            "keyquorum_gateway_call_seconds", "Time to answer a call.", registry=registry, buckets=_BUCKETS
        )
        self.key_works = Gauge(
            "keyquorum_gateway_key_works", "1 if the last check of this key succeeded.", ["key"], registry=registry
        )
        self.key_epoch = Gauge(
            "keyquorum_gateway_key_epoch", "The newest known epoch of this key.", ["key"], registry=registry
        )
        self.reserve_slots = Gauge(
            "keyquorum_gateway_reserve_slots",
            "Key slots left for encrypting while a custodian is offline, at this key's last check.",
            ["key"],
            registry=registry,
        )
        self.config_refused = Gauge(
            "keyquorum_gateway_config_refused",
            "1 while gateway.toml is unusable. No caller is admitted then.",
            registry=registry,
        )


class CallLog:
    """Writes one JSON line for each call to standard error, in the form of the services' logs."""

    def __init__(self, metrics: GatewayMetrics) -> None:
        self._metrics = metrics

    def record(self, call: GatewayCall, status: int) -> None:
        """Call this before the answer leaves. Raises :class:`UnavailableError` (``STORAGE``) if the line was not
        written. The answer must then be dropped: whoever fills the disk must not be able to decrypt unseen."""
        seconds = time.perf_counter() - call.began
        line = {
            "event": "call",
            "level": "info",
            "time": datetime.now(UTC).isoformat().replace("+00:00", "Z"),
            "id": call.id,
            "peer": call.peer,
            "caller": call.caller,
            "operation": call.operation,
            "key": call.key,
            "items": call.items,
            "failed": call.failed,
            "status": status,
            "reason": call.reason,
            "ms": round(seconds * 1000, 2),
        }
        data = f"{json.dumps(line)}\n".encode()
        try:
            while data:
                data = data[os.write(2, data) :]
        except OSError as error:
            self._metrics.calls.labels(call.operation, call.key, 503).inc()
            raise UnavailableError(Reason.STORAGE, "the gateway cannot write its log", actual=error.strerror) from None
        self._metrics.calls.labels(call.operation, call.key, status).inc()
        self._metrics.seconds.observe(seconds)

"""The custodian's Prometheus metrics: counts, times and versions. They contain no job names and no secrets."""

from __future__ import annotations

import threading
from collections.abc import Callable
from wsgiref.simple_server import WSGIServer

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, Info, start_http_server

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_custodian import __version__
from keyquorum_runtime.listeners.ports import parse_address
from keyquorum_runtime.readiness.calendar import CalendarGauges

_BUCKETS = (0.0002, 0.0003, 0.0004, 0.0005, 0.00075, 0.001, 0.002, 0.005, 0.01, 0.025, 0.1, 1.0)


class CustodianMetrics:
    """The metrics of one custodian. Each has its own registry, so that tests can run several custodians in one
    process."""

    def __init__(self, custodian_id: str, jurisdiction: str) -> None:
        self.registry = CollectorRegistry()
        Info("keyquorum_custodian", "Name, jurisdiction and version of this custodian.", registry=self.registry).info(
            {"custodian": custodian_id, "jurisdiction": jurisdiction, "version": __version__}
        )
        self.releases = Counter(
            "keyquorum_custodian_releases", "Releases answered with shares.", registry=self.registry
        )
        self.refusals = Counter(
            "keyquorum_custodian_refusals",
            "Releases refused, by reason code, except the jobs of drills.",
            ["reason"],
            registry=self.registry,
        )
        self.drill_refusals = Counter(
            "keyquorum_custodian_drill_refusals",
            "Refused jobs that the drill identity has signed for a canary key, by reason code.",
            ["reason"],
            registry=self.registry,
        )
        self.release_seconds = Histogram(
            "keyquorum_custodian_release_seconds",
            "Time to check and answer one release request.",
            registry=self.registry,
            buckets=_BUCKETS,
        )
        self.calls = Counter(
            "keyquorum_custodian_calls",
            "RPCs finished, by method and reason code.",
            ["method", "reason"],
            registry=self.registry,
        )
        self.sealed = Gauge(
            "keyquorum_custodian_sealed",
            "1 while the keystore is locked and only status is available.",
            registry=self.registry,
        )
        self.serving = Gauge(
            "keyquorum_custodian_serving",
            "1 if this custodian can release keys; 0 while it is locked, its disk is full or its token is missing.",
            registry=self.registry,
        )
        self.disk_free = Gauge(
            "keyquorum_custodian_disk_free",
            "The free part of the keystore's disk, from 0 to 1.",
            registry=self.registry,
        )
        self.window = Gauge(
            "keyquorum_custodian_window", "Number of the current 30-second window.", registry=self.registry
        )
        self.epochs = Gauge("keyquorum_custodian_epochs", "Active epochs.", registry=self.registry)
        self.seeds = Gauge("keyquorum_custodian_seeds", "Seeds of active epochs.", registry=self.registry)
        self.backup_time = Gauge(
            "keyquorum_custodian_backup_time",
            "When the newest backup with seeds was made, in unix seconds; 0 for never.",
            registry=self.registry,
        )
        self.epochs_without_backup = Gauge(
            "keyquorum_custodian_epochs_without_backup",
            "Epochs whose seeds are not in this custodian's newest backup. Canaries do not count.",
            registry=self.registry,
        )
        self.development = Gauge(
            "keyquorum_custodian_development_hardware_trusted",
            "1 if the reference values name a development root. It must be 0 in production.",
            registry=self.registry,
        )

        self.ledger_size = Gauge(
            "keyquorum_custodian_ledger_size",
            "Entries in the newest ledger checkpoint that this custodian accepted.",
            registry=self.registry,
        )
        self.ledger_witnessed = Gauge(
            "keyquorum_custodian_ledger_witnessed",
            "Time of the latest known cosignatures of a quorum on the ledger, unix seconds; 0 before the first.",
            registry=self.registry,
        )
        self.ledger_decided = Gauge(
            "keyquorum_custodian_ledger_decided",
            "Until when enough custodians or witnesses have cosigned this view of the ledger, unix seconds.",
            registry=self.registry,
        )
        self.ledger_alarms = Gauge(
            "keyquorum_custodian_ledger_alarms",
            "Open ledger alarms. Each is proof of a fork or rollback, and stops all releases.",
            registry=self.registry,
        )
        self.leases = Gauge(
            "keyquorum_custodian_leases", "Leases in force, under which workers hold keys.", registry=self.registry
        )
        self.quota_used = Gauge(
            "keyquorum_custodian_quota_used",
            "The part of releases_per_owner_per_hour that the busiest owner has used, from 0 to 1.",
            registry=self.registry,
        )
        self.quarantined = Gauge(
            "keyquorum_custodian_quarantined",
            "Quarantine entries in force. Each refuses a worker whose later attestation failed, until an operator lifts"
            " the entry.",
            registry=self.registry,
        )
        self.owner_files_skipped = Gauge(
            "keyquorum_custodian_owner_files_skipped",
            "Owner files that cannot be read. This custodian refuses these owners.",
            registry=self.registry,
        )
        self.operator_recovery = Gauge(
            "keyquorum_custodian_operator_recovery",
            "When this custodian announced new operators for the cluster, unix seconds; 0 if it announces none.",
            registry=self.registry,
        )
        self.certificate_expires = Gauge(
            "keyquorum_custodian_certificate_expires",
            "Time at which the roster, and each TLS certificate that this custodian needs, expires, unix seconds.",
            ["certificate"],
            registry=self.registry,
        )
        self.calendar = CalendarGauges(
            Gauge(
                "keyquorum_custodian_calendar_end",
                "When it expires, in unix seconds",
                ["kind", "what"],
                registry=self.registry,
            ),
            Gauge(
                "keyquorum_custodian_calendar_due",
                "1 from the time to warn of its expiry",
                ["kind", "what"],
                registry=self.registry,
            ),
        )
        self.bulletin_version = Gauge(
            "keyquorum_custodian_bulletin_version",
            "Version of the signed document in force; 0 if there is none.",
            ["kind"],
            registry=self.registry,
        )
        self.bulletin_expires = Gauge(
            "keyquorum_custodian_bulletin_expires",
            "Time at which the signed document expires, unix seconds.",
            ["kind"],
            registry=self.registry,
        )
        self.bulletin_refused = Gauge(
            "keyquorum_custodian_bulletin_refused",
            "1 while this custodian refuses the document on its disk.",
            ["kind"],
            registry=self.registry,
        )

    def track_window(self, number: Callable[[], float]) -> None:
        """Read the window's number with ``number`` at each scrape, instead of storing it every 30 seconds."""
        self.window.set_function(number)

    def serve(self, address: str) -> Callable[[], None]:
        """Serve /metrics over HTTP at ``host:port``. Returns a function that stops it. Raises
        :class:`UnavailableError`."""
        host, port = parse_address(address, "metrics_listen")
        server: WSGIServer
        thread: threading.Thread
        try:
            server, thread = start_http_server(port, addr=host.strip("[]"), registry=self.registry)
        except OSError as error:
            raise UnavailableError(
                Reason.UNAVAILABLE, f"metrics could not be served at {address}", actual=error.strerror
            ) from None

        def stop() -> None:
            server.shutdown()
            server.server_close()
            thread.join(timeout=5)

        return stop

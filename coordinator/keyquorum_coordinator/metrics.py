"""Prometheus metrics. They are served over HTTP if the configuration has an address for them."""

from __future__ import annotations

import asyncio
import collections
import itertools
import math
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from wsgiref.types import WSGIApplication

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, make_wsgi_app, start_http_server
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from keyquorum_coordinator.admin.drills.store import KindRecord
from keyquorum_coordinator.custodians.circuit_breaker import CircuitState
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout, Release
from keyquorum_coordinator.jobs.dispatching.dispatch import Dispatcher
from keyquorum_coordinator.jobs.stored.states import JobState
from keyquorum_coordinator.ledger.witnessing.cosignatures import Cosigned
from keyquorum_core.drill_report import NAMES as DRILLS
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.ledger.log_keys import SignedCheckpoint
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.listeners.ports import parse_address
from keyquorum_runtime.readiness.calendar import CalendarGauges
from keyquorum_runtime.readiness.findings import CLUSTER_STATES, State
from keyquorum_runtime.readiness.storage import DATABASE, LEDGER_DATABASE, STORE
from keyquorum_runtime.readiness.subjects import KINDS
from keyquorum_runtime.readiness.verdicts import STATES, Prospect

_Wrap = Callable[[WSGIApplication], WSGIApplication]

SCRAPE_SECONDS = 2.0
"""How long a scrape waits for each of its three queries. By default, Prometheus gives up after ten seconds."""

_SECONDS = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10)
_CIRCUIT = {CircuitState.CLOSED: 0, CircuitState.HALF_OPEN: 1, CircuitState.OPEN: 2}


class CoordinatorMetrics:
    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        registry = self.registry
        self.calls = Counter(
            "keyquorum_coordinator_calls", "Calls by method and reason code", ["method", "reason"], registry=registry
        )
        self.release_seconds = Histogram(
            "keyquorum_coordinator_release_seconds",
            "Time from the request to a quorum of shares",
            ["recipient"],
            buckets=_SECONDS,
            registry=registry,
        )
        self.release_failures = Counter(
            "keyquorum_coordinator_release_failures", "Releases without a quorum", ["recipient"], registry=registry
        )
        self.release_outages = Counter(
            "keyquorum_coordinator_release_outages",
            "Releases that had no quorum because custodians did not answer, and not because they refused",
            registry=registry,
        )
        self.custodian_seconds = Histogram(
            "keyquorum_coordinator_custodian_seconds",
            "Time until one custodian answered a release",
            ["custodian"],
            buckets=_SECONDS,
            registry=registry,
        )
        self.circuit = Gauge(
            "keyquorum_coordinator_custodian_circuit",
            "Circuit to the custodian: 0 closed, 1 half-open, 2 open",
            ["custodian"],
            registry=registry,
        )
        self.reachable = Gauge(
            "keyquorum_coordinator_custodian_reachable",
            "1 while the custodian is connected",
            ["custodian"],
            registry=registry,
        )
        self.key_losses = Gauge(
            "keyquorum_coordinator_key_losses_survivable",
            "How many more custodians the key's active epoch can lose and still have a quorum; -1 if it has none now",
            ["key"],
            registry=registry,
        )
        self.artifact_bytes = Counter(
            "keyquorum_coordinator_artifact_bytes", "Bytes of artifacts transferred", ["direction"], registry=registry
        )
        self.ledger_append_seconds = Histogram(
            "keyquorum_coordinator_ledger_append_seconds",
            "Time from an entry's arrival to its durable checkpoint; the longest of each batch",
            buckets=_SECONDS,
            registry=registry,
        )
        self.ledger_batch_leaves = Histogram(
            "keyquorum_coordinator_ledger_batch_leaves",
            "Number of entries under one new checkpoint",
            buckets=(1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024),
            registry=registry,
        )
        self.ledger_size = Gauge(
            "keyquorum_coordinator_ledger_size", "Number of entries under the latest checkpoint", registry=registry
        )
        self.ledger_checkpoint_time = Gauge(
            "keyquorum_coordinator_ledger_checkpoint_time",
            "When the latest checkpoint was signed, in unix seconds",
            registry=registry,
        )
        self.cosigned = Gauge(
            "keyquorum_coordinator_ledger_cosigned_time",
            "When each custodian or independent witness last cosigned the ledger, in unix seconds; 0 for never",
            ["witness"],
            registry=registry,
        )
        self.quarantined = Counter(
            "keyquorum_coordinator_workers_quarantined",
            "Workers quarantined because of custodians' refusals since the start; any increase is an alarm",
            registry=registry,
        )
        self.certificate_expires = Gauge(
            "keyquorum_coordinator_certificate_expires",
            "When the roster, and each certificate that this coordinator needs, expires, in unix seconds",
            ["certificate"],
            registry=registry,
        )
        self.calendar = CalendarGauges(
            Gauge(
                "keyquorum_coordinator_calendar_end",
                "When it expires, in unix seconds",
                ["kind", "what"],
                registry=registry,
            ),
            Gauge(
                "keyquorum_coordinator_calendar_due",
                "1 from the time to warn of its expiry",
                ["kind", "what"],
                registry=registry,
            ),
        )
        self.prospects = Gauge(
            "keyquorum_coordinator_prospects",
            "Keys, classifications, data sets, grants and services, by whether the custodians would release them",
            ["kind", "state"],
            registry=registry,
        )
        self.state = Gauge(
            "keyquorum_coordinator_state",
            "1 for the state that `keyquorum-coordinator status` reports: healthy, degraded or failing",
            ["state"],
            registry=registry,
        )
        self.database_works = Gauge(
            "keyquorum_coordinator_database_works",
            "1 while the database of the jobs, or that of the ledger, answers and accepts writes",
            ["database"],
            registry=registry,
        )
        self.store_works = Gauge(
            "keyquorum_coordinator_store_works",
            "1 while the object store answers and accepts writes",
            registry=registry,
        )
        self.store_works.set(1)
        self.disk_free = Gauge(
            "keyquorum_coordinator_disk_free",
            "The free part of the disk with the coordinator's folder, from 0 to 1",
            registry=registry,
        )
        self.epochs_without_backup = Gauge(
            "keyquorum_coordinator_epochs_without_backup",
            "Epochs in use that are not in the newest backups of a quorum of custodians",
            registry=registry,
        )
        self.backup_time = Gauge(
            "keyquorum_coordinator_backup_time",
            "When this coordinator's newest backup was made, in unix seconds; 0 for never",
            registry=registry,
        )
        self._keys: set[str] = set()
        self._listener: MetricsListener | None = None

    def ledger_batch(self, leaves: int, seconds: float) -> None:
        self.ledger_batch_leaves.observe(leaves)
        self.ledger_append_seconds.observe(seconds)

    def track_ledger(self, latest: Callable[[], SignedCheckpoint]) -> None:
        self.ledger_size.set_function(lambda: latest().checkpoint.size)
        self.ledger_checkpoint_time.set_function(lambda: latest().signed_at)

    def track_cosignatures(self, newest: Mapping[str, Cosigned], roster: Roster) -> None:
        """Report the time of the newest cosignature of each custodian and independent witness."""
        for name in (*(each.id for each in roster.custodians), *(each.name for each in roster.independent)):
            self.cosigned.labels(name).set_function(partial(_cosigned, newest, name))

    def survivable(self, losses: Mapping[str, int]) -> None:
        """Report ``losses``, which is keyed by key id. Keys that are not in it are removed from the metrics."""
        for gone in self._keys - set(losses):
            self.key_losses.remove(gone)
        for key_id, count in losses.items():
            self.key_losses.labels(key_id).set(count)
        self._keys = set(losses)

    def judged(self, prospects: Sequence[Prospect]) -> None:
        """Report how many of each kind are in each state. Their names are not public."""
        counts = collections.Counter(
            (each.kind, "needs_owner" if each.needs_owner else each.state) for each in prospects
        )
        for labels in itertools.product(KINDS, (*STATES, "needs_owner")):
            self.prospects.labels(*labels).set(counts[labels])

    def health(self, state: State, storage_problems: Collection[str]) -> None:
        for name in CLUSTER_STATES:
            self.state.labels(name).set(name == state)
        self.database_works.labels("jobs").set(DATABASE not in storage_problems)
        self.database_works.labels("ledger").set(LEDGER_DATABASE not in storage_problems)
        self.store_works.set(STORE not in storage_problems)

    def backups(self, epochs_without_backup: int, made_at: int) -> None:
        self.epochs_without_backup.set(epochs_without_backup)
        self.backup_time.set(made_at)

    def released(self, recipient: str, release: Release) -> None:
        if release.quorum_after is not None:
            self.release_seconds.labels(recipient).observe(release.quorum_after)
            return
        self.release_failures.labels(recipient).inc()
        if release.lacks_answers:
            self.release_outages.inc()

    def observe_call(self, method: str, reason: str) -> None:
        self.calls.labels(method, reason or "OK").inc()

    def track(self, fanout: Fanout, count_jobs: Callable[[], dict[str, int]]) -> None:
        """Register metrics that are read at each request. ``count_jobs`` runs on the metrics server's thread."""
        for name, link in fanout.links.items():
            self.circuit.labels(name).set_function(partial(_circuit, link))
            self.reachable.labels(name).set_function(partial(_reachable, link))
        self.registry.register(_Jobs(count_jobs))

    def track_queue(self, dispatcher: Dispatcher) -> None:
        """Register the waiting jobs and the workers. Call this in the dispatcher's event loop."""
        self.registry.register(_Queue(dispatcher, asyncio.get_running_loop()))

    def track_drills(self, kinds: Callable[[], Mapping[str, KindRecord]], clock: Callable[[], float]) -> None:
        """Register the results of drills. ``kinds`` runs on the metrics server's thread at each request."""
        self.registry.register(_Drills(kinds, clock))

    def serve(self, address: str, wrap: _Wrap = lambda metrics: metrics) -> str:
        """Start a :class:`MetricsListener`, and return its address."""
        self._listener = MetricsListener(address, self.registry, wrap)
        return self._listener.address

    def close(self) -> None:
        if self._listener is not None:
            self._listener.close()
            self._listener = None


class MetricsListener:
    """Listens on ``host:port``. ``wrap`` can add paths to the application. Raises :class:`UnavailableError`."""

    def __init__(self, address: str, registry: CollectorRegistry, wrap: _Wrap) -> None:
        host, port = parse_address(address, "metrics_listen")
        try:
            self._server, _ = start_http_server(port, host.strip("[]"), registry)
        except OSError as error:
            raise UnavailableError(
                Reason.UNAVAILABLE, f"can't serve metrics at {address}", actual=error.strerror
            ) from None
        self._server.set_app(wrap(make_wsgi_app(registry)))
        self.address = f"{host}:{self._server.server_port}"

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


def _cosigned(newest: Mapping[str, Cosigned], name: str) -> float:
    found = newest.get(name)
    return float(found.time) if found is not None else 0.0


def _circuit(link: CustodianLink) -> float:
    return _CIRCUIT[link.circuit_state()]


def _reachable(link: CustodianLink) -> float:
    return float(link.connected)


class _Drills(Collector):
    """Metrics about drills. A kind that never passed has an infinite age, so that an alert on the age reports it."""

    def __init__(self, kinds: Callable[[], Mapping[str, KindRecord]], clock: Callable[[], float]) -> None:
        self._kinds = kinds
        self._clock = clock

    def describe(self) -> Iterable[Metric]:
        return []

    def collect(self) -> Iterable[Metric]:
        prefix = "keyquorum_coordinator_drill"
        age = GaugeMetricFamily(
            f"{prefix}_passed_age_seconds", "Time since a drill of this kind last passed", labels=["kind"]
        )
        passed = GaugeMetricFamily(f"{prefix}_passed", "1 if the last drill of this kind passed", labels=["kind"])
        seconds = GaugeMetricFamily(
            f"{prefix}_seconds", "Times that the last drill of this kind measured", labels=["kind", "what"]
        )
        try:
            records = self._kinds()
        except KeyquorumError:
            return []
        now = self._clock()
        for kind in DRILLS:
            record = records.get(kind)
            since = record.last_passed if record is not None else 0
            age.add_metric([kind], max(0.0, now - since) if since else math.inf)
            if record is None:
                continue
            passed.add_metric([kind], float(record.passed))
            measured = {"detect": record.detect_ms, "recover": record.recover_ms, "duration": record.duration_ms}
            for what, value in measured.items():
                if value is not None:
                    seconds.add_metric([kind, what], value / 1000)
        return [age, passed, seconds]


class _Queue(Collector):
    def __init__(self, dispatcher: Dispatcher, loop: asyncio.AbstractEventLoop) -> None:
        self._dispatcher = dispatcher
        self._loop = loop
        self._thread = threading.current_thread()

    def describe(self) -> Iterable[Metric]:
        return []

    def collect(self) -> Iterable[Metric]:
        if threading.current_thread() is self._thread:  # the loop cannot wait for itself
            return []
        try:
            return asyncio.run_coroutine_threadsafe(self._measure(), self._loop).result(SCRAPE_SECONDS)
        except (KeyquorumError, TimeoutError):
            return []  # the database can't be reached; still report the other metrics

    async def _measure(self) -> list[Metric]:
        prefix = "keyquorum_coordinator"
        jobs = GaugeMetricFamily(f"{prefix}_jobs_waiting", "Ready jobs by what they wait for", labels=["reason"])
        longest = GaugeMetricFamily(f"{prefix}_jobs_waiting_seconds", "Age of the oldest ready job", labels=["reason"])
        workers = GaugeMetricFamily(f"{prefix}_workers", "Connected workers by state", labels=["state"])
        for kind, ages in (await self._dispatcher.backlog()).items():
            jobs.add_metric([kind], len(ages))
            longest.add_metric([kind], max(ages, default=0))
        counts = self._dispatcher.workers.counts()
        for state in ("waiting", "working", "draining", "paused"):
            workers.add_metric([state], counts.get(state, 0))
        return [jobs, longest, workers]


class _Jobs(Collector):
    def __init__(self, count: Callable[[], dict[str, int]]) -> None:
        self._count = count

    def describe(self) -> Iterable[Metric]:
        return []

    def collect(self) -> Iterable[Metric]:
        family = GaugeMetricFamily("keyquorum_coordinator_jobs", "Number of jobs by state", labels=["state"])
        try:
            counts = self._count()
        except KeyquorumError:
            return []  # the database can't be reached; still report the other metrics
        for state in JobState:
            family.add_metric([state], counts.get(state, 0))
        return [family]

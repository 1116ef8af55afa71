"""Prometheus metrics of the webhook: counts and times. They contain no names of objects."""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

from keyquorum_admission.review import AdmissionAnswer, Webhook

_BUCKETS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 1.0)


class AdmissionMetrics:
    """The metrics of one server. Each has its own registry, so that a test process can run several."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self._reviews = Counter(
            "keyquorum_admission_reviews", "Reviews, by seat and outcome.", ["seat", "outcome"], registry=self.registry
        )
        self._refusals = Counter(
            "keyquorum_admission_findings", "Broken rules, by rule.", ["rule"], registry=self.registry
        )
        self.seconds = Histogram(
            "keyquorum_admission_seconds", "Time to decide one review.", registry=self.registry, buckets=_BUCKETS
        )
        self.failures = Counter(
            "keyquorum_admission_unforeseen", "Reviews denied because of an internal error.", registry=self.registry
        )
        self.certificate_expires = Gauge(
            "keyquorum_admission_certificate_expires",
            "When the TLS certificate expires, in Unix seconds.",
            registry=self.registry,
        )
        self.certificate_refused = Gauge(
            "keyquorum_admission_certificate_refused",
            "1 while the new TLS files cannot be used, and the previous ones stay in use.",
            registry=self.registry,
        )

    def count(self, webhook: Webhook, given: AdmissionAnswer) -> None:
        self._reviews.labels(str(webhook), given.outcome).inc()
        for finding in given.findings:
            self._refusals.labels(str(finding.rule)).inc()

    def text(self) -> bytes:
        return generate_latest(self.registry)

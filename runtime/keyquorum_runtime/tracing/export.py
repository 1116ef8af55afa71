"""Sends spans to a collector over OTLP/HTTP, from another thread. Spans are dropped if the collector is too slow.

The tracer is private: a program that uses the client library keeps its own OpenTelemetry settings.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import threading
import time
from collections.abc import Mapping

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import SpanLimits, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.id_generator import IdGenerator

_SECONDS = 2.0  # for each batch; a process waits for the last one when it ends


def _setting(name: str) -> str | None:
    return os.environ.get(f"OTEL_EXPORTER_OTLP_TRACES_{name}") or os.environ.get(f"OTEL_EXPORTER_OTLP_{name}")


def _id(text: str, size: int) -> int:
    return int.from_bytes(hashlib.sha256(text.encode(errors="replace")).digest()[:size])


def _attributes(facts: Mapping[str, str]) -> dict[str, str]:
    return {f"keyquorum.{name}": value for name, value in facts.items() if value}


class _NextIds(IdGenerator, threading.local):
    """The ids of this thread's next span. The SDK has no argument for them."""

    trace_id = span_id = 0

    def generate_trace_id(self) -> int:
        return self.trace_id

    def generate_span_id(self) -> int:
        return self.span_id


class Exporter:
    """The tracer of one role. Raises :class:`ValueError` for settings that it cannot use."""

    def __init__(self, role: str, endpoint: str) -> None:
        if not endpoint.startswith(("http://", "https://")) or _setting("PROTOCOL") == "grpc":
            raise ValueError("only OTLP over HTTP is supported")
        self._ids = _NextIds()
        provider = TracerProvider(
            resource=Resource.create({"service.name": os.environ.get("OTEL_SERVICE_NAME") or f"keyquorum-{role}"}),
            id_generator=self._ids,
            span_limits=SpanLimits(max_attribute_length=128),
        )
        sender = OTLPSpanExporter(timeout=None if _setting("TIMEOUT") else _SECONDS)
        provider.add_span_processor(BatchSpanProcessor(sender))
        self._tracer = provider.get_tracer("keyquorum")

    def start(self, name: str, job: str, label: str, parent: str, ago: float, facts: Mapping[str, str]) -> Recording:
        self._ids.trace_id = _id(job, 16)
        self._ids.span_id = _id(f"{job}/{label or secrets.token_hex(8)}", 8)
        context = Context()
        if parent:
            sampled = trace.TraceFlags(trace.TraceFlags.SAMPLED)
            above = trace.SpanContext(self._ids.trace_id, _id(f"{job}/{parent}", 8), True, sampled)
            context = trace.set_span_in_context(trace.NonRecordingSpan(above), context)
        caller = trace.get_current_span().get_span_context()
        span = self._tracer.start_span(
            name,
            context,
            attributes=_attributes({"job": job, **facts}),
            links=[trace.Link(caller)] if caller.is_valid else [],
            start_time=time.time_ns() - int(ago * 1e9),
        )
        return Recording(span)


class Recording:
    """A span that has not ended."""

    def __init__(self, span: trace.Span) -> None:
        self._span = span

    def event(self, name: str, facts: Mapping[str, str]) -> None:
        self._span.add_event(name, _attributes(facts))

    def end(self, reason: str) -> None:
        if reason:
            self._span.set_status(trace.StatusCode.ERROR, reason)
        self._span.end()

"""OpenTelemetry traces of jobs (docs/guides/setup/monitoring.md). They are off unless the environment names a
collector.

No trace context is sent between the roles. Each role computes the trace's id from the job's id, and the id of a span in
another process from a *label* that both know (ADR 27). A span may contain only what the coordinator knows anyway. Of an
error, it gets only the reason code.

- ``export``: sends spans with the OpenTelemetry SDK; imported only if traces are on
"""

from __future__ import annotations

import logging
import os
from functools import cache
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self

from keyquorum_core.errors import KeyquorumError

if TYPE_CHECKING:
    from keyquorum_runtime.tracing.export import Exporter, Recording

ROOT: Final = "submit"
"""The label of a job's first span."""


@cache
def _exporter(role: str) -> Exporter | None:
    get = os.environ.get
    named = get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") or get("OTEL_EXPORTER_OTLP_ENDPOINT")
    if not named or get("OTEL_SDK_DISABLED", "").lower() == "true" or get("OTEL_TRACES_EXPORTER") == "none":
        return None
    try:
        from keyquorum_runtime.tracing.export import Exporter

        return Exporter(role, named)
    except ImportError:
        why = "install the extra 'tracing', as docs/guides/setup/install.md describes"
    except Exception:  # traces must never stop a job; the error's text could contain the collector's password
        why = "check the OTEL_ variables. The endpoint must be an http:// or https:// URL that takes http/protobuf"
    logging.getLogger("keyquorum").warning("no traces are sent: %s", why)
    return None


def enabled(role: str) -> bool:
    """Whether this process sends traces. Code on the release path asks once, and makes no spans otherwise."""
    return _exporter(role) is not None


class Span:
    """One step of a job, which began ``seconds`` ago. It does nothing if traces are off.

    ``parent`` is the ``label`` of another span of this job. Use ``with``, or call :meth:`end`.
    """

    def __init__(
        self, role: str, name: str, job: str, *, label: str = "", parent: str = ROOT, seconds: float = 0, **facts: str
    ) -> None:
        self._recording: Recording | None = None
        if (exporter := _exporter(role)) is not None:
            self._recording = exporter.start(name, job, label, "" if label == ROOT else parent, seconds, facts)

    def event(self, name: str, **facts: str) -> None:
        if self._recording is not None:
            self._recording.event(name, facts)

    def end(self, error: BaseException | str | None = None) -> None:
        """``error`` is an exception or a reason code. Only the first call counts."""
        recording, self._recording = self._recording, None
        if recording is not None:
            if isinstance(error, BaseException):
                error = error.reason if isinstance(error, KeyquorumError) else type(error).__name__
            recording.end(str(error or ""))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.end(error)

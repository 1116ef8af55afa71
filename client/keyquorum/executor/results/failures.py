"""Says why the job of a call has died, in the terms of an executor or a decorated function."""

from __future__ import annotations

import signal
from contextlib import suppress
from typing import Final

from keyquorum.jobs.outcomes.diagnosis import crash_in
from keyquorum.jobs.outcomes.results import JobFailedError, Result
from keyquorum_core.errors import Reason, StateError, printable

_LIMITS: Final = {"out-of-memory": "memory_mib", "timeout": "wall_seconds", "output-too-large": "output_mib"}
_SHELL_SIGNALS: Final = 128
"""A process reports the signal that has ended its child as this number plus the signal's."""


def cause_of(result: Result) -> str:
    statement = result.statement
    if statement.outcome in _LIMITS:
        return statement.reason.partition("; raise ")[0] or statement.outcome
    if statement.outcome not in ("completed", "failed") or "; raise " in statement.reason:
        return statement.reason.partition("; raise ")[0] or f"its outcome is {statement.outcome}"
    code = statement.exit_code
    with suppress(ValueError):
        killer = signal.Signals(-code if code < 0 else code - _SHELL_SIGNALS)
        crash = crash_in(result.log)
        return f"its process was killed by the signal {killer.name}" + (f". {crash}" if crash else "")
    return f"its process exited with code {code}"


def remedy_for(result: Result) -> str:
    if (option := _limit_of(result)) is not None:
        if option in result.manifest.resources.shared:
            return f"`{option}` was the GPUs' share of the machine. Set a larger value, or ask for more GPUs."
        return f"Raise the option `{option}`, which is {getattr(result.manifest.resources, option)}."
    return f"Read its log: keyquorum job logs {result.job_id}"


def explain(error: JobFailedError) -> None:
    """The worker's own text refers to job.toml, which a function does not have."""
    if _limit_of(error.result) or not 0 <= error.result.exit_code <= _SHELL_SIGNALS:
        error.message = f"job {error.result.job_id} ended as {error.result.statement.outcome}: {cause_of(error.result)}"
        error.next_step = remedy_for(error.result)
        error.args = (str(error),)


def refusal(text: bytes) -> StateError:
    """A job cannot compute with the caller's settings. ``text`` comes from the job."""
    problem, _, remedy = printable(text[:1000].decode("utf-8", "replace")).partition(". ")
    return StateError(Reason.STATE, problem, next_step=f"{remedy}.")


def _limit_of(result: Result) -> str | None:
    statement = result.statement
    return _LIMITS.get(statement.outcome, "cpus" if "; raise `cpus`" in statement.reason else None)

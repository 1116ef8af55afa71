"""What a status says about the background tasks that keep crashing at the coordinator or at a custodian."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from keyquorum_core.quorum import Quorum
from keyquorum_protos.v1.custodian_pb2 import CrashingTask
from keyquorum_runtime.readiness.findings import Finding, Layer

_MAX_TASKS: Final = 8


@dataclass(frozen=True, slots=True)
class CrashReport:
    """A background task that keeps crashing.

    ``duty`` says what the task does, and ``essential`` whether callers' requests depend on it. ``error`` is the type or
    the reason code of its last error.
    """

    duty: str
    essential: bool
    error: str

    @staticmethod
    def read(tasks: Sequence[CrashingTask]) -> tuple[CrashReport, ...]:
        """The first tasks in a server's message, which lists the essential ones first."""
        return tuple(CrashReport(task.duty[:80], task.essential, task.error[:64]) for task in tasks[:_MAX_TASKS])

    @property
    def text(self) -> str:
        """The problem and the next step."""
        return (
            f"its task for {self.duty} keeps crashing ({self.error}). Its admin finds the error in the server's log,"
            " corrects the cause, and restarts the server if the crashes go on"
        )


def coordinator_crash_findings(tasks: Sequence[CrashReport]) -> Iterator[Finding]:
    """A finding for each background task of the coordinator that keeps crashing."""
    for task in tasks:
        summary = f"the coordinator's task for {task.duty} keeps crashing"
        yield Finding(task.essential, "coordinator", task.text, degrades=True, summary=summary, layer=Layer.COORDINATOR)


def custodian_crash_findings(
    serving: Mapping[str, Sequence[CrashReport]], quorum: Quorum, signed: Collection[str] = ()
) -> Iterator[Finding]:
    """``serving`` has the crashing tasks of each custodian that serves, and the ``signed`` ones have stated them.

    A crash of an essential task is a failure if there is no quorum without the custodians that have one."""
    sound = [name for name, tasks in serving.items() if not any(task.essential for task in tasks)]
    is_needed = quorum.is_qualified(serving) and not quorum.is_qualified(sound)
    for name, tasks in serving.items():
        for task in tasks:
            is_critical = is_needed and task.essential
            yield Finding(
                is_critical,
                name,
                task.text,
                verified=name in signed and not is_critical,  # the coordinator can invent the others' outage
                degrades=True,
                summary=f"the task of {name} for {task.duty} keeps crashing",
                layer=Layer.CUSTODIANS,
            )

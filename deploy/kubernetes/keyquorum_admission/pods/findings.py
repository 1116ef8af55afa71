"""Findings: the reasons why an object is refused. Each has the code of a rule, a place in the object and a message."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class Rule(StrEnum):
    """The rules for pods that must attest. The codes are stable and part of the API."""

    MARK = "MARK"
    """The mark has a wrong value, contradicts another one, or was removed."""
    RUNTIME_CLASS = "RUNTIME_CLASS"
    NODE_SELECTOR = "NODE_SELECTOR"
    NODE_NAME = "NODE_NAME"
    IMAGE = "IMAGE"
    SECRET = "SECRET"  # noqa: S105 - a code
    HOST = "HOST"
    """Access to a namespace or file of the host, or of another container."""
    PRIVILEGE = "PRIVILEGE"
    VOLUME = "VOLUME"
    EPHEMERAL_CONTAINER = "EPHEMERAL_CONTAINER"
    RUNTIME_ANNOTATION = "RUNTIME_ANNOTATION"
    WORKER = "WORKER"
    """The worker's container or one of its volumes is missing, or is not as configured."""
    UNGATED = "UNGATED"
    """A container of the pod's own could start without an attestation."""
    SESSION = "SESSION"
    """A session with a running pod, such as exec."""


@dataclass(frozen=True, slots=True)
class PodFinding:
    """One broken rule. ``actual`` is shown and logged: never put the value of a variable there."""

    rule: Rule
    field: str
    message: str
    expected: str
    actual: str

    def __str__(self) -> str:
        return f"{self.rule}: {self.message} (field {self.field}, expected {self.expected}, got {self.actual})"

    def as_dict(self) -> dict[str, str]:
        return {
            "rule": str(self.rule),
            "field": self.field,
            "message": self.message,
            "expected": self.expected,
            "actual": self.actual,
        }

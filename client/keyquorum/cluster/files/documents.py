"""Reads small documents that people write, in YAML or JSON, as plain data."""

from __future__ import annotations

from keyquorum_core.encoding.plain_yaml import load_all
from keyquorum_core.errors import MalformedError, Reason

MAX_DOCUMENT = 1 << 20
# The members that may be yes, no, on or off. Any other member needs true or false.
_SWITCHES = (
    "development",
    "development_hardware",
    "event_log_required",
    "logged",
    "required",
    "scheduled",
    "secure_boot_required",
)


def load_document(data: bytes, what: str, *, max_bytes: int = MAX_DOCUMENT) -> object:
    """Parses a file with one document. ``what`` names it in errors. Raises :class:`MalformedError`."""
    documents = load_all(data, what, max_bytes=max_bytes, switches=_SWITCHES)
    first = next(documents, None)
    if next(documents, None) is not None:
        raise MalformedError(Reason.MALFORMED, f"{what} contains several documents", expected="one")
    return first

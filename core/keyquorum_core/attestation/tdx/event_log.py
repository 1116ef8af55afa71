"""Replays the event log of a TD into RTMR0–3.

The log comes from the CCEL area of ACPI (UEFI 2.10 §38.4.1; ACPI 6.5 §5.2.34), in the TCG's crypto-agile form
(:mod:`~keyquorum_core.attestation.formats.tcg_event_log`) with SHA-384 as the only algorithm. Index 1–4 means RTMR0–3.
A register starts as 48 zero bytes.

The log is not signed: :func:`check_event_log` accepts it only if it replays into the quote's registers. Even then, the
data of an event can only be trusted if :attr:`RtmrEvent.data_is_measured`.
"""

from __future__ import annotations

import hashlib
import hmac
from dataclasses import dataclass

from keyquorum_core.attestation.formats.tcg_event_log import (
    EV_ACTION,
    EV_EFI_ACTION,
    EV_EFI_GPT_EVENT,
    EV_EFI_VARIABLE_AUTHORITY,
    EV_EFI_VARIABLE_BOOT,
    EV_EFI_VARIABLE_DRIVER_CONFIG,
    EV_NO_ACTION,
    EV_S_CRTM_VERSION,
    EV_SEPARATOR,
    MAX_EVENT_LOG_BYTES,
    TcgEventLog,
)
from keyquorum_core.attestation.tdx.quote import MEASUREMENT_BYTES, RTMR_COUNT, TdxQuote
from keyquorum_core.errors import Reason, RefusedError

__all__ = [
    "EV_ACTION",
    "EV_EFI_ACTION",
    "EV_EFI_GPT_EVENT",
    "EV_EFI_VARIABLE_AUTHORITY",
    "EV_EFI_VARIABLE_BOOT",
    "EV_EFI_VARIABLE_DRIVER_CONFIG",
    "EV_NO_ACTION",
    "EV_SEPARATOR",
    "EV_S_CRTM_VERSION",
    "MAX_EVENT_LOG_BYTES",
    "RtmrEvent",
    "check_event_log",
    "parse_event_log",
    "replay",
]

_HASHES_ITS_DATA = (
    EV_SEPARATOR,
    EV_ACTION,
    EV_S_CRTM_VERSION,
    EV_EFI_VARIABLE_DRIVER_CONFIG,
    EV_EFI_GPT_EVENT,
    EV_EFI_ACTION,
)
_SHA384 = 0x000C


@dataclass(frozen=True, slots=True)
class RtmrEvent:
    """One event that extended a register."""

    register: int
    """0 … 3 for RTMR0–3."""
    type: int
    digest: bytes
    data: bytes
    data_is_measured: bool
    """Whether the digest is over the data, or over the variable's value in the data."""


def parse_event_log(log: bytes) -> tuple[RtmrEvent, ...]:
    """Parse a log of at most 256 KiB, in an area of any size.

    The log ends after its last event, or where only filler (bytes 0x00 or 0xff) is left in the ACPI area.

    Raises :class:`MalformedError` ``MALFORMED``. Raises :class:`RefusedError` ``MEASUREMENT`` if an event's type
    requires the digest of its data, and the event has another digest.
    """
    parsed = TcgEventLog(log, "TDX event log", padded=True)
    if parsed.header_register not in (0, 1) or parsed.digest_sizes != {_SHA384: MEASUREMENT_BYTES}:
        raise parsed.malformed(
            "wrong specification event",
            "index 0 or 1, and only SHA-384",
            f"index {parsed.header_register}, {', '.join(f'{each:#06x}' for each in parsed.digest_sizes)}",
        )
    events: list[RtmrEvent] = []
    for event in parsed.events():
        if event.type == EV_NO_ACTION:
            continue  # these events do not extend a register
        if not 1 <= event.register <= RTMR_COUNT:
            raise parsed.malformed(f"wrong index in event {event.number}", f"1 … {RTMR_COUNT}", event.register)
        measured = parsed.check_digest(event, _SHA384, _sha384, _HASHES_ITS_DATA)
        measured = measured or _sha384(event.data) == event.digests[_SHA384]
        events.append(RtmrEvent(event.register - 1, event.type, event.digests[_SHA384], event.data, measured))
    return tuple(events)


def replay(events: tuple[RtmrEvent, ...]) -> tuple[bytes, bytes, bytes, bytes]:
    """The values of RTMR0–3 after these events."""
    registers = [bytes(MEASUREMENT_BYTES)] * RTMR_COUNT
    for event in events:
        registers[event.register] = hashlib.sha384(registers[event.register] + event.digest).digest()
    return registers[0], registers[1], registers[2], registers[3]


def check_event_log(quote: TdxQuote, log: bytes) -> tuple[RtmrEvent, ...]:
    """Check that a log replays into all four registers of the quote, and return its events.

    Raises :class:`MalformedError` ``MALFORMED`` and :class:`RefusedError` ``MEASUREMENT``.
    """
    events = parse_event_log(log)
    for index, (replayed, quoted) in enumerate(zip(replay(events), quote.rtmrs, strict=True)):
        if not hmac.compare_digest(replayed, quoted):
            raise RefusedError(
                Reason.MEASUREMENT,
                f"the event log does not replay into RTMR{index}",
                expected=quoted.hex(),
                actual=replayed.hex(),
            )
    return events


def _sha384(data: bytes) -> bytes:
    return hashlib.sha384(data).digest()

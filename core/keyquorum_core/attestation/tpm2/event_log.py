"""Replays the event log of a PC's firmware into PCRs.

Linux provides the log as ``binary_bios_measurements``, in the TCG's crypto-agile form
(:mod:`~keyquorum_core.attestation.formats.tcg_event_log`). A PCR starts as zeros, but the last byte of PCR 0 is the
locality in the ``StartupLocality`` event.

The log is not signed: :func:`check_event_log` accepts it only if it replays into quoted PCRs. Even then, the data of an
event can only be trusted if :attr:`PcrEvent.data_is_measured`. An event's type must never be trusted, because the
sender of the log can change it.
"""

from __future__ import annotations

import hmac
import uuid
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from keyquorum_core.attestation.formats.tcg_event_log import (
    EV_ACTION,
    EV_EFI_ACTION,
    EV_EFI_GPT_EVENT,
    EV_EFI_GPT_EVENT2,
    EV_EFI_VARIABLE_BOOT2,
    EV_EFI_VARIABLE_DRIVER_CONFIG,
    EV_NO_ACTION,
    EV_OMIT_BOOT_DEVICE_EVENTS,
    EV_S_CRTM_VERSION,
    EV_SEPARATOR,
    VARIABLE,
    LoggedEvent,
    TcgEventLog,
)
from keyquorum_core.attestation.tpm2.structures import HASHES, HashAlgorithm, hash_by_id
from keyquorum_core.errors import Reason, RefusedError

_PCRS = 24
_FIRMWARE_PCRS = range(8)
"""The PCRs of a PC's firmware. The log determines their values even if it has no events for them."""

_HASHES_ITS_DATA = (
    EV_SEPARATOR,
    EV_ACTION,
    EV_S_CRTM_VERSION,
    EV_OMIT_BOOT_DEVICE_EVENTS,
    EV_EFI_VARIABLE_DRIVER_CONFIG,
    EV_EFI_GPT_EVENT,
    EV_EFI_ACTION,
    EV_EFI_VARIABLE_BOOT2,
    EV_EFI_GPT_EVENT2,
)
_SEPARATORS = (b"\0\0\0\0", b"\xff\xff\xff\xff")
"""The event data that ends the firmware's part of a PCR. Any other value reports a firmware error."""

_STARTUP_LOCALITY = b"StartupLocality\0"
_LOCALITIES = (0, 3, 4)
_SECURE_BOOT_PCR = 7
_SECURE_BOOT_NAME = "SecureBoot".encode("utf-16-le")
_SECURE_BOOT_VARIABLE = (  # vendor and characters in the name
    uuid.UUID("8be4df61-93ca-11d2-aa0d-00e098032b8c").bytes_le + (len(_SECURE_BOOT_NAME) // 2).to_bytes(8, "little")
)
_SECURE_BOOT_ON = _SECURE_BOOT_VARIABLE + (1).to_bytes(8, "little") + _SECURE_BOOT_NAME + b"\x01"
_DEBUGGER = frozenset(bank.digest(b"UEFI Debug Mode" + end) for bank in HASHES for end in (b"", b"\0"))
"""The digests that firmware extends PCR 7 with before it lets a debugger in (PC Client Firmware Profile, §3.3.4.8)."""


@dataclass(frozen=True, slots=True)
class PcrEvent:
    """One event that extended a PCR, with its digest for the requested bank."""

    pcr: int
    type: int
    digest: bytes
    data: bytes
    data_is_measured: bool
    """Whether the digest is over all of the data. This does not depend on the type."""


@dataclass(frozen=True, slots=True)
class EventLog:
    """A parsed log for one bank."""

    bank: HashAlgorithm
    locality: int
    """The locality at startup, from the ``StartupLocality`` event. 0 if there is none."""
    events: tuple[PcrEvent, ...]


def parse_event_log(log: bytes, bank: HashAlgorithm) -> EventLog:
    """Parse a log of at most 256 KiB for one bank.

    Raises :class:`MalformedError` ``MALFORMED``. Raises :class:`RefusedError` ``MEASUREMENT`` if a separator reports an
    error, or if an event's type requires the digest of its data, and the event has another digest.
    """
    parsed = TcgEventLog(log, "UEFI event log")
    sizes = parsed.digest_sizes
    if parsed.header_register != 0:
        raise parsed.malformed("wrong first event", "an event in PCR 0", f"PCR {parsed.header_register}")
    for algorithm, size in sizes.items():
        known = hash_by_id(algorithm)
        if known is not None and known.size != size:
            raise parsed.malformed("wrong digest size", f"{known.size} bytes for {known.name}", f"{size} bytes")
    if bank.id not in sizes:
        raise parsed.malformed(
            "it has no digests for the quoted bank", bank.name, ", ".join(f"{each:#06x}" for each in sizes)
        )
    events: list[PcrEvent] = []
    localities: set[int] = set()
    for event in parsed.events():
        if event.type == EV_NO_ACTION:  # these events do not extend a PCR
            if event.data[:16] == _STARTUP_LOCALITY:
                localities.add(_locality(parsed, event))
            continue
        if event.register >= _PCRS:
            raise parsed.malformed(f"wrong PCR in event {event.number}", f"0 … {_PCRS - 1}", event.register)
        _check_separator(event)
        parsed.check_digest(event, bank.id, bank.digest, _HASHES_ITS_DATA)
        digest = event.digests[bank.id]
        measured = hmac.compare_digest(bank.digest(event.data), digest)
        events.append(PcrEvent(event.register, event.type, digest, event.data, measured))
    if len(localities) > 1:
        raise parsed.malformed("several startup localities", "one", ", ".join(map(str, sorted(localities))))
    return EventLog(bank, max(localities, default=0), tuple(events))


def replay(log: EventLog) -> dict[int, bytes]:
    """The values of PCR 0 … 7, and of all other PCRs that the log extends, after its events."""
    size = log.bank.size
    pcrs = {index: bytes(size) for index in _FIRMWARE_PCRS}
    pcrs[0] = bytes(size - 1) + bytes([log.locality])
    for event in log.events:
        before = pcrs.get(event.pcr)
        if before is None:
            before = (b"\xff" if 17 <= event.pcr <= 22 else b"\0") * size  # PC Client PTP: locality 4 resets these
        pcrs[event.pcr] = log.bank.digest(before + event.digest)
    return pcrs


def check_event_log(log: bytes, bank: HashAlgorithm, pcrs: Mapping[int, bytes]) -> tuple[PcrEvent, ...]:
    """Check that a log replays into the quoted PCRs, and return the events of these PCRs in their order.

    This covers the quoted PCRs among 0 … 7, and other quoted PCRs that the log extends. There must be at least one.

    Raises :class:`MalformedError` ``MALFORMED`` and :class:`RefusedError` ``MEASUREMENT``.
    """
    parsed = parse_event_log(log, bank)
    replayed = replay(parsed)
    explained = sorted(replayed.keys() & pcrs.keys())
    if not explained:
        raise RefusedError(
            Reason.MEASUREMENT,
            "the event log does not cover any quoted PCR",
            expected="at least one",
            actual="none",
        )
    for index in explained:
        if not hmac.compare_digest(replayed[index], pcrs[index]):
            raise RefusedError(
                Reason.MEASUREMENT,
                f"the event log does not replay into PCR {index}",
                expected=pcrs[index].hex(),
                actual=replayed[index].hex(),
            )
    return tuple(event for event in parsed.events if event.pcr in pcrs)


def secure_boot(events: Iterable[PcrEvent]) -> bool | None:
    """Whether UEFI Secure Boot was on, from the events that :func:`check_event_log` returned. ``None`` if they do not
    tell.

    Only events in PCR 7 before its separator count, because later events are not from the firmware. If the variable was
    measured several times, every value must be on. Event types are ignored, because they are not measured: separator
    and variable are recognised by their measured data. If the data of an event before the separator is not what was
    measured, the result is ``None``, because the event could contain another value of the variable.

    A UEFI debugger can skip every check, so Secure Boot counts as off with one, also after the separator. Its event is
    recognised by the digest, which the sender of the log cannot change.
    """
    events = [event for event in events if event.pcr == _SECURE_BOOT_PCR]
    if any(event.digest in _DEBUGGER for event in events):
        return False
    said: list[bool] = []
    for event in events:
        if not event.data_is_measured:
            return None
        if event.data in _SEPARATORS:
            return all(said) if said else None
        name = event.data[VARIABLE.size : VARIABLE.size + len(_SECURE_BOOT_NAME)]
        if event.data.startswith(_SECURE_BOOT_VARIABLE) and name == _SECURE_BOOT_NAME:
            said.append(event.data == _SECURE_BOOT_ON)
    return None


def _check_separator(event: LoggedEvent) -> None:
    """Raises :class:`RefusedError` ``MEASUREMENT`` for a separator that reports an error."""
    if event.type == EV_SEPARATOR and event.data not in _SEPARATORS:
        raise RefusedError(
            Reason.MEASUREMENT,
            f"event {event.number} of the log is a separator that reports a firmware error",
            expected="4 bytes, all 0x00 or all 0xff",
            actual=event.data[:16].hex(),
        )


def _locality(log: TcgEventLog, event: LoggedEvent) -> int:
    data = event.data
    if len(data) != 17 or data[16] not in _LOCALITIES:
        raise log.malformed(
            f"wrong startup locality in event {event.number}", "0, 3 or 4 in one byte", data[16:].hex()[:16]
        )
    return data[16]

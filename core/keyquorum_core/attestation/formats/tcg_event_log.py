"""Reads event logs in the TCG's crypto-agile form, in which firmware lists everything that it has measured (PC Client
Platform Firmware Profile 1.06, §10).

A log has a header event in the SHA-1 form, which names the hash algorithms, and then events, little-endian::

    u32 register ‖ u32 type ‖ u32 count ‖ count × ( u16 algorithm ‖ digest ) ‖ u32 size ‖ data

Each event has one digest for every algorithm in the header. An event changes its register to H(register ‖ digest). The
callers know where the registers start, and which registers there are.

A log is not signed, but the registers are. So an event is trusted only if the log replays into signed registers. Even
then, an event's type and data are not proven by its digest. For some event types, the digest is defined over the data:
:meth:`TcgEventLog.check_digest` computes it again, and refuses a different one. For all other types (code, tables,
kernels), the data only describes what was measured, and must not be trusted.
"""

from __future__ import annotations

import hmac
import struct
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass

from keyquorum_core.errors import MalformedError, Reason, RefusedError

MAX_EVENT_LOG_BYTES = 256 << 10

EV_NO_ACTION = 0x3
EV_SEPARATOR = 0x4
EV_ACTION = 0x5
EV_S_CRTM_VERSION = 0x8
EV_OMIT_BOOT_DEVICE_EVENTS = 0x12
EV_EFI_VARIABLE_DRIVER_CONFIG = 0x80000001
EV_EFI_VARIABLE_BOOT = 0x80000002
EV_EFI_GPT_EVENT = 0x80000006
EV_EFI_ACTION = 0x80000007
EV_EFI_VARIABLE_BOOT2 = 0x8000000C
EV_EFI_GPT_EVENT2 = 0x8000000D
EV_EFI_VARIABLE_AUTHORITY = 0x800000E0

VARIABLE = struct.Struct("<16sQQ")
"""The start of ``UEFI_VARIABLE_DATA``: vendor GUID, characters in the name, bytes of the value. Name and value
follow."""

_HASHES_A_VARIABLE = (EV_EFI_VARIABLE_BOOT, EV_EFI_VARIABLE_AUTHORITY)
"""For these types, some firmware hashes the whole structure, and some only the variable's value."""
_MAX_EVENTS = 4096
_MAX_ALGORITHMS = 8
_MAX_DIGEST_BYTES = 64
_SPECIFICATION_ID = b"Spec ID Event03\0"
_FIRST = struct.Struct("<II20sI")  # register, type, SHA-1 digest, size
_SPECIFICATION = struct.Struct("<16sI4BI")  # signature, platform class, minor, major, errata, word size, algorithms


@dataclass(frozen=True, slots=True)
class LoggedEvent:
    """One event in a log. Nothing about it is checked except its form."""

    number: int
    """Its position in the log, starting with 1 after the header event."""
    register: int
    type: int
    digests: Mapping[int, bytes]
    """By ``TPM_ALG_ID``."""
    data: bytes


class TcgEventLog:
    """An event log of at most 256 KiB with a valid header. ``what`` names the log in errors.

    If ``padded``, the log is in a memory area of any size. It then ends where only filler (0x00 or 0xff) is left.

    Its methods raise :class:`MalformedError` ``MALFORMED``.
    """

    def __init__(self, log: bytes, what: str, *, padded: bool = False) -> None:
        self._log = log
        self._what = what
        self._filler = len(log)
        if padded and log[-1:] in (b"\0", b"\xff"):
            self._filler = len(log.rstrip(log[-1:]))
        self._check_size(self._filler)
        self.header_register, kind, digest, size = _FIRST.unpack(self._take(log, 0, _FIRST.size))
        if kind != EV_NO_ACTION or any(digest):
            raise self.malformed("wrong first event", "EV_NO_ACTION with a digest of zeros", f"type {kind:#x}")
        self.digest_sizes = self._specification(self._take(log, _FIRST.size, size))
        """Digest sizes in bytes, by ``TPM_ALG_ID``."""
        self._start = _FIRST.size + int(size)
        self.used = self._start
        """The size of the header and of the events that were read so far."""

    def malformed(self, what: str, expected: str, actual: object) -> MalformedError:
        return MalformedError(Reason.MALFORMED, f"{self._what}: {what}", expected=expected, actual=actual)

    def events(self) -> Iterator[LoggedEvent]:
        """The events after the header, each parsed when it is needed."""
        log, at, number = self._log, self._start, 0
        while at < self._filler:
            number += 1
            if number > _MAX_EVENTS:
                raise self.malformed("too many events", f"at most {_MAX_EVENTS}", "more")
            register, kind, count = struct.unpack("<III", self._take(log, at, 12))
            at, digests = self._digests(at + 12, count, number)
            (size,) = struct.unpack("<I", self._take(log, at, 4))
            self._check_size(at + 4 + size)
            data = self._take(log, at + 4, size)
            self.used = at = at + 4 + size
            yield LoggedEvent(number, register, kind, digests, data)

    def check_digest(
        self, event: LoggedEvent, algorithm: int, digest: Callable[[bytes], bytes], hashes_its_data: Collection[int]
    ) -> bool:
        """Whether an event's digest is over its data, or over the variable's value in the data.

        ``digest`` computes digests with ``algorithm``. ``hashes_its_data`` are the types whose digest must be over the
        data. Raises :class:`RefusedError` ``MEASUREMENT`` if the type requires this and the digest is another one.
        """
        if event.type not in hashes_its_data and event.type not in _HASHES_A_VARIABLE:
            return False
        actual, expected = event.digests[algorithm], digest(event.data)
        if event.type in _HASHES_A_VARIABLE and not hmac.compare_digest(expected, actual):
            expected = digest(self._variable_value(event))
        if not hmac.compare_digest(expected, actual):
            raise RefusedError(
                Reason.MEASUREMENT,
                f"the digest of event {event.number} in the log, of type {event.type:#x}, does not match its data",
                expected=expected.hex(),
                actual=actual.hex(),
            )
        return True

    def _specification(self, data: bytes) -> dict[int, int]:
        """Check the header's data. Returns the digest size of each algorithm."""
        signature, _, _, _, _, _, count = _SPECIFICATION.unpack(self._take(data, 0, _SPECIFICATION.size))
        if signature != _SPECIFICATION_ID or not 1 <= count <= _MAX_ALGORITHMS:
            raise self.malformed(
                "wrong specification event",
                f"{_SPECIFICATION_ID!r} and 1 … {_MAX_ALGORITHMS} algorithms",
                f"{signature!r} and {count} algorithms",
            )
        sizes: dict[int, int] = {}
        at = _SPECIFICATION.size
        for _ in range(count):
            algorithm, size = struct.unpack("<HH", self._take(data, at, 4))
            if algorithm in sizes or not 1 <= size <= _MAX_DIGEST_BYTES:
                raise self.malformed(
                    "wrong specification event",
                    f"each algorithm once, with digests of 1 … {_MAX_DIGEST_BYTES} bytes",
                    f"{algorithm:#06x} {'again' if algorithm in sizes else f'with {size} bytes'}",
                )
            sizes[algorithm] = size
            at += 4
        if len(data) != at + 1 + self._take(data, at, 1)[0]:
            raise self.malformed("wrong specification event", "vendor information up to its end", f"{len(data)} bytes")
        return sizes

    def _digests(self, at: int, count: int, number: int) -> tuple[int, dict[int, bytes]]:
        sizes = self.digest_sizes
        if count != len(sizes):
            raise self.malformed(f"wrong number of digests in event {number}", f"{len(sizes)}, as in the header", count)
        digests: dict[int, bytes] = {}
        for _ in range(count):
            (algorithm,) = struct.unpack("<H", self._take(self._log, at, 2))
            if algorithm not in sizes or algorithm in digests:
                raise self.malformed(
                    f"wrong digests in event {number}", "one for each algorithm in the header", f"{algorithm:#06x}"
                )
            digests[algorithm] = self._take(self._log, at + 2, sizes[algorithm])
            at += 2 + sizes[algorithm]
        return at, digests

    def _variable_value(self, event: LoggedEvent) -> bytes:
        """The variable's value in a ``UEFI_VARIABLE_DATA`` structure."""
        _, characters, size = VARIABLE.unpack(self._take(event.data, 0, VARIABLE.size))
        start = VARIABLE.size + 2 * int(characters)
        if start + size != len(event.data):
            raise self.malformed(
                f"wrong variable in event {event.number}", f"{start + size} bytes", f"{len(event.data)} bytes"
            )
        return event.data[start:]

    def _check_size(self, size: int) -> None:
        if size > MAX_EVENT_LOG_BYTES:
            raise self.malformed("too large", f"at most {MAX_EVENT_LOG_BYTES} bytes", f"{size} bytes")

    def _take(self, data: bytes, at: int, size: int) -> bytes:
        part = data[at : at + size]
        if len(part) != size:
            raise self.malformed(f"it is cut off after byte {at}", f"{size} bytes", f"{len(part)} bytes")
        return part

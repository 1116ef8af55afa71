"""Joins the firmware's event log with the log of a runtime that extends RTMR3 (docs/spec/evidence-tdx.md).

The result is one log in the firmware's form, so custodians need no parser for the runtimes' forms. Each digest is
computed from the event's contents.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator

from keyquorum_core.attestation.formats.tcg_event_log import MAX_EVENT_LOG_BYTES, TcgEventLog
from keyquorum_core.attestation.tdx.event_log import parse_event_log
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason, RefusedError

MAX_AREA_BYTES = 256 << 20
"""How much of a CCEL area is read from a file at most."""

_WHAT = "TDX runtime log"
_RTMR3 = 3
_EV_EVENT_TAG, _DSTACK = 0x6, 0x08000001
_EVENT = struct.Struct("<IIIH48sI")  # index, type, one digest, SHA-384, digest, size of the data


def joined_log(area: bytes, runtime: bytes = b"") -> bytes:
    """The log in a CCEL area without the filler, followed by the events of a log of dstack or Confidential Containers.

    Raises :class:`MalformedError`, and :class:`RefusedError` ``MEASUREMENT`` for an event with a wrong digest.
    """
    if len(runtime) > MAX_EVENT_LOG_BYTES:
        raise _malformed(f"at most {MAX_EVENT_LOG_BYTES} bytes", f"{len(runtime)} bytes")
    firmware = TcgEventLog(area, "TDX event log", padded=True)
    header = area[: firmware.used]
    list(firmware.events())
    return area[: firmware.used] + b"".join(
        _EVENT.pack(_RTMR3 + 1, kind, 1, 0x000C, hashlib.sha384(data).digest(), len(data)) + data
        for kind, data in _events(runtime, header)
    )


def _events(log: bytes, header: bytes) -> Iterator[tuple[int, bytes]]:
    """The type and the measured bytes of each event."""
    if log.startswith(b"INIT sha384/"):
        yield from ((_EV_EVENT_TAG, line) for line in log.split(b"\n") if line)
    elif log.lstrip().startswith(b"{"):
        for line in filter(bytes.strip, log.splitlines()):
            yield from _dstack(loads(line, _WHAT, max_depth=1))
    elif log.lstrip().startswith(b"["):
        for each in Fields({"events": loads(log, _WHAT, max_depth=2)}, _WHAT).list("events", max_items=4096):
            yield from _dstack(each)
    else:
        for event in parse_event_log(header + log):
            if event.register != _RTMR3:
                raise _malformed("events for RTMR3", f"one for RTMR{event.register}")
            _check_digest(event.data, event.digest)
            yield event.type, event.data


def _dstack(value: object) -> Iterator[tuple[int, bytes]]:
    fields = Fields(value, _WHAT)
    kind, digest = _DSTACK, b""
    if "imr" not in fields:
        payload = fields.base64("payload", min_bytes=0)
    elif fields.integer("imr", 0, _RTMR3) == _RTMR3:
        kind = fields.integer("event_type", 0, 0xFFFFFFFF)
        payload, digest = _hex(fields, "event_payload"), _hex(fields, "digest") if "digest" in fields else b""
    else:
        return  # dstack's list repeats the firmware's events
    name = fields.text("event", allow_empty=True)
    if "version" in fields and fields.integer("version", 1, 2) == 2:
        data = jcs.dumps({"name": name, "payload": payload.hex(), "type": kind})
    else:
        data = b":".join((kind.to_bytes(4, "little"), name.encode(), payload))
    if "preimage" in fields and _hex(fields, "preimage") != data:
        raise _malformed("the event's encoding as its preimage", "other bytes")
    fields.done()
    if digest:
        _check_digest(data, digest)
    yield kind, data


def _hex(fields: Fields, name: str) -> bytes:
    try:
        return bytes.fromhex(fields.text(name, max_length=MAX_EVENT_LOG_BYTES, allow_empty=True))
    except ValueError:
        raise _malformed(f"{name} in hex", "other text") from None


def _check_digest(data: bytes, digest: bytes) -> None:
    if hashlib.sha384(data).digest() != digest:
        raise RefusedError(
            Reason.MEASUREMENT,
            "the digest of a runtime event does not match its data",
            expected=hashlib.sha384(data).hexdigest(),
            actual=digest[:64].hex(),
        )


def _malformed(expected: str, actual: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"the {_WHAT} cannot be read", expected=expected, actual=actual)

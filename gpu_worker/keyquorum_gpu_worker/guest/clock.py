"""Keeps the guest's date close to that of an NTP server (SNTP, RFC 4330), so that custodians' nonces stay valid.

The host can forge the server's answers, just as it chooses the date at boot. So this client only steps the date. An NTP
daemon would also change the clock's rate, and with it ``CLOCK_BOOTTIME``, which decides when a lease expires.
"""

from __future__ import annotations

import json
import os
import secrets
import socket
import struct
import time
from collections.abc import Callable

from keyquorum_core.errors import MalformedError, Reason

_PACKET = struct.Struct("!BB22x8sQQ")  # flags, stratum, and the origin, receive and transmit timestamps
_REQUEST = 4 << 3 | 3  # version 4, from a client
_FROM_SERVER, _UNSYNCHRONISED = 4, 3
_UNIX_EPOCH = 2_208_988_800
_ERA = 1 << 32
_TOLERANCE = 0.5
_TIMEOUT, _ATTEMPTS, _INTERVAL = 2, 3, 300


def keep_clock(server: str) -> None:
    """Correct the date now, and leave behind a process that does so every five minutes."""
    _report(correct_clock(server))
    if child := os.fork():
        os.waitpid(child, 0)
        return
    try:
        if not os.fork():  # process 1 adopts it, so the worker has no child that it did not start
            while True:
                time.sleep(_INTERVAL)
                _report(correct_clock(server))
    finally:
        os._exit(0)


def _step(seconds: float) -> None:
    time.clock_settime(time.CLOCK_REALTIME, time.time() + seconds)


def correct_clock(server: str, port: int = 123, step: Callable[[float], None] = _step) -> dict[str, object]:
    """Step the date if it differs from the server's. Returns the event for the console, which is empty if it was right.

    A failure does not stop the guest, because the date from its boot is usually good for days.
    """
    for _ in range(_ATTEMPTS):
        try:
            offset = _measure_offset(server, port)
            if abs(offset) < _TOLERANCE:
                return {}
            step(offset)
        except (OSError, MalformedError) as error:
            failure = str(error)
        else:
            return {"event": "clock corrected", "server": server, "seconds": round(offset, 1)}
    return {"event": "clock not synchronised", "server": server, "reason": failure}


def parse_answer(packet: bytes, nonce: bytes) -> tuple[float, float]:
    """The unix times at which the server received the request and answered it. Raises :class:`MalformedError`."""
    if len(packet) < _PACKET.size:
        raise MalformedError(Reason.MALFORMED, "the time server's answer is too short")
    flags, stratum, origin, received, sent = _PACKET.unpack_from(packet)
    if flags & 7 != _FROM_SERVER or origin != nonce:
        raise MalformedError(Reason.MALFORMED, "the time server's answer does not belong to the request")
    if flags >> 6 == _UNSYNCHRONISED or not 1 <= stratum <= 15 or not received or not sent:
        raise MalformedError(Reason.MALFORMED, "the time server does not know the time, or refuses to tell it")
    return _unix_time(received), _unix_time(sent)


def _measure_offset(server: str, port: int) -> float:
    """The seconds by which the server's clock is ahead of the guest's."""
    family, kind, _, _, address = socket.getaddrinfo(server, port, type=socket.SOCK_DGRAM)[0]
    nonce = secrets.token_bytes(8)  # the server repeats the request's transmit timestamp, whatever it is
    with socket.socket(family, kind) as connection:
        connection.settimeout(_TIMEOUT)
        connection.connect(address)
        asked_at = time.time()
        connection.send(struct.pack("!B39x8s", _REQUEST, nonce))
        packet = connection.recv(_PACKET.size)
        answered_at = time.time()
    received, sent = parse_answer(packet, nonce)
    return ((received - asked_at) + (sent - answered_at)) / 2


def _unix_time(timestamp: int) -> float:
    """NTP's seconds wrap around in 2036. This reads them as a date between 1970 and 2106."""
    return (timestamp / _ERA - _UNIX_EPOCH) % _ERA


def _report(event: dict[str, object]) -> None:
    if event:
        print(json.dumps(event), flush=True)

"""Sends requests to the kernel over netlink (``linux/netlink.h``)."""

from __future__ import annotations

import os
import socket
import struct

_REQUEST_WITH_ACK = 0x1 | 0x4
_ERROR = 2
_NESTED = 0x8000
_HEADER = struct.Struct("=IHHII")


def attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def nested(kind: int, *attributes: bytes) -> bytes:
    return attribute(kind | _NESTED, b"".join(attributes))


def request(channel: socket.socket, kind: int, body: bytes, flags: int = 0) -> bytes:
    """Returns the body of the answer, if there is one before the acknowledgement. Raises :class:`OSError`."""
    channel.send(_HEADER.pack(_HEADER.size + len(body), kind, _REQUEST_WITH_ACK | flags, 0, 0) + body)
    answer = b""
    while True:
        message, (sender, _) = channel.recvfrom(1 << 16)
        if sender != 0:  # another process poses as the kernel
            continue
        if _HEADER.unpack_from(message)[1] != _ERROR:
            answer = message[_HEADER.size :]
        elif code := -struct.unpack_from("=i", message, _HEADER.size)[0]:
            raise OSError(code, os.strerror(code))  # the rest of the message repeats the request, with its keys
        else:
            return answer

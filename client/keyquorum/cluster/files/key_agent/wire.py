"""Where a keeper's socket is, who may use it, and its messages: lists of byte strings."""

from __future__ import annotations

import hashlib
import os
import socket
import stat
import struct
from pathlib import Path
from typing import Final

from keyquorum_core.errors import MalformedError, Reason

MAX_MESSAGE: Final = 64 << 20
_MAX_FIELDS: Final = 8
_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred: process, user, group


def folder() -> Path:
    """The folder with this user's sockets."""
    base = os.environ.get("XDG_RUNTIME_DIR", "")
    # After `su`, the variable may still name the folder of another user.
    if os.path.isabs(base) and os.path.isdir(base) and os.stat(base).st_uid == os.geteuid():
        return Path(base, "keyquorum")
    return usual_folders()[0]


def usual_folders() -> list[Path]:
    """The folder of a session without ``XDG_RUNTIME_DIR``, as under cron, and that of a login with systemd."""
    user = os.geteuid()
    return [Path(f"/tmp/keyquorum-{user}"), Path(f"/run/user/{user}/keyquorum")]  # noqa: S108 - see is_private


def is_private(place: Path) -> bool:
    """Whether this is a real folder that only this user can enter. Another user could have made it first."""
    try:
        found = place.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and not found.st_mode & 0o077


def socket_for(key_file: bytes) -> Path:
    """The socket for a key file with this content."""
    return folder() / f"{hashlib.sha256(key_file).hexdigest()[:32]}.v1"


def is_own(connection: socket.socket) -> bool:
    """Whether the kernel says that the other end belongs to this user."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return bool(_CREDENTIALS.unpack(credentials)[1] == os.geteuid())


def encode(*fields: bytes) -> bytes:
    return b"".join(len(each).to_bytes(4, "big") + each for each in fields)


def decode(message: bytes) -> list[bytes]:
    """The fields of a message. Raises :class:`MalformedError`."""
    fields: list[bytes] = []
    at = 0
    while at < len(message) or not fields:
        end = at + 4 + int.from_bytes(message[at : at + 4], "big")
        if end > len(message) or len(fields) == _MAX_FIELDS:
            raise MalformedError(Reason.MALFORMED, "a message of a key agent is invalid")
        fields.append(message[at + 4 : end])
        at = end
    return fields


def send(connection: socket.socket, *fields: bytes) -> None:
    """Raises :class:`OSError`, and :class:`MalformedError` (``TOO_LARGE``)."""
    message = encode(*fields)
    _check_size(len(message))
    connection.sendall(encode(message), socket.MSG_NOSIGNAL)


def receive(connection: socket.socket) -> list[bytes]:
    """Raises :class:`OSError`, also if the other end has closed, and :class:`MalformedError`."""
    size = int.from_bytes(_exactly(connection, 4), "big")
    _check_size(size)
    return decode(_exactly(connection, size))


def _check_size(size: int) -> None:
    if size > MAX_MESSAGE:
        raise MalformedError(
            Reason.TOO_LARGE, "this is too large for a key agent", expected=f"at most {MAX_MESSAGE} bytes", actual=size
        )


def _exactly(connection: socket.socket, size: int) -> bytes:
    data = bytearray()
    while len(data) < size:
        if not (part := connection.recv(min(size - len(data), 1 << 20))):
            raise ConnectionResetError
        data += part
    return bytes(data)

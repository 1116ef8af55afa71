"""Parses addresses, and chooses a free port for a server that starts later.

The system could also choose a free port, but it takes one from its ephemeral range. Any client on the machine could
then get the same port before the server starts. Ports below this range are only used by programs that ask for them by
number.
"""

from __future__ import annotations

import re
import secrets
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Final

from keyquorum_core.encoding.setting_fields import TEXT, Setting
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, UnavailableError

_ADDRESS: Final = re.compile(r"(?:\[[0-9a-fA-F:]{2,45}\]|[A-Za-z0-9.-]{1,253}):[0-9]{1,5}")
_LOWEST: Final = 10_240
_EPHEMERAL: Final = 32_768  # the default of Linux; the range of IANA begins at a higher port
_TRIES: Final = 64

_draw: Callable[[int], int] = secrets.randbelow
"""Draws the number of the port to try. Tests replace it, so that two of their processes never try the same port."""


def parse_address(text: str, what: str) -> tuple[str, int]:
    """Read ``host:port``. An IPv6 address must be in brackets. Raises :class:`MalformedError`."""
    host, _, port = text.rpartition(":")
    if not _ADDRESS.fullmatch(text) or int(port) > 65535:
        raise MalformedError(Reason.MALFORMED, f"{what} is not an address", expected="host:port", actual=text[:80])
    return host, int(port)


def address_setting(*, allow_empty: bool = False) -> Setting:
    """The kind of a setting whose value is ``host:port``."""

    def read(fields: Fields, name: str) -> str:
        address = fields.text(name, max_length=300, allow_empty=allow_empty)
        if address:
            parse_address(address, f"{fields.what}: {name}")
        return address

    return TEXT.read_by(read)


def choose_port(host: str = "127.0.0.1") -> int:
    """Choose a port of ``host`` that is free now and below the ephemeral range. An IPv6 address has no brackets here.

    Raises :class:`UnavailableError` if the address does not belong to this machine, or if no free port was found.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    highest = max(_first_ephemeral(), _LOWEST + 1)
    why = ""
    for _ in range(_TRIES):
        port = _LOWEST + _draw(highest - _LOWEST)
        try:
            with socket.socket(family) as probe:
                probe.bind((host, port))
        except OSError as error:
            why = error.strerror or str(error)
            continue
        return port
    raise UnavailableError(Reason.UNAVAILABLE, f"there is no free port at {host}", actual=why)


def _first_ephemeral() -> int:
    try:
        return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    except (OSError, ValueError, IndexError):
        return _EPHEMERAL

"""The link to a coordinator's board. It keeps strangers away from the board; it makes nothing there trustworthy."""

from __future__ import annotations

import base64
import re
from dataclasses import dataclass, field
from typing import Final

from keyquorum_core.encoding.names import CLUSTER
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason

_LINK: Final = re.compile(
    rf"keyquorum://((?:\[[0-9a-fA-F:]{{2,45}}\]|[A-Za-z0-9.-]{{1,253}}):([0-9]{{1,5}}))/({CLUSTER.pattern})/([a-z2-7]{{64}})"
)


def pin_of(certificate: bytes) -> bytes:
    """The 16 bytes by which a link names the board's TLS certificate (DER)."""
    return H("keyquorum/v1/board-certificate", certificate)[:16]


@dataclass(frozen=True, slots=True)
class BoardLink:
    """``address`` is the board's ``host:port``. ``invitation`` has 20 bytes, which only the board reads."""

    address: str
    cluster: str
    pin: bytes
    invitation: bytes = field(repr=False)

    @property
    def successors_ticket(self) -> str:
        """The ``ticket`` of a coordinator that replaces a lost one and has this board. No secret has this digest."""
        return (self.pin + bytes(16)).hex()

    def encode(self) -> str:
        check = H("keyquorum/v1/link", self.address.encode(), self.cluster.encode(), self.pin, self.invitation)[:4]
        code = base64.b32encode(self.pin + self.invitation + check).decode().lower()
        return f"keyquorum://{self.address}/{self.cluster}/{code}"

    @staticmethod
    def parse(text: str) -> BoardLink:
        """Raises :class:`MalformedError`. The checksum covers the address, so a mistyped host is never contacted."""
        found = _LINK.fullmatch(text.strip())
        if found and int(found[2]) <= 65535:
            code = base64.b32decode(found[4].upper())
            link = BoardLink(found[1], found[3], code[:16], code[16:36])
            if link.encode() == found[0]:
                return link
        raise MalformedError(
            Reason.MALFORMED,
            "the link has a typing error, or is incomplete",
            expected="keyquorum://HOST:PORT/CLUSTER/ and 64 characters",
            next_step="Copy it again. The coordinator's admin gets one with `keyquorum-coordinator link`.",
        )

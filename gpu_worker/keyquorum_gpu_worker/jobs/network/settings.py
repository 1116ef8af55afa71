"""The section ``[nodes]`` of worker.toml, and the endpoints at which WireGuard's packets arrive."""

from __future__ import annotations

import os
import re
import socket
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address

from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason

ADDRESS_VARIABLE, PORTS_VARIABLE = "KEYQUORUM_NODE_ADDRESS", "KEYQUORUM_NODE_PORTS"
_ENDPOINT = re.compile(r"(?:([0-9.]{7,15})|\[([0-9a-fA-F:.]{2,45})\]):([0-9]{1,5})")
_PORTS = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?")
_MOST_PORTS = 1024


@dataclass(frozen=True, slots=True)
class Endpoint:
    address: IPv4Address | IPv6Address
    port: int

    def __str__(self) -> str:
        return f"{self.address}:{self.port}" if self.address.version == 4 else f"[{self.address}]:{self.port}"

    @staticmethod
    def parse(text: str) -> Endpoint:
        """Only numbers pass: the text becomes a line of WireGuard's configuration. Raises :class:`MalformedError`."""
        refusal = MalformedError(
            Reason.MALFORMED, "a rank's endpoint is not valid", expected="IP-ADDRESS:PORT", actual=ascii(text[:80])
        )
        found = _ENDPOINT.fullmatch(text)
        if not found or not 0 < int(found[3]) < 65536:
            raise refusal
        try:
            return Endpoint(IPv4Address(found[1]) if found[1] else IPv6Address(found[2]), int(found[3]))
        except ValueError:
            raise refusal from None


@dataclass(frozen=True, slots=True)
class NetworkSettings:
    address: str = ""
    """The IP address or name at which other workers reach this one. Empty means the one that leads to ``towards``."""
    towards: str = "127.0.0.1"
    """The coordinator's host."""
    ports: range = range(51820, 51884)
    """Each rank takes the first free one of these UDP ports."""
    mtu: int = 1420
    silence_seconds: float = 30
    """The link counts as cut when a rank was not heard for this long."""
    wanted: bool = False
    """Whether the admin has set something. Only then is it a fault if this machine cannot make such a network."""

    @staticmethod
    def read(section: Fields | None, coordinator: str) -> NetworkSettings:
        """The environment's variables come before the section. Raises :class:`MalformedError`."""
        usual = NetworkSettings()
        address, ports, mtu, silence = "", "", usual.mtu, usual.silence_seconds
        if section is not None:
            address = section.text("address", max_length=253) if "address" in section else ""
            ports = section.text("ports", max_length=11) if "ports" in section else ""
            mtu = section.integer("mtu", minimum=1280, maximum=9000) if "mtu" in section else mtu
            if "silence_seconds" in section:
                silence = section.integer("silence_seconds", minimum=3, maximum=3600)
            section.done()
        ports = os.environ.get(PORTS_VARIABLE) or ports
        return NetworkSettings(
            address=os.environ.get(ADDRESS_VARIABLE) or address,
            towards=coordinator.rpartition(":")[0].strip("[]"),
            ports=_ports(ports) if ports else usual.ports,
            mtu=mtu,
            silence_seconds=silence,
            wanted=section is not None or bool(ports or os.environ.get(ADDRESS_VARIABLE)),
        )

    def own_address(self) -> IPv4Address | IPv6Address:
        """This may ask DNS, but sends nothing else. Raises :class:`OSError`."""
        try:
            found = socket.getaddrinfo(self.address or self.towards, 9, type=socket.SOCK_DGRAM)
        except UnicodeError as error:
            raise OSError(f"not a host name: {error}") from None
        family, kind, _, _, target = min(found, key=lambda each: each[0] != socket.AF_INET)
        if not self.address:
            with socket.socket(family, kind) as probe:
                probe.connect(target)
                target = probe.getsockname()
        address = ip_address(str(target[0]).partition("%")[0])
        if address.is_unspecified or address.is_multicast:
            raise OSError(f"{address} is not the address of one machine")
        return address


def _ports(text: str) -> range:
    found = _PORTS.fullmatch(text)
    ports = range(int(found[1]), int(found[2] or found[1]) + 1) if found else range(0)
    if not 0 < len(ports) <= _MOST_PORTS or ports[0] < 1024 or ports[-1] > 65535:
        raise MalformedError(
            Reason.MALFORMED,
            f"bad `ports` in [nodes] of worker.toml, or in {PORTS_VARIABLE}",
            expected=f"at most {_MOST_PORTS} ports from 1024 to 65535, such as 51820 or 51820-51883",
            actual=ascii(text[:40]),
        )
    return ports

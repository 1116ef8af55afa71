"""The section ``[nodes]`` of worker.toml, and the endpoints at which WireGuard's packets arrive."""

from __future__ import annotations

import os
import re
import socket
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Annotated

from keyquorum_core.encoding.setting_fields import integer, take_given, text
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
    address: Annotated[str, text(253)] = ""
    """The IP address or name at which the other workers of a job reach this one. ``KEYQUORUM_NODE_ADDRESS`` replaces
    it. Default: the address that leads to the coordinator."""
    towards: str = "127.0.0.1"
    """The coordinator's host."""
    ports: Annotated[range, text(11)] = range(51820, 51884)
    """UDP ports; each running rank takes the first free one. ``KEYQUORUM_NODE_PORTS`` replaces it. Default:
    ``"51820-51883"``."""
    mtu: Annotated[int, integer(1280, 9000)] = 1420
    """The largest packet inside the tunnel: the network's MTU minus 80."""
    silence_seconds: Annotated[float, integer(3, 3600)] = 30
    """After this time without a packet from another rank, the link counts as cut."""
    wanted: bool = False
    """Whether the admin has set something. Only then is it a fault if this machine cannot make such a network."""

    @staticmethod
    def read(section: Fields | None, coordinator: str) -> NetworkSettings:
        """The environment's variables come before the section. Raises :class:`MalformedError`."""
        given = {}
        if section is not None:
            given = take_given(NetworkSettings, section)
            section.done()
        for name, variable in (("address", ADDRESS_VARIABLE), ("ports", PORTS_VARIABLE)):
            if value := os.environ.get(variable):
                given[name] = value
        if "ports" in given:
            given["ports"] = _ports(given["ports"])
        towards = coordinator.rpartition(":")[0].strip("[]")
        return NetworkSettings(**given, towards=towards, wanted=section is not None or bool(given))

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

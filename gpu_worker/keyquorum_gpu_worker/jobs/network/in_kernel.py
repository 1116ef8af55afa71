"""Configures the kernel's WireGuard (``linux/wireguard.h``). This needs CAP_NET_ADMIN on the machine's network."""

from __future__ import annotations

import contextlib
import socket
import struct

from keyquorum_gpu_worker.jobs.network.layout import INTERFACE
from keyquorum_gpu_worker.jobs.network.netlink import attribute, nested, request
from keyquorum_gpu_worker.jobs.network.settings import Endpoint

_CONTROLLER, _GET_FAMILY, _FAMILY_ID, _FAMILY_NAME = 16, 3, 1, 2
_SET_DEVICE = 1
_NAME, _PRIVATE_KEY, _FLAGS, _LISTEN_PORT, _PEERS = 2, 3, 5, 6, 8  # WGDEVICE_A_…
_PUBLIC_KEY, _PRESHARED_KEY, _ENDPOINT, _ALLOWED = 1, 2, 4, 9  # WGPEER_A_…
_FAMILY, _ADDRESS, _PREFIX = 1, 2, 3  # WGALLOWEDIP_A_…
_REPLACE_PEERS = 1


class KernelDevice:
    """``channel`` is a generic netlink socket in the interface's namespace. All methods raise :class:`OSError`."""

    name = "the kernel's WireGuard"

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        asked = struct.pack("=BBxx", _GET_FAMILY, 1) + attribute(_FAMILY_NAME, b"wireguard\0")
        answer, position = request(channel, _CONTROLLER, asked), 4
        while (head := struct.unpack_from("=HH", answer, position))[1] != _FAMILY_ID:
            position += head[0] + -head[0] % 4
        (self._family,) = struct.unpack_from("=H", answer, position + 4)

    def listen(self, port: int) -> None:
        self._set(attribute(_LISTEN_PORT, struct.pack("=H", port)))

    def set_key(self, private_key: bytes) -> None:
        self._set(attribute(_PRIVATE_KEY, private_key))

    def add_peer(self, public_key: bytes, preshared_key: bytes, endpoint: Endpoint, address: str) -> None:
        port = struct.pack("!H", endpoint.port)
        if endpoint.address.version == 4:
            place = struct.pack("=H2s4s8x", socket.AF_INET, port, endpoint.address.packed)
        else:
            place = struct.pack("=H2s4x16s4x", socket.AF_INET6, port, endpoint.address.packed)
        allowed = nested(
            0,
            attribute(_FAMILY, struct.pack("=H", socket.AF_INET)),
            attribute(_ADDRESS, socket.inet_aton(address)),
            attribute(_PREFIX, bytes([32])),
        )
        keys = attribute(_PUBLIC_KEY, public_key), attribute(_PRESHARED_KEY, preshared_key)
        self._set(nested(_PEERS, nested(0, *keys, attribute(_ENDPOINT, place), nested(_ALLOWED, allowed))))

    def ended(self) -> bool:
        return False

    def close(self) -> None:
        """Erase the keys now. The kernel removes the interface later, with its namespace."""
        with contextlib.suppress(OSError):
            self._set(attribute(_FLAGS, struct.pack("=I", _REPLACE_PEERS)), attribute(_PRIVATE_KEY, bytes(32)))

    def _set(self, *attributes: bytes) -> None:
        head = struct.pack("=BBxx", _SET_DEVICE, 1) + attribute(_NAME, INTERFACE.encode() + b"\0")
        request(self._channel, self._family, head + b"".join(attributes))

"""Connects the guest to its network, with the volume's address or by DHCP. It never asks a metadata service."""

from __future__ import annotations

import socket
from pathlib import Path

from keyquorum_core.errors import Reason, StateError
from keyquorum_gpu_worker.guest.programs import BUSYBOX, run, wait_for
from keyquorum_gpu_worker.guest.volume import DHCP, Volume

LEASE_SCRIPT = "/usr/sbin/dhcp-lease"
_FAILURE = "the network cannot be set up"


def connect(volume: Volume) -> None:
    """Raises :class:`StateError` without a network card, and :class:`UnavailableError`."""
    name = volume.settings["name"][:64]
    socket.sethostname(name)
    Path("/run/hosts").write_text(f"127.0.0.1 localhost {name}\n::1 localhost\n")
    found = wait_for(cards)
    if not found:
        raise StateError(
            Reason.NOT_FOUND, "the machine has no network card", next_step="Use one that docs/spec/guest.md lists."
        )
    card = found[0]
    _ip("link", "set", "lo", "up")
    _ip("link", "set", card, "up")
    if volume.address == DHCP:
        run(BUSYBOX, *dhcp_client(card), failure=_FAILURE, next_step="Start a DHCP server, or give `volume` --address.")
        return
    _ip("address", "add", volume.address, "dev", card)
    if volume.gateway:
        _ip("route", "add", "default", "via", volume.gateway)
    Path("/run/resolv.conf").write_text(f"nameserver {volume.dns}\n" if volume.dns else "")


def cards(root: Path = Path("/")) -> list[str]:
    """The names of the network cards that can get an address."""
    drivers = {each.parents[1].name: each.readlink().name for each in root.glob("sys/class/net/*/device/driver")}
    if any(root.glob("sys/bus/vmbus/devices/*")):
        # Azure pairs an accelerated card with Hyper-V's own. Only the latter may have the address.
        return sorted(name for name, driver in drivers.items() if driver == "hv_netvsc")
    return sorted(drivers)


def dhcp_client(card: str) -> list[str]:
    """BusyBox's arguments. The client returns with the first lease, or fails after a minute. Its child renews."""
    asked = ["-o", "-O", "subnet", "-O", "router", "-O", "dns", "-O", "mtu"]
    return ["udhcpc", "-i", card, "-s", LEASE_SCRIPT, "-n", "-t", "20", "-T", "3", *asked]


def _ip(*arguments: str) -> None:
    run(BUSYBOX, "ip", *arguments, failure=_FAILURE, next_step="Check the volume's address and gateway.")

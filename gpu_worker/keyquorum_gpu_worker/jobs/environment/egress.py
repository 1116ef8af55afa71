"""Relays a job's TCP connections to the destinations that its manifest lists.

In the job, each listed name resolves to an address of the job's own loopback. The worker listens there and connects
each caller with that one destination. So the job cannot ask for another destination, needs no proxy settings, and makes
no DNS queries. The worker does not read the bytes; TLS is between the job and the destination.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address

Networks = Sequence[IPv4Network | IPv6Network]
Note = Callable[[str, Mapping[str, str | int]], None]

_MOST_CONNECTIONS = 16
_CONNECT_SECONDS = 30
_REPORT_SECONDS = 10
_GLOBAL_UNICAST = IPv6Network("2000::/3")
_NAT64 = IPv6Network("64:ff9b::/96")
_CLOUD_SERVICES = (
    IPv4Network("169.254.0.0/16"),  # metadata, credentials, DNS and time of AWS, Azure, Google and others
    IPv4Network("168.63.129.16/32"),  # Azure's host agent, which has a public address
    IPv4Network("100.100.100.200/32"),  # metadata of Alibaba Cloud
    IPv6Network("fd00:ec2::/32"),  # AWS
    IPv6Network("fd20:ce::/32"),  # Google
    IPv6Network("fe80::/10"),
)


def is_permitted(text: str, networks: Networks) -> bool:
    """Whether a job may connect to this address. The host controls DNS, and can answer with any address."""
    address = ip_address(text)
    forms = [address]
    public = address.is_global and not address.is_multicast
    if isinstance(address, IPv6Address):  # other ranges can contain a private IPv4 address
        public = public and address in _GLOBAL_UNICAST and address.sixtofour is None
        translated = IPv4Address(address.packed[-4:]) if address in _NAT64 else None
        forms += filter(None, (address.ipv4_mapped, address.sixtofour, translated))
    # These hand out the machine's credentials, so not even a wide range in `networks` permits them.
    if any(form in service for form in forms for service in _CLOUD_SERVICES):
        return False
    return public or any(address in network for network in networks)


class Relay:
    """The proxy for one ``name:port``. The name must resolve to a public address, or to one in ``networks``."""

    def __init__(self, destination: str, networks: Networks, note: Note) -> None:
        self._destination = destination
        self._networks = networks
        self._note = note
        self._lock = threading.Lock()
        self._slots = threading.Semaphore(_MOST_CONNECTIONS)
        self._open: set[socket.socket] = set()
        self._closed = False
        self._totals = dict.fromkeys(("connections", "failed", "sent_bytes", "received_bytes"), 0)
        self._error = ""
        self._report_at = 0.0

    def serve(self, listener: socket.socket) -> None:
        """Take over the socket at which the job's connections arrive. This returns at once."""
        threading.Thread(target=self._accept, args=[listener], daemon=True).start()

    def close(self) -> None:
        """End all connections, and report the totals."""
        with self._lock:
            self._closed = True
            _shut(*self._open)
            self._report()

    @contextlib.contextmanager
    def _holding(self, held: socket.socket) -> Iterator[socket.socket]:
        with held:
            with self._lock:
                if self._closed:
                    raise ConnectionAbortedError("the job has ended")
                self._open.add(held)
            try:
                yield held
            finally:
                with self._lock:
                    self._open.remove(held)

    def _accept(self, listener: socket.socket) -> None:
        with contextlib.suppress(OSError), self._holding(listener):
            while self._slots.acquire():
                threading.Thread(target=self._relay, args=[listener.accept()[0]], daemon=True).start()

    def _relay(self, caller: socket.socket) -> None:
        with contextlib.suppress(OSError), self._holding(caller), self._holding(self._connect()) as remote:
            back = threading.Thread(target=self._copy, args=[remote, caller, "received_bytes"], daemon=True)
            back.start()
            self._copy(caller, remote, "sent_bytes")
            back.join()
        self._slots.release()

    def _connect(self) -> socket.socket:
        """Connects to an address that was checked, so that a second DNS answer cannot change it."""
        name, port = self._destination.split(":")
        failure = OSError("the name has no public address, and none in the worker's egress_networks")
        try:
            addresses = _resolve(name)
        except OSError as error:
            addresses, failure = [], error
        for address in filter(self._permitted, addresses):
            try:
                remote = socket.create_connection((address, int(port)), _CONNECT_SECONDS)
            except OSError as error:
                failure = error
            else:
                remote.settimeout(None)
                self._count("connections", 1)
                return remote
        self._error = str(failure)
        self._count("failed", 1)
        raise failure

    def _permitted(self, text: str) -> bool:
        return is_permitted(text, self._networks)

    def _copy(self, source: socket.socket, sink: socket.socket, total: str) -> None:
        try:
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                self._count(total, len(data))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            _shut(source, sink)

    def _count(self, total: str, amount: int) -> None:
        with self._lock:
            self._totals[total] += amount
            if time.monotonic() >= self._report_at and not self._closed:
                self._report()

    def _report(self) -> None:
        self._report_at = time.monotonic() + _REPORT_SECONDS
        error = {"error": self._error} if self._error else {}
        self._note("egress", {"destination": self._destination, **self._totals, **error})


def _resolve(name: str) -> list[str]:
    if name.endswith(".localhost"):  # RFC 6761, section 6.3
        return ["127.0.0.1"]
    return [str(found[4][0]) for found in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)]


def _shut(*sockets: socket.socket) -> None:
    for each in sockets:
        with contextlib.suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)

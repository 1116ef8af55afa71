"""A company's proxy and load balancers, on loopback. They connect only to the ports that the test names."""

import contextlib
import itertools
import os
import re
import select
import socket
import socketserver
import ssl
import threading
from dataclasses import dataclass, field

from keyquorum_runtime.tls.certificates import self_signed

OUTSIDE = "127.0.0.2"
"""Nothing listens at this address. The proxy connects to 127.0.0.1 in its place."""


def without_proxies(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@dataclass
class Middlebox:
    address: str = ""
    seen: list = field(default_factory=list)
    open: set = field(default_factory=set)

    def cut(self):
        """End all connections, like a firewall that has lost its state."""
        for each in list(self.open):
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def _listening(handle):
    box = Middlebox()

    def handler(connection, *_):
        box.open.add(connection)
        with contextlib.suppress(OSError):
            handle(connection, box)
        box.open.discard(connection)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), handler) as server:
        box.address = f"127.0.0.1:{server.server_address[1]}"
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield box
        finally:
            server.shutdown()
            box.cut()


def _relay(caller, port, greeting=b""):
    with socket.create_connection(("127.0.0.1", port)) as server:
        caller.sendall(greeting)
        for each in (caller, server):
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while True:
            for source in select.select([caller, server], [], [])[0]:
                if not (data := source.recv(65536)):
                    return
                (server if source is caller else caller).sendall(data)


def proxy_to(*ports, credentials=b""):
    """An HTTP proxy. ``seen`` has the heads of its requests."""

    def handle(connection, box):
        head = b""
        while not head.endswith(b"\r\n\r\n") and (piece := connection.recv(1)):
            head += piece
        box.seen.append(head)
        wanted = re.match(rb"CONNECT 127\.0\.0\.2:(\d+) ", head)
        if credentials not in head:
            connection.sendall(b"HTTP/1.1 407 Who are you\r\n\r\n")
        elif not wanted or int(wanted[1]) not in ports:
            connection.sendall(b"HTTP/1.1 403 Forbidden\r\n\r\n")
        else:
            _relay(connection, int(wanted[1]), b"HTTP/1.1 200 OK\r\n\r\n")

    return _listening(handle)


def balancer_of(*ports):
    """A load balancer that passes TLS through, to each port in turn."""
    turns = itertools.cycle(ports)
    return _listening(lambda connection, box: _relay(connection, next(turns)))


def ingress(folder, protocols=("h2",)):
    """A load balancer that ends TLS with a certificate of its own. ``seen`` has the server names that callers sent."""
    own = self_signed("company", "ingress", "front", now=0, days=36500)
    (folder / "ingress.pem").write_bytes(own.certificate + own.key)

    def handle(connection, box):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(folder / "ingress.pem")
        context.set_alpn_protocols(protocols)
        context.sni_callback = lambda _, name, __: box.seen.append(name)
        with context.wrap_socket(connection.dup(), server_side=True) as ended:
            ended.recv(1)

    return _listening(handle)


def web_server():
    """A server that speaks HTTP without TLS."""

    def handle(connection, box):
        connection.recv(65536)
        connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        connection.recv(1)

    return _listening(handle)

"""Opens the gateway's sockets. Tokens and plaintext never cross a network without TLS."""

from __future__ import annotations

import ipaddress
import socket
import ssl
from pathlib import Path
from typing import Final

from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_runtime.disk.file_stamps import Stamp, stamp_of
from keyquorum_runtime.listeners.ports import parse_address
from keyquorum_runtime.system.logs import logger

UNIX: Final = "unix:"


def check_private(address: str) -> None:
    """Raise :class:`RefusedError` (``ROLE``) unless only this machine can reach the address."""
    if address.startswith(UNIX):
        return
    host, _ = parse_address(address, "the address to listen at")
    try:
        loopback = ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:  # a name can resolve to any address
        loopback = False
    if not loopback:
        raise RefusedError(
            Reason.ROLE,
            "tokens and plaintext would cross the network without TLS",
            expected="127.0.0.1:PORT, [::1]:PORT or unix:PATH",
            actual=address,
            next_step="Add --tls-certificate and --tls-key.",
        )


def listen(address: str) -> tuple[socket.socket, str]:
    """Listen at ``host:port`` or ``unix:PATH``. Also returns the address, with the actual port or the absolute path."""
    try:
        if address.startswith(UNIX):
            path = Path(address.removeprefix(UNIX)).absolute()
            clear_socket(path)
            listening = socket.create_server(str(path), family=socket.AF_UNIX)
            path.chmod(0o666)  # as on loopback, the token decides
            return listening, f"{UNIX}{path}"
        host, port = parse_address(address, "the address to listen at")
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listening = socket.create_server((host.strip("[]"), port), family=family)
    except OSError as error:
        why = error.strerror or error
        raise UnavailableError(Reason.UNAVAILABLE, f"cannot listen at {address}", actual=why) from None
    return listening, f"{host}:{listening.getsockname()[1]}"


def clear_socket(path: Path) -> None:
    """Remove a socket that a killed process has left. Raises :class:`UnavailableError` if the path is in use."""
    if not path.exists():
        return
    why = "a file that is not a socket"
    if path.is_socket():
        why = "a socket at which another process listens"
        with socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(2)
            try:
                probe.connect(str(path))
            except ConnectionRefusedError:
                path.unlink(missing_ok=True)
                return
            except OSError as error:
                why = error.strerror or why
    raise UnavailableError(Reason.UNAVAILABLE, f"cannot listen at {path}", expected="a free path", actual=why)


class ServerTls:
    """The gateway's certificate and key, from files that may be replaced. Raises :class:`MalformedError`."""

    def __init__(self, certificate: Path, key: Path) -> None:
        self._files = certificate, key
        self._stamps = self._present_stamps()
        self._context = self._load()

    def context(self) -> ssl.SSLContext:
        """The context for a new connection. If new files are unusable, the earlier ones stay in use."""
        stamps = self._present_stamps()
        if stamps != self._stamps:
            self._stamps = stamps
            try:
                self._context = self._load()
            except MalformedError as error:
                logger().error("the earlier TLS certificate stays in use", **error.as_dict())
        return self._context

    def _present_stamps(self) -> list[Stamp]:
        try:
            return [stamp_of(each) for each in self._files]
        except OSError:
            return []

    def _load(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.num_tickets = 0
        try:
            context.load_cert_chain(*self._files, password="")  # without a password, OpenSSL would ask for one
        except OSError as error:
            raise MalformedError(
                Reason.MALFORMED,
                f"{self._files[0]} and {self._files[1]} are not a certificate and its key",
                expected="two readable PEM files; the key must not be encrypted",
                actual=error.strerror,
            ) from None
        return context

"""Encrypted gRPC connections. Both ends have certificates, which may change (:mod:`keyquorum_runtime.tls.tls_files`).

Clients always check the name in the server's certificate, and not the server's address.

The key exchange is X25519MLKEM768 (draft-ietf-tls-ecdhe-mlkem). The BoringSSL of gRPC offers it first, and servers
refuse calls with any other (:mod:`keyquorum_runtime.rpc.key_exchange`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import cast

import grpc
import grpc.aio

from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.tls.channels import Connect, FollowingChannel, Roots, present_roots
from keyquorum_runtime.tls.dialing import channel_target
from keyquorum_runtime.tls.pairs import (
    TlsIdentity,
    TlsSource,
    dns_name,
    spiffe_id,
)

__all__ = [
    "MAX_MESSAGE",
    "OWN_CONNECTION",
    "QUICK_PINGS",
    "TlsIdentity",
    "connector",
    "dns_name",
    "open_anonymous_channel",
    "open_channel",
    "open_server_credentials",
    "server_credentials",
    "server_options",
    "spiffe_id",
]

MAX_MESSAGE = 64 << 20
_OPTIONS = (
    ("grpc.max_receive_message_length", MAX_MESSAGE),
    ("grpc.max_send_message_length", MAX_MESSAGE),
    # Errors arrive in metadata. Earlier releases send up to this much, and gRPC's default refuses it at random.
    ("grpc.max_metadata_size", 64 << 10),
    ("grpc.absolute_max_metadata_size", 64 << 10),
    # Both ends ping, so that a dead peer is noticed within 25 s, even if only one direction is cut. By default, gRPC
    # sends only two pings on a connection without data, and waits a minute for the answer to a ping.
    ("grpc.keepalive_time_ms", 15_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
)
_CHANNEL_OPTIONS = (
    *_OPTIONS,
    ("grpc.initial_reconnect_backoff_ms", 200),
    # Despite its name, this limits the time of one attempt. A handshake needs three round trips.
    ("grpc.min_reconnect_backoff_ms", 3_000),
    ("grpc.max_reconnect_backoff_ms", 2_000),
)
OWN_CONNECTION = (
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.service_config", '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}'),
)
"""The options of a channel with a new connection, to any of a name's addresses. It can find another coordinator."""
QUICK_PINGS = (
    ("grpc.keepalive_time_ms", 2_500),
    ("grpc.keepalive_timeout_ms", 4_000),
    ("grpc.http2.ping_timeout_ms", 4_000),
)
"""The options of a channel that gives up a silent connection within 6.5 s, in time for one more attempt within 10 s."""


def server_credentials(identity: TlsSource, client_roots: Roots) -> grpc.ServerCredentials:
    """The credentials of a server. It only accepts clients with a certificate issued under ``client_roots`` (PEM).

    Each new connection uses the present identity and roots. If they cannot be read, it uses the earlier ones.
    """
    used = identity.current(), present_roots(client_roots)
    if not used[1]:
        raise ValueError("a server needs at least one trusted client certificate")

    def changed() -> grpc.ServerCertificateConfiguration | None:
        nonlocal used
        with contextlib.suppress(KeyquorumError):  # gRPC would refuse the connection
            wanted = identity.current(), present_roots(client_roots)
            if wanted != used and wanted[1]:
                used = wanted
                return _configuration(*wanted)
        return None

    # None means no change, which the type stubs do not know.
    fetch = cast("Callable[[], grpc.ServerCertificateConfiguration]", changed)
    return grpc.dynamic_ssl_server_credentials(_configuration(*used), fetch, require_client_authentication=True)


def open_server_credentials(identity: TlsSource) -> grpc.ServerCredentials:
    """The credentials of a server whose callers have no certificate. Each new connection uses the present identity."""

    def present() -> grpc.ServerCertificateConfiguration:
        current = identity.current()
        return grpc.ssl_server_certificate_configuration([(current.key, current.certificate)])

    return grpc.dynamic_ssl_server_credentials(present(), present)


def _configuration(identity: TlsIdentity, roots: tuple[bytes, ...]) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration(
        [(identity.key, identity.certificate)], root_certificates=b"\n".join(roots)
    )


def server_options() -> list[tuple[str, int]]:
    """The gRPC options of every server."""
    return [
        *_OPTIONS,
        ("grpc.so_reuseport", 0),
        # With the default, the server would close the connections of callers that ping.
        ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    ]


def open_channel(
    address: str, identity: TlsSource, server_roots: Roots, server_name: str, *, direct: bool = False
) -> FollowingChannel:
    """Open an encrypted connection as a client.

    The server at ``address`` must have a certificate for ``server_name`` (:func:`dns_name`), issued under
    ``server_roots`` (PEM). Each new call uses the present identity and roots. ``direct`` ignores all proxies.
    """
    return FollowingChannel(connector(address, server_name, direct=direct), identity, server_roots)


def open_anonymous_channel(address: str, server_roots: Sequence[bytes], server_name: str) -> grpc.aio.Channel:
    """As :func:`open_channel`, for a caller without a certificate."""
    return FollowingChannel(connector(address, server_name), TlsIdentity(b"", b""), server_roots)


def connector(address: str, server_name: str, *more: tuple[str, int | str], direct: bool = False) -> Connect:
    """A function that opens channels to one server, with ``more`` options. Raises :class:`MalformedError` if the
    environment's proxy cannot be used."""
    target, way = channel_target(address, direct=direct)

    def connect(present: TlsIdentity, roots: tuple[bytes, ...]) -> grpc.aio.Channel:
        credentials = grpc.ssl_channel_credentials(b"\n".join(roots), present.key or None, present.certificate or None)
        options = dict([*_CHANNEL_OPTIONS, *way, *more, ("grpc.ssl_target_name_override", server_name)])
        return grpc.aio.secure_channel(target, credentials, options=list(options.items()))

    return connect

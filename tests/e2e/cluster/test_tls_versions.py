"""The real processes refuse TLS 1.2. gRPC takes that from the environment, so no test within one process shows it."""

import socket
import ssl
import tomllib

import pytest

pytestmark = pytest.mark.slow


def test_no_listener_completes_a_handshake_of_tls_1_2(running):
    def handshake(address, version):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.maximum_version = version
        context.set_alpn_protocols(["h2"])
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        with pytest.raises(ssl.SSLWantReadError):
            context.wrap_bio(incoming, outgoing).do_handshake()
        with socket.create_connection(address.split(":"), timeout=10) as connection:
            connection.sendall(outgoing.read())
            return connection.recv(1) == b"\x16"  # a ServerHello, and neither an alert nor the end

    coordinator = tomllib.loads((running.layout.coordinator / "coordinator.toml").read_text())
    custodian = tomllib.loads((running.layout.custodian("ch-1") / "custodian.toml").read_text())
    for address in (
        coordinator["listen"],
        coordinator["channels_listen"],
        custodian["listen"],
        custodian["admin_listen"],
    ):
        assert handshake(address, ssl.TLSVersion.TLSv1_3)
        assert not handshake(address, ssl.TLSVersion.TLSv1_2)

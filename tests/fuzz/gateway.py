"""Targets for the gateway."""

import asyncio
from base64 import b64encode
from functools import partial
from unittest.mock import Mock

from keyquorum.addons.gateway.config import parse_config
from keyquorum.addons.gateway.http import GatewayConnection, HttpServer
from keyquorum.addons.gateway.transit_bodies import read_request
from tests.fuzz.target import Target, one_of
from tests.support.fakes.echo import Echo

CONFIG = (
    b'mount = "a/b"\n[keys.a]\nclassification = "a"\nreuse = "5m"\nderived = true\n[callers.b]\nkeys = ["a"]\n'
    b'actions = ["encrypt"]\nuntil = "2030-01-01T00:00:00Z"\ntoken_sha256 = "' + b"0" * 64 + b'"'
)
BODIES = [
    (0, b'{"batch_input": [{"plaintext": "aGk=", "context": "aGk=", "reference": "a"}], "type": 1}'),
    (1, b'{"ciphertext": "vault:v1:' + b64encode(bytes(90)) + b'", "context": "aGk=", "associated_data": ""}'),
    (2, b'{"bits": "256", "context": "aGk=", "key_version": 1}'),
]
REQUESTS = [
    b"PUT /a HTTP/1.1\r\nToken: yes\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n{}",
    b"LIST /a HTTP/1.1\r\nToken: yes\r\nTransfer-Encoding: chunked\r\n\r\n2;a\r\n{}\r\n0\r\nA: b\r\n\r\n",
]


async def _connection(data):
    server = HttpServer(Echo())
    connection = GatewayConnection(server)
    connection.connection_made(Mock(**{"get_write_buffer_size.return_value": 0, "is_closing.return_value": False}))
    for piece in (data[: len(data) // 2], data[len(data) // 2 :]):
        connection.data_received(piece)
        await asyncio.gather(*server.calls)
    connection.connection_lost(None)
    assert (server.held, server.connections) == (0, {})


GATEWAY = (
    Target("gateway-toml", parse_config, lambda: [CONFIG]),
    one_of(
        "gateway-body",
        [partial(read_request, each, derived=True) for each in ("encrypt", "decrypt", "datakey")],
        lambda: BODIES,
    ),
    Target("gateway-http", lambda data: asyncio.run(_connection(data)), lambda: REQUESTS, examples=20),
)

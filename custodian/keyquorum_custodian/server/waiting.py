"""The port of a custodian that waits for its admission. It lets the coordinator try the address, and serves nothing."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import grpc

from keyquorum_custodian.config import CustodianConfig
from keyquorum_custodian.enrolment import TLS_CERTIFICATE, TLS_KEY
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.dialogue import say

_OPTIONS = (("grpc.so_reuseport", 0), ("grpc.max_receive_message_length", 1024))


class _NotYet(grpc.GenericRpcHandler):
    """A coordinator that gets the new roster first would take UNIMPLEMENTED for an earlier release."""

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        return grpc.stream_stream_rpc_method_handler(_refuse)


def _refuse(_: object, context: Any) -> Any:
    context.abort(grpc.StatusCode.UNAVAILABLE, "the custodian is still joining")


@contextmanager
def reachable(config: CustodianConfig) -> Iterator[None]:
    """Completes TLS handshakes with the custodian's certificate during the block, if it has a port."""
    if not config.listen:
        yield
        return
    key, certificate = (read_bytes(config.path(name), "the TLS identity") for name in (TLS_KEY, TLS_CERTIFICATE))
    with ThreadPoolExecutor(1, "waiting") as thread:
        server = grpc.server(thread, [_NotYet()], options=_OPTIONS, maximum_concurrent_rpcs=16)
        try:
            server.add_secure_port(config.listen, grpc.ssl_server_credentials([(key, certificate)]))
        except RuntimeError:  # the custodian that this one replaces may still have the port
            say(f"WARNING: can't listen on {config.listen} yet, so the coordinator cannot try this address.")
            yield
            return
        server.start()
        try:
            yield
        finally:
            server.stop(None).wait()

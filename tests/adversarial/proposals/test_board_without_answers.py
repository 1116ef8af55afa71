"""A board ends its calls with OK, but without a message."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import grpc
import pytest

from keyquorum_core.errors import MalformedError
from keyquorum_runtime.joining.board import BoardClient
from tests.support.boards.new_addresses import scene

__all__ = ["scene"]
pytestmark = pytest.mark.slow


class Mute(grpc.GenericRpcHandler):
    def service(self, handler_call_details):
        return grpc.unary_stream_rpc_method_handler(lambda request, context: iter(()))


def test_a_missing_answer_is_an_error_that_a_monitor_outlives(scene):
    tls = scene.board.tls
    with ThreadPoolExecutor(1) as thread:
        server = grpc.server(thread, [Mute()])
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(tls.key, tls.certificate)]))
        server.start()
        try:
            board = BoardClient(replace(scene.link, address=f"127.0.0.1:{port}"))
            for call in (board.read, board.certify):
                with pytest.raises(MalformedError):
                    call()
        finally:
            server.stop(0).wait()

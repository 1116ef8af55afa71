"""A server that refuses a stream while messages are on their way: the caller gets its status."""

import grpc
import grpc.aio
import pytest

from keyquorum_runtime.rpc.sending import answer_to

PIECE = bytes(1 << 16)
WHY = (("why", "no room"),)


@pytest.fixture
async def upload():
    async def serve(pieces, context):
        async for piece in pieces:
            if piece.isdigit():
                (code,) = (each for each in grpc.StatusCode if each.value[0] == int(piece))
                await context.abort(code, "refused", WHY)
        return b"stored"

    server = grpc.aio.server()
    handlers = {"Upload": grpc.stream_unary_rpc_method_handler(serve)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Store", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
        yield channel.stream_unary("/Store/Upload")
    await server.stop(None)


def written(upload, pieces):
    call = upload()

    async def write():
        for piece in pieces:
            await call.write(piece)
        await call.done_writing()

    return answer_to(call, write)


def iterated(upload, pieces):
    return answer_to(upload(iter(pieces)))


@pytest.mark.slow
@pytest.mark.parametrize("send", [written, iterated])
@pytest.mark.parametrize("code", [grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.INTERNAL])
async def test_the_servers_status_is_kept(upload, send, code):
    for _ in range(100):  # gRPC alone loses it in many of these calls
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await send(upload, [b"%d" % code.value[0], *[PIECE] * 64])
        error = caught.value
        assert (error.code(), error.details(), tuple(error.trailing_metadata())) == (code, "refused", WHY)


@pytest.mark.parametrize("send", [written, iterated])
async def test_a_whole_stream_gets_the_answer(upload, send):
    assert await send(upload, [PIECE] * 3) == b"stored"


async def test_an_error_of_the_writer_ends_the_call(upload):
    call = upload()

    async def write():
        await call.write(PIECE)
        raise OSError("the file is gone")

    with pytest.raises(OSError, match="gone"):
        await answer_to(call, write)
    assert call.cancelled()

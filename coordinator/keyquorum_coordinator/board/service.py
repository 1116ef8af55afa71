"""The board's listener: TLS without client certificates, on a port of its own."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import grpc
import grpc.aio
from grpc_status import rpc_status

from keyquorum_coordinator.board.newcomers import Newcomers
from keyquorum_coordinator.board.store import Board
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.joining.documents import MAX_STORED
from keyquorum_protos.v1 import board_pb2 as pb
from keyquorum_protos.v1 import board_pb2_grpc as rpc
from keyquorum_runtime.disk.file_stamps import Stamp, stamp_of
from keyquorum_runtime.joining.board import MAX_MESSAGE
from keyquorum_runtime.rpc.errors import to_status
from keyquorum_runtime.rpc.key_exchange import HybridOnly
from keyquorum_runtime.tls.connections import server_options

_MAX_CALLS: Final = 128


class _Service(rpc.BoardServicer):
    def __init__(self, board: Board, thread: Executor) -> None:
        self._board = board
        self._thread = thread
        self._newcomers = Newcomers()
        self._stamp: Stamp | None = None

    async def Read(self, request: pb.ReadBoardRequest, context: Any) -> pb.ReadBoardResponse:
        board = self._board
        items, moved_to = await self._checked(request.caller, context, lambda: (board.items, board.moved_to()))
        self._newcomers.hear(request.caller.ticket)
        answer, room = pb.ReadBoardResponse(listed=items, moved_to=moved_to), MAX_STORED
        for digest in items.keys() - set(request.known):
            if len(items[digest]) <= room:
                answer.items.append(items[digest])
                room -= len(items[digest])
        return answer

    async def Post(self, request: pb.PostToBoardRequest, context: Any) -> pb.PostToBoardResponse:
        caller = request.caller
        await self._checked(caller, context, lambda: self._board.post(request.item, caller.ticket, caller.invitation))
        return pb.PostToBoardResponse()

    async def Certify(self, request: pb.BoardPass, context: Any) -> pb.BoardCertificate:
        issued = await self._checked(request, context, lambda: self._board.certify(request))
        return pb.BoardCertificate(certificate=issued)

    def _follow_replicas(self) -> None:
        """The caller's previous request may have gone to another coordinator with this folder."""
        with suppress(OSError):
            if (stamp := stamp_of(self._board.memory.path)) != self._stamp:
                self._board.learn()
                self._stamp = stamp

    async def Reach(self, request: pb.ReachNewcomerRequest, context: Any) -> pb.ReachNewcomerResponse:
        board, caller = self._board, request.caller
        newcomer = await self._checked(caller, context, lambda: board.newcomer(caller, request.fingerprint))
        try:
            problem = await self._newcomers.obstacle(board.config, newcomer, request.address)
        except KeyquorumError as error:
            problem = error.message
        return pb.ReachNewcomerResponse(reached=not problem, problem=problem)

    async def _checked[T](self, caller: pb.BoardPass, context: Any, work: Callable[[], T]) -> T:
        def run() -> T:
            if self._board.config.may_have_replicas:
                self._follow_replicas()
            self._board.check(caller)
            return work()

        try:
            return await asyncio.wrap_future(self._thread.submit(run))
        except KeyquorumError as error:
            await context.abort_with_status(rpc_status.to_status(to_status(error)))
            raise


@asynccontextmanager
async def listening(board: Board) -> AsyncIterator[None]:
    """Serves the board. It has one thread, so that strangers cannot occupy those of jobs."""
    limits = {
        "grpc.max_receive_message_length": MAX_MESSAGE,
        "grpc.max_connection_age_ms": 60_000,
        "grpc.max_connection_age_grace_ms": 30_000,
    }
    options = list((dict(server_options()) | limits).items())
    server = grpc.aio.server(interceptors=[HybridOnly()], options=options, maximum_concurrent_rpcs=_MAX_CALLS)
    try:
        server.add_secure_port(board.listen, grpc.ssl_server_credentials([(board.tls.key, board.tls.certificate)]))
    except RuntimeError:
        raise UnavailableError(
            Reason.UNAVAILABLE,
            f"can't listen on {board.listen}",
            next_step="Check that the address belongs to this machine, and that the coordinator is not running already",
        ) from None
    with ThreadPoolExecutor(1, "board") as thread:
        rpc.add_BoardServicer_to_server(_Service(board, thread), server)
        await server.start()
        try:
            yield
        finally:
            await server.stop(1)

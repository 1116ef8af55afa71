"""Serves a witness of the ledger over HTTP (C2SP tlog-witness). Custodians and independent witnesses use it.

``POST /add-checkpoint`` asks for cosignatures. ``GET /<SHA-256 of the origin>/checkpoint`` returns the last checkpoint
that the witness cosigned, so that monitors can compare witnesses without asking the log. Callers are not authenticated.
The witness checks the signatures of the log instead, and an invalid request changes nothing. A
:class:`CheckpointWitness` makes the decisions. Its errors become the status codes of the specification.

This module needs Starlette and Uvicorn. The packages that use it depend on them.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, StateError, UnavailableError
from keyquorum_core.ledger.add_checkpoint import MAX_ADD_CHECKPOINT, AddCheckpoint
from keyquorum_core.ledger.notes import NoteSignature
from keyquorum_runtime.listeners.http_listener import HttpListener

_SIZE: Final = "text/x.tlog.size"
_TEXT: Final = "text/plain; charset=utf-8"
_BODY_SECONDS: Final = 10.0

_Report = Callable[[str, str, BaseException], None]


class CheckpointWitness(Protocol):
    """The witness behind the HTTP service. Only the thread of the event loop calls it."""

    def cosign(self, old_size: int, proof: tuple[bytes, ...], note: bytes) -> Sequence[NoteSignature]:
        """Check the signed checkpoint ``note``, save it to disk and cosign it.

        An error with ``LEDGER_CONFLICT`` must have the size of the newest checkpoint in its detail ``size``.
        """

    def published(self, origin_sha256: str) -> bytes:
        """The newest checkpoint of a log, with the cosignatures of this witness.

        ``origin_sha256`` is the digest of the log's origin in hex. Raises an error with ``NOT_FOUND`` for other logs.
        """


def _status(error: KeyquorumError) -> int:
    """The HTTP status for an error. 422 is for wrong proofs, and for a tree without leaves that has a wrong root."""
    match error.reason:
        case Reason.LEDGER_ORIGIN | Reason.NOT_FOUND:
            return 404
        case Reason.LEDGER_PROOF | Reason.DIGEST:
            return 422
        case Reason.LEDGER_CONFLICT:
            return 409
        case Reason.LEDGER_FORK:  # a StateError means that an earlier fork stops all cosignatures
            return 503 if isinstance(error, StateError) else 422
        case Reason.SIGNATURE | Reason.SIGNATURE_MISSING if not isinstance(error, MalformedError):
            return 403
        case _:
            return 400 if isinstance(error, MalformedError) else 503


async def _body(request: Request) -> bytes:
    """Read the body, up to just over the size limit. Raises :class:`UnavailableError` if it takes too long."""
    data = bytearray()
    try:
        async with asyncio.timeout(_BODY_SECONDS):
            async for chunk in request.stream():
                data += chunk
                if len(data) > MAX_ADD_CHECKPOINT:
                    break
    except TimeoutError:
        raise UnavailableError(Reason.TIMEOUT, "the request took too long") from None
    return bytes(data)


def witness_app(witness: CheckpointWitness, report: _Report, is_locked: Callable[[], bool]) -> Starlette:
    """Create the HTTP application for a witness.

    For each unexpected exception, ``report`` is called with the path, the number of the log entry and the exception.
    """

    def failed(path: str, error: Exception) -> Response:
        if isinstance(error, KeyquorumError):
            return Response(f"{error}\n", _status(error), media_type=_TEXT)
        reference = secrets.token_hex(8)
        report(path, reference, error)
        return Response(f"an unexpected error; see log entry {reference}\n", 500, media_type=_TEXT)

    async def add_checkpoint(request: Request) -> Response:
        try:
            asked = AddCheckpoint.parse(await _body(request))
            # A caller could hold a request open, and get a cosignature after the lock.
            if is_locked():
                raise UnavailableError(Reason.UNAVAILABLE, "the witness is locked")
            lines = witness.cosign(asked.old_size, asked.proof, asked.checkpoint)
        except KeyquorumError as error:
            if error.reason is Reason.LEDGER_CONFLICT:
                # Set the header directly: Starlette adds a charset to text media types, which clients do not expect.
                return Response(f"{error.details['size']}\n", 409, headers={"Content-Type": _SIZE})
            return failed("/add-checkpoint", error)
        except Exception as error:
            return failed("/add-checkpoint", error)
        return Response("".join(line.line() for line in lines), media_type=_TEXT)

    async def checkpoint(request: Request) -> Response:
        try:
            return Response(witness.published(request.path_params["origin"]), media_type=_TEXT)
        except Exception as error:
            return failed("/checkpoint", error)

    return Starlette(
        routes=[
            Route("/add-checkpoint", add_checkpoint, methods=["POST"]),
            Route("/{origin}/checkpoint", checkpoint),
        ]
    )


class WitnessListener(HttpListener):
    """Runs the HTTP service of a witness in the current event loop."""

    def __init__(
        self, witness: CheckpointWitness, report: _Report, is_locked: Callable[[], bool] = lambda: False
    ) -> None:
        super().__init__(witness_app(witness, report, is_locked))

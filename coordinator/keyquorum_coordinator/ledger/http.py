"""Serves the log to readers over HTTP, as specified in C2SP tlog-tiles, on its own port.

The paths are ``/checkpoint``, ``/tile/<L>/<N>[.p/<W>]`` and ``/tile/entries/<N>[.p/<W>]``. In addition,
``/cosigned/<name>`` is the newest checkpoint that a custodian or an independent witness cosigned. ``/decided/<name>``
is a custodian's statement of the decided roster. Only GET and HEAD are allowed, without queries, and each path has
exactly one spelling. The log is public, and its signatures protect it. TLS is optional and only hides what a reader
requests.
"""

from __future__ import annotations

import asyncio
import gzip
import socket
import ssl
from pathlib import Path
from typing import Any

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from keyquorum_coordinator.ledger.committed_rosters import CommittedRosters
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing.cosignatures import Cosignatures
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, StateError, UnavailableError
from keyquorum_core.ledger.tiles import EntryBundle, parse_path
from keyquorum_runtime.listeners.http_listener import EmbeddedServer
from keyquorum_runtime.listeners.ports import parse_address
from keyquorum_runtime.system.logs import logger

_CHECKPOINT = {"Cache-Control": "no-store"}
_IMMUTABLE = {"Cache-Control": "public, max-age=31536000, immutable"}
_MAX_PATH = 200
_MAX_CONNECTIONS = 512
_STOP_SECONDS = 2
_BACKLOG = 128

_log = logger()


def ledger_app(
    sequencer: Sequencer, cosignatures: Cosignatures | None = None, rosters: CommittedRosters | None = None
) -> Starlette:
    """The web application with the log's resources."""

    async def checkpoint(request: Request) -> Response:
        try:
            _check_query(request)
            published = await sequencer.published()
            data = (cosignatures.complete(published) if cosignatures is not None else published).encode()
        except KeyquorumError as error:
            return _refusal(error)
        return Response(data, media_type="text/plain", headers=_CHECKPOINT)

    async def cosigned(request: Request) -> Response:
        name = request.path_params["name"]
        found = cosignatures.newest.get(name) if cosignatures is not None else None
        if found is None or request.url.query:
            missing = StateError(Reason.NOT_FOUND, "no custodian or witness with this name has cosigned the ledger")
            return _refusal(missing)
        return Response(found.signed.encode(), media_type="text/plain", headers=_CHECKPOINT)

    async def decided(request: Request) -> Response:
        try:
            _check_query(request)
            found = None if rosters is None else await rosters.statement_of(request.path_params["name"])
        except KeyquorumError as error:
            return _refusal(error)
        if found is None:
            return _refusal(StateError(Reason.NOT_FOUND, "no custodian with this name has stated the committed roster"))
        return Response(found, media_type="application/json", headers=_CHECKPOINT)

    async def tile(request: Request) -> Response:
        try:
            _check_query(request)
            name = parse_path(_path(request))
            data = await sequencer.tile(name)
        except KeyquorumError as error:
            return _refusal(error)
        headers = dict(_IMMUTABLE)
        if isinstance(name, EntryBundle):  # leaves are JSON and get smaller; hashes don't
            headers["Vary"] = "Accept-Encoding"
            if "gzip" in request.headers.get("accept-encoding", ""):
                headers["Content-Encoding"] = "gzip"
                data = await asyncio.to_thread(gzip.compress, data, 6, mtime=0)
        return Response(data, media_type="application/octet-stream", headers=headers)

    app = Starlette(
        routes=[
            Route("/checkpoint", checkpoint),
            Route("/cosigned/{name}", cosigned),
            Route("/decided/{name}", decided),
            Route("/tile/{rest:path}", tile),
        ]
    )
    app.router.redirect_slashes = False
    return app


def _check_query(request: Request) -> None:
    if request.url.query:
        raise MalformedError(Reason.MALFORMED, "the ledger does not accept queries", expected="a path without a query")


def _path(request: Request) -> str:
    """The path exactly as it was sent, so that percent-encoding does not allow a second spelling."""
    raw: bytes = request.scope["raw_path"].split(b"?", 1)[0]
    return raw[:_MAX_PATH].decode("latin-1").removeprefix("/")


def _refusal(error: KeyquorumError) -> Response:
    if isinstance(error, MalformedError):
        status = 400
    elif isinstance(error, StateError):
        status = 404
    elif isinstance(error, UnavailableError):
        status = 503
    else:
        status = 500
    if status >= 500:
        _log.error("ledger.not_read", reason=str(error.reason), message=error.message)
    headers = {"Cache-Control": "no-store", **({"Retry-After": "1"} if status == 503 else {})}
    return PlainTextResponse(f"{error.reason}: {error.message}\n", status, headers)


class LedgerReader:
    """Serves :func:`ledger_app` in this event loop."""

    def __init__(
        self, sequencer: Sequencer, cosignatures: Cosignatures | None = None, rosters: CommittedRosters | None = None
    ) -> None:
        self._app = ledger_app(sequencer, cosignatures, rosters)
        self._server: EmbeddedServer | None = None
        self._task: asyncio.Task[None] | None = None

    async def start(self, address: str, certificate: Path | None = None, key: Path | None = None) -> str:
        """Listen on ``host:port``. Returns the URL. Raises :class:`UnavailableError`, and :class:`MalformedError` for
        unusable TLS files."""
        listener = _listen(address)
        options: dict[str, Any] = {}
        if certificate is not None:
            options = {"ssl_context_factory": lambda *_: _following_context(certificate, key or certificate)}
        config = uvicorn.Config(
            self._app,
            http="h11",
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            server_header=False,
            limit_concurrency=_MAX_CONNECTIONS,
            timeout_graceful_shutdown=_STOP_SECONDS,
            **options,
        )
        try:
            config.load()
        except (OSError, ssl.SSLError) as error:
            listener.close()
            raise MalformedError(
                Reason.MALFORMED, "can't use the ledger's TLS certificate or key", actual=str(error)[:200]
            ) from None
        self._server = EmbeddedServer(config)
        self._task = asyncio.create_task(self._server.serve(sockets=[listener]))
        host = address.rpartition(":")[0]
        return f"{'https' if certificate else 'http'}://{host}:{listener.getsockname()[1]}"

    async def stop(self) -> None:
        if self._server is not None and self._task is not None:
            self._server.should_exit = True
            await self._task
            self._server = self._task = None


def _following_context(certificate: Path, key: Path) -> ssl.SSLContext:
    """A context that gives each new connection the newest valid pair of these files. Raises :class:`OSError`."""

    def stamps() -> list[tuple[int, int]]:
        return [(found.st_ino, found.st_ctime_ns) for found in (certificate.stat(), key.stat())]

    def load() -> ssl.SSLContext:
        made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        made.minimum_version = ssl.TLSVersion.TLSv1_3
        made.load_cert_chain(certificate, key, password=b"")  # never ask at a terminal
        return made

    seen, newest = stamps(), load()

    def choose(connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, first: object) -> None:
        nonlocal seen, newest
        try:
            if (found := stamps()) != seen:
                seen = found
                newest = load()
        except OSError as error:
            _log.error("ledger.certificate_refused", file=str(certificate), why=str(error)[:200])
        connection.context = newest

    newest.sni_callback = choose
    return newest


def _listen(address: str) -> socket.socket:
    host, port = parse_address(address, "ledger_listen")
    family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((host.strip("[]"), port))
        listener.listen(_BACKLOG)  # from now on, connections are accepted and wait for the event loop
    except OSError as error:
        listener.close()
        raise UnavailableError(
            Reason.UNAVAILABLE, f"can't serve the ledger at {address}", actual=error.strerror
        ) from None
    return listener

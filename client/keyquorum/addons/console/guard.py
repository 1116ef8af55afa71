"""Keeps other users of this machine, and other web pages, out of the console (ADR 30).

A tab exchanges the code in the printed link for a token, keeps it for itself, and sends it in a header. A cookie would
not do: browsers send it to every port of 127.0.0.1, also to another user's server.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Callable
from typing import Final

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
    " connect-src 'self'; worker-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}


class ConsoleGuard:
    """Passes requests with the token to ``private``, and those without any to ``public``. ``say`` gets the links."""

    def __init__(self, public: ASGIApp, private: ASGIApp, say: Callable[[str], None]) -> None:
        self._public, self._private, self._say = public, private, say
        self._host: str | None = None
        self._code, self._token = secrets.token_urlsafe(32), secrets.token_urlsafe(32)

    def open(self, host: str) -> None:
        """Begin to accept requests for ``host``, the address with its port."""
        self._host = host
        self._invite("Press Ctrl-C to stop the console. Open this link, which works once:")

    def _invite(self, text: str) -> None:
        self._code = secrets.token_urlsafe(32)
        self._say(f"{text}\nhttp://{self._host}/#code={self._code}")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in _HEADERS.items():
                    headers.setdefault(name, value)
            await send(message)

        if scope["type"] == "http":
            await self._choose(scope)(scope, receive, with_headers)

    def _choose(self, scope: Scope) -> ASGIApp:
        headers, origin = Headers(scope=scope), f"http://{self._host}"
        if headers.getlist("host") != [self._host]:  # another site can point its own name to 127.0.0.1
            return PlainTextResponse(f"The console answers only at {origin}/.", 421)
        if headers.get("origin", origin if scope["method"] == "GET" else "") != origin:
            return PlainTextResponse("The console answers only its own page.", 403)
        if "authorization" not in headers:
            return self._public
        if (scope["method"], scope["path"]) == ("POST", "/session") and _has(headers, self._code):
            self._invite("A browser has opened the link. If it was not yours, press Ctrl-C. For another tab:")
            return PlainTextResponse(self._token)
        if _has(headers, self._token):
            return self._private
        return Response(status_code=401, headers={"WWW-Authenticate": "Bearer"})


def _has(headers: Headers, secret: str) -> bool:
    return hmac.compare_digest(headers["authorization"].encode(), f"Bearer {secret}".encode())

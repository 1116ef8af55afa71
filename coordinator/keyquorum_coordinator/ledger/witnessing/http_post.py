"""Sends one HTTP request to someone else's server, with limits for size and time."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from urllib.parse import urlsplit

from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.times import duration
from keyquorum_runtime.web.connection import HttpConnection
from keyquorum_runtime.web.route import Route


@dataclass(frozen=True, slots=True)
class HttpAnswer:
    """An HTTP response. ``kind`` is the media type in lower case, without parameters."""

    status: int
    kind: str
    body: bytes


async def post(url: str, body: bytes, *, seconds: float, max_bytes: int) -> HttpAnswer:
    """Send ``body`` to ``url`` (http or https) and return the response.

    Raises :class:`UnavailableError` if there is no response of at most ``max_bytes`` within ``seconds``, or if this
    machine does not trust an https server's certificate."""
    try:
        async with asyncio.timeout(seconds):
            return await _post(url, body, seconds, max_bytes)
    except TimeoutError:
        raise UnavailableError(Reason.TIMEOUT, f"{url} did not answer within {duration(seconds)}") from None
    except MalformedError:
        actual = f"the response has more than {max_bytes} bytes"
        raise UnavailableError(Reason.UNAVAILABLE, f"the request to {url} failed", actual=actual) from None
    except (OSError, ValueError) as error:
        raise UnavailableError(
            Reason.UNAVAILABLE, f"the request to {url} failed", actual=str(error)[:200] or type(error).__name__
        ) from None


async def _post(url: str, body: bytes, seconds: float, max_bytes: int) -> HttpAnswer:
    connection = HttpConnection(Route.to(url), seconds)
    path = urlsplit(url).path or "/"
    response = await connection.fetch_in_thread("POST", path, {"Connection": "close"}, body, max_bytes=max_bytes)
    connection.close()  # a request that fails or is cancelled closes it too
    kind = response.headers.get("Content-Type", "").partition(";")[0].strip().lower()
    return HttpAnswer(response.status, kind, response.body)

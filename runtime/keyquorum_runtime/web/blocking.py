"""Makes one HTTP request, and waits for its whole answer."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.times import duration
from keyquorum_runtime.web.connection import HttpConnection, HttpResponse
from keyquorum_runtime.web.route import Route


def request(
    method: str,
    url: str,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
    *,
    seconds: float,
    max_bytes: int,
    authorities: ssl.SSLContext | None = None,
    direct: bool = False,
) -> HttpResponse:
    """The response, whatever its status. ``seconds`` limits each step of connecting, and the whole exchange.

    ``direct`` ignores all proxies. Raises :class:`UnavailableError`: ``TIMEOUT``, ``TOO_LARGE`` or ``UNAVAILABLE``. Its
    ``actual`` says why. The error never contains the URL or a header, because they can hold secrets.
    """
    try:
        path = urlsplit(url)._replace(scheme="", netloc="", fragment="").geturl() or "/"
        connection = HttpConnection(Route.to(url, direct=direct), seconds, authorities)
        with closing(connection), _deadline(connection, seconds):
            return connection.fetch(method, path, headers or {}, body, max_bytes=max_bytes)
    except TimeoutError:
        raise _failed(Reason.TIMEOUT, f"no answer within {duration(seconds)}") from None
    except MalformedError as error:
        raise _failed(Reason.TOO_LARGE, error.message) from None
    except (OSError, ValueError) as error:
        raise _failed(Reason.UNAVAILABLE, getattr(error, "strerror", None) or type(error).__name__) from None


@contextmanager
def _deadline(connection: HttpConnection, seconds: float) -> Iterator[None]:
    timer = threading.Timer(seconds, connection.interrupt)
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        if connection.is_interrupted:  # the data may look complete
            raise TimeoutError


def _failed(reason: Reason, why: str) -> UnavailableError:
    return UnavailableError(reason, "an HTTP request failed", actual=why)

"""Asks the vendors' services, one request at a time.

A service that answers 429 or 503 gets no requests for the time that it names, not even from the next process. A service
that keeps failing gets no requests for five minutes, so that one vendor's outage does not delay the others' files.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Final

from keyquorum.addons.collateral.folder import CollateralFolder
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.times import utc
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.web.blocking import request

_MAX_ANSWER: Final = 1 << 20
_SECONDS: Final = 30
_ATTEMPTS: Final = 3
_LONGEST_WAIT: Final = 60
_LONGEST_PAUSE: Final = 86400
_AFTER_FAILURE: Final = 300
_LIMITED: Final = 10  # after a 429 without Retry-After. AMD allows the same request every ten seconds
_OCSP: Final = {"Content-Type": "application/ocsp-request"}
_BETWEEN: Final = {"amd": 1.0}


class Web:
    """``clock`` returns unix seconds, and ``sleep`` waits by that clock."""

    def __init__(
        self,
        folder: CollateralFolder,
        clock: Callable[[], float] = time.time,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._folder, self.clock, self._sleep = folder, clock, sleep

    def ask(self, service: str, path: str = "", ocsp_request: bytes | None = None) -> tuple[bytes, Mapping[str, str]]:
        """Returns body and headers. Raises :class:`UnavailableError`: ``NOT_FOUND`` if only this request is refused."""
        address = self._folder.addresses[service]
        for attempt in range(1, _ATTEMPTS + 1):
            self._wait(service)
            try:
                status, body, headers = self._once(address + path, ocsp_request)
                problem = "an empty answer" if status == HTTPStatus.OK else f"HTTP status {status}"
            except UnavailableError as error:
                status, body, headers, problem = 0, b"", {}, str(error.actual)
            if 300 <= status < 500 and status != HTTPStatus.TOO_MANY_REQUESTS:
                self._pause(service, _BETWEEN.get(service, 0.1))
                raise UnavailableError(Reason.NOT_FOUND, f"{address} does not provide this file: {problem}")
            if status == HTTPStatus.OK and body:
                self._pause(service, _BETWEEN.get(service, 0.1))
                return body, headers
            least = attempt * (_LIMITED if status == HTTPStatus.TOO_MANY_REQUESTS else 1)
            self._pause(service, max(self._retry_after(headers), least if attempt < _ATTEMPTS else _AFTER_FAILURE))
        raise UnavailableError(Reason.UNAVAILABLE, f"{address} failed {_ATTEMPTS} times: {problem}")

    def _once(self, url: str, ocsp_request: bytes | None) -> tuple[int, bytes, Mapping[str, str]]:
        method, headers = ("GET", {}) if ocsp_request is None else ("POST", _OCSP)
        answer = request(method, url, ocsp_request, headers, seconds=_SECONDS, max_bytes=_MAX_ANSWER)
        return answer.status, answer.body, answer.headers

    def _retry_after(self, headers: Mapping[str, str]) -> float:
        """RFC 9110 §10.2.3: seconds, or a date."""
        text = headers.get("Retry-After", "").strip()
        with suppress(ValueError, OverflowError):
            return int(text) if text.isdigit() else parsedate_to_datetime(text).timestamp() - self.clock()
        return 0

    def _pause(self, service: str, seconds: float) -> None:
        until = self.clock() + min(seconds, _LONGEST_PAUSE)
        replace_file(self._folder.pauses / service, str(until).encode(), durable=False)

    def _wait(self, service: str) -> None:
        until = 0.0
        with suppress(OSError, ValueError):
            until = float((self._folder.pauses / service).read_bytes())
        left = until - self.clock()
        if _LONGEST_WAIT < left <= _LONGEST_PAUSE:  # a longer pause comes from a wrong clock
            raise UnavailableError(
                Reason.UNAVAILABLE,
                f"{self._folder.addresses[service]} is busy or failing; the next try is after {utc(int(until))} UTC",
            )
        if 0 < left <= _LONGEST_WAIT:
            self._sleep(left)

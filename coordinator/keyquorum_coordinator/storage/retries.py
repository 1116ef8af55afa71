"""Repeats a bucket's requests, and waits as long as a throttling store asks with ``Retry-After`` (RFC 9110 §10.2.3).

obstore neither reads that header nor passes it on, so its own retries are off. A second after a throttled request, one
request with a signed URL fetches the header. All threads share the pause that follows from it.
"""

from __future__ import annotations

import math
import random
import re
import threading
import time
from collections.abc import Callable, Mapping
from email.utils import parsedate_to_datetime
from typing import Final

from obstore.exceptions import GenericError

from keyquorum_coordinator.storage.errors import cause_of

PATIENCE_SECONDS: Final = 20.0
"""When to stop repeating a request. Callers repeat the whole transfer, for much longer."""
THROTTLED: Final = (429, 503)
_QUICK_RETRIES: Final = 3
"""For other faults, which the status should show soon."""
_FIRST_PAUSE: Final = 1.0
_LONGEST_OWN_PAUSE: Final = 4.0
_LONGEST_PAUSE: Final = 300.0
_STATUS: Final = re.compile(r"status code: (\d{3})")


class StoreThrottledError(OSError):
    """The store still throttles. It should not be asked for ``seconds``."""

    def __init__(self, cause: str, seconds: float) -> None:
        super().__init__(f"the store throttles requests: {cause}")
        self.seconds = seconds


class StoreRetries:
    """``ask(write)`` sends a small request, and returns the seconds of its ``Retry-After``, or 0. Methods block."""

    def __init__(
        self,
        ask: Callable[[bool], float],
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._ask = ask
        self._clock = clock
        self._sleep = sleep
        self._asking = threading.Lock()
        self._asked_at = {False: -math.inf, True: -math.inf}
        self._not_before = {False: -math.inf, True: -math.inf}
        """For reads and for writes, because stores limit them separately."""

    def run[T](self, request: Callable[[], T], *, write: bool = False) -> T:
        """Raises :class:`StoreThrottledError`, or the last error of ``request``."""
        deadline, pause, faults = self._clock() + PATIENCE_SECONDS, _FIRST_PAUSE, 0
        cause = "it has asked for a pause"
        while True:
            if (left := self._not_before[write] - self._clock()) > 0:
                if self._not_before[write] > deadline:
                    raise StoreThrottledError(cause, left)
                self._sleep(left)
            try:
                return request()
            except GenericError as error:
                status = int(found[1]) if (found := _STATUS.search(str(error))) else None
                if status not in THROTTLED:
                    faults += 1
                    is_final = status is not None and status < 500 and status != 408
                    if is_final or faults > _QUICK_RETRIES or self._clock() > deadline:
                        raise
                    self._sleep(0.05 * 2**faults * random.uniform(0.5, 1))  # noqa: S311 - no secret
                    continue
                cause = cause_of(error)
            if self._clock() + pause > deadline:
                raise StoreThrottledError(cause, pause)
            self._sleep(pause * random.uniform(1, 1.25))  # noqa: S311 - no secret
            pause = min(2 * pause, _LONGEST_OWN_PAUSE)
            self._learn_pause(write)

    def _learn_pause(self, write: bool) -> None:
        with self._asking:
            if self._clock() >= max(self._not_before[write], self._asked_at[write] + _FIRST_PAUSE):
                seconds = min(self._ask(write), _LONGEST_PAUSE)
                self._asked_at[write] = self._clock()
                self._not_before[write] = self._clock() + seconds


def retry_after(headers: Mapping[str, str]) -> float:
    """The seconds that a response asks for, as a number or as a date. 0 if it does not say."""
    value = headers.get("Retry-After", "").strip()
    try:
        return max(0.0, float(value) if value.isdecimal() else parsedate_to_datetime(value).timestamp() - time.time())
    except ValueError:
        return 0.0

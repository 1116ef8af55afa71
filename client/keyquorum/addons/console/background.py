"""Work that takes longer than a page may load, such as an audit or a ceremony."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from keyquorum.cluster.progress import Progress, ProgressCallback
from keyquorum.cluster.request_warnings import collecting_warnings
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError


class BackgroundWork[T]:
    """Starts ``run``. When it is no longer :attr:`running`, it has a ``result`` or an ``error``."""

    def __init__(self, run: Callable[[ProgressCallback], Awaitable[T]]) -> None:
        self.progress: Progress | None = None
        self.result: T | None = None
        self.error: KeyquorumError | None = None
        self.warnings: list[str] = []
        self._task = asyncio.create_task(self._try(run))

    @property
    def running(self) -> bool:
        return not self._task.done()

    async def _try(self, run: Callable[[ProgressCallback], Awaitable[T]]) -> None:
        try:
            with collecting_warnings() as self.warnings:
                self.result = await run(self._note)
        except KeyquorumError as error:
            self.error = error
        except Exception as error:
            self.error = unexpected(error)

    def _note(self, progress: Progress) -> None:
        self.progress = progress

    async def wait(self, seconds: float) -> None:
        """Wait for its end, but at most ``seconds``."""
        await asyncio.wait([self._task], timeout=seconds)

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])


def unexpected(error: Exception) -> KeyquorumError:
    """Names only the type of the exception, because its text could contain secrets."""
    return UnavailableError(Reason.INTERNAL, f"unexpected {type(error).__name__} in the console")

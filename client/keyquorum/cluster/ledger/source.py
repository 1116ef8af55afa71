"""Sources of a log's files: their common interface, and a folder that ``keyquorum ledger export`` has written."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import TracebackType
from typing import Protocol, Self

from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.ledger.merkle import HASH_SIZE
from keyquorum_core.ledger.notes import MAX_NOTE
from keyquorum_core.ledger.tiles import MAX_ENTRY, TILE_WIDTH, EntryBundle, Tile, decode_bundle, encode_bundle

CHECKPOINT = "checkpoint"


class LogSource(Protocol):
    """The files of one log, with the paths of C2SP tlog-tiles. The caller must verify them."""

    @property
    def where(self) -> str:
        """The log's URL or folder, as a text for people."""

    async def read(self, path: str, max_bytes: int) -> bytes:
        """Read one file.

        Raises :class:`UnavailableError` if it cannot be read (``NOT_FOUND`` if it does not exist), and
        :class:`MalformedError` (``TOO_LARGE``) if it is larger than ``max_bytes``.
        """

    async def close(self) -> None:
        """Close the connections. After this, nothing can be read."""


def largest(name: EntryBundle | Tile) -> int:
    """The maximum size in bytes of a file with this name."""
    return name.width * (2 + MAX_ENTRY if isinstance(name, EntryBundle) else HASH_SIZE)


async def read_name(source: LogSource, name: EntryBundle | Tile) -> bytes:
    """Read a tile or an entry bundle.

    When a partial tile or bundle has become full, logs may delete the partial file (C2SP tlog-tiles). Then the partial
    content is taken from the full file. Raises the errors of :meth:`LogSource.read`, and :class:`MalformedError` for an
    invalid full bundle.
    """
    try:
        return await source.read(name.path, largest(name))
    except UnavailableError as gone:
        if gone.reason is not Reason.NOT_FOUND or name.width == TILE_WIDTH:
            raise
        missing = gone
    full = EntryBundle(name.index) if isinstance(name, EntryBundle) else Tile(name.level, name.index)
    try:
        data = await source.read(full.path, largest(full))
    except UnavailableError as error:
        raise missing if error.reason is Reason.NOT_FOUND else error from None
    if isinstance(name, EntryBundle):
        return encode_bundle(decode_bundle(data, TILE_WIDTH)[: name.width])
    return data[: name.width * HASH_SIZE]


async def read_checkpoint(source: LogSource) -> bytes:
    """Read the latest checkpoint, without verifying it. Raises the errors of :meth:`LogSource.read`."""
    return await source.read(CHECKPOINT, MAX_NOTE)


class DirectorySource:
    """A log whose files are in a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @property
    def where(self) -> str:
        return str(self._folder)

    async def read(self, path: str, max_bytes: int) -> bytes:
        return await asyncio.to_thread(self._read, path, max_bytes)

    def _read(self, path: str, max_bytes: int) -> bytes:
        file = self._folder / path
        try:
            with file.open("rb") as opened:
                data = opened.read(max_bytes + 1)
        except FileNotFoundError:
            raise UnavailableError(
                Reason.NOT_FOUND,
                f"the log has no {path}",
                expected=f"a file {file}",
                next_step="Copy the log again with `keyquorum ledger export`.",
            ) from None
        except OSError as error:
            raise UnavailableError(Reason.STORAGE, f"{file} can't be read", actual=error.strerror) from None
        if len(data) > max_bytes:
            raise MalformedError(Reason.TOO_LARGE, f"{path} is too large", expected=f"at most {max_bytes} bytes")
        return data

    async def close(self) -> None:
        """Does nothing: a folder needs no connection."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

"""Reads an auditor's copy of the log: a folder that ``keyquorum ledger export`` wrote, or a URL that serves the log.

Nothing that is read here is trusted. Callers verify the leaves with a checkpoint that the log has signed.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.ledger.log_keys import LogKeys, SignedCheckpoint, open_checkpoint
from keyquorum_core.ledger.notes import MAX_NOTE
from keyquorum_core.ledger.tiles import MAX_BUNDLE, TILE_WIDTH, EntryBundle, decode_bundle, tile_width
from keyquorum_runtime.disk.files import local_folder, read_bytes
from keyquorum_runtime.web.blocking import request

_SECONDS: Final = 120.0  # for a whole file


class AuditorsCopy:
    """A copy of the log at ``place``, a folder or URL. Methods block.

    Raises :class:`UnavailableError` if a file can't be read, and as :func:`open_checkpoint` for a copy of another
    log."""

    def __init__(self, place: str, log: LogKeys) -> None:
        folder = local_folder(place)
        self._read = _from_folder(folder) if folder is not None else _from_url(place.rstrip("/"))
        self.checkpoint: SignedCheckpoint = open_checkpoint(self._read("checkpoint", MAX_NOTE), log)

    def leaves(self, first: int, end: int) -> list[bytes]:
        """The leaves from ``first`` up to, but without, ``end``. The copy must have them."""
        size = self.checkpoint.checkpoint.size
        out: list[bytes] = []
        for index in range(first // TILE_WIDTH, -(-end // TILE_WIDTH)):
            bundle = EntryBundle(index, tile_width(0, index, size))
            entries = decode_bundle(self._read(bundle.path, MAX_BUNDLE), bundle.width)
            begin = index * TILE_WIDTH
            out += entries[max(0, first - begin) : end - begin]
        return out


def _from_folder(folder: Path) -> Callable[[str, int], bytes]:
    return lambda path, max_bytes: read_bytes(folder / path, f"the copy's file {path}", max_bytes)


def _from_url(url: str) -> Callable[[str, int], bytes]:
    if not url.startswith(("http://", "https://")):
        raise MalformedError(
            Reason.MALFORMED, "not a copy of the ledger", expected="a folder, or an http(s) URL", actual=ascii(url[:80])
        )

    def read(path: str, max_bytes: int) -> bytes:
        try:
            answer = request("GET", f"{url}/{path}", seconds=_SECONDS, max_bytes=max_bytes)
        except UnavailableError as error:
            if error.reason is Reason.TOO_LARGE:
                expected = f"at most {max_bytes} bytes"
                raise MalformedError(Reason.TOO_LARGE, f"{url}/{path} is too large", expected=expected) from None
            problem = error.actual
        else:
            if answer.status == 200:
                return answer.body
            problem = f"HTTP status {answer.status}"
        raise UnavailableError(Reason.UNAVAILABLE, f"{url}/{path} can't be read", actual=problem)

    return read

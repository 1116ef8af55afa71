"""Stores full tiles and entry bundles in an object store, under their C2SP paths.

Each one is stored once and never deleted or changed. Partial tiles are made from the leaf store and the edge. If the
object store already has other bytes for a tile, the log's database was rolled back, or two logs use the same store.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from obstore.exceptions import BaseError

from keyquorum_coordinator.storage.errors import cause_of
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.ledger.tiles import MAX_BUNDLE, TILE_WIDTH, EntryBundle, Tile, decode_bundle


class TileObjects(Protocol):
    """The functions that the log needs from an object store. They block. Errors are :class:`OSError` or obstore's."""

    def put_durable(self, path: str, data: bytes) -> None: ...
    def read(self, path: str, max_bytes: int) -> bytes | None: ...
    def exists(self, path: str) -> bool: ...


class TileStore:
    """The tile store. Methods block. Raises :class:`UnavailableError` (``STORAGE``) if the object store fails."""

    def __init__(self, objects: TileObjects) -> None:
        self._objects = objects

    def write(self, contents: list[tuple[Tile | EntryBundle, bytes]]) -> None:
        """Store full tiles and bundles. They are durable when this returns. Idempotent.

        Raises :class:`RefusedError` (``LEDGER_FORK``) if the store has a different tile or bundle at this path."""
        for name, data in contents:
            present = self._do(self._objects.read, name.path, MAX_BUNDLE)
            if present is None:
                self._do(self._objects.put_durable, name.path, data)
            elif present != data:
                raise RefusedError(
                    Reason.LEDGER_FORK,
                    "the object store has a different version of a tile of this log",
                    expected=f"{name.path} with the content from the ledger's database",
                    actual="other bytes",
                    next_step="The ledger's database was rolled back, or another log uses this store. Restore the "
                    "database that belongs to this store",
                )

    def read(self, name: Tile | EntryBundle) -> bytes:
        """A full tile or bundle. Raises :class:`UnavailableError` (``STORAGE``) if it is missing."""
        data = self._do(self._objects.read, name.path, MAX_BUNDLE)
        if data is None:
            raise UnavailableError(
                Reason.STORAGE,
                "a tile of the ledger is missing in the object store",
                expected=name.path,
                actual="no object",
                next_step="Restore the object store from its backup",
            )
        return data

    def leaves(self, first: int, end: int) -> list[bytes]:
        """Leaves from number ``first`` on, up to ``end``, as far as there are full bundles. They are not verified."""
        out: list[bytes] = []
        while first + len(out) < end:
            index, offset = divmod(first + len(out), TILE_WIDTH)
            if not self.holds(EntryBundle(index)):
                break
            out += decode_bundle(self.read(EntryBundle(index)), TILE_WIDTH)[offset:]
        return out[: end - first]

    def holds(self, name: Tile | EntryBundle) -> bool:
        return self._do(self._objects.exists, name.path)

    @staticmethod
    def _do[T](call: Callable[..., T], *arguments: object) -> T:
        try:
            return call(*arguments)
        except (BaseError, OSError) as error:
            raise UnavailableError(
                Reason.STORAGE,
                "the ledger's object store failed",
                actual=cause_of(error),
                next_step="Check the store and its free space. Until it works, entries stay in the ledger's database",
            ) from None

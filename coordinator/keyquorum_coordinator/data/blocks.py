"""The blocks of data sets in the object store (docs/spec/data-store.md).

The store itself is the record of which blocks exist, so an upload writes nothing to the database. Every method raises
:class:`UnavailableError` (``STORAGE``) if the store fails.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Sequence
from typing import Final

from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_runtime.blocks.layout import PIECE_BYTES, BlockLayout, split_digests
from keyquorum_runtime.blocks.read_urls import GROUP

_WRITE_URLS: Final = 16
_NAME: Final = re.compile(r"/([0-9]{1,6})/([0-9a-f]{64})\Z")


class Blocks:
    """The blocks of one data set."""

    def __init__(self, objects: ObjectStorage, layout: BlockLayout) -> None:
        self._objects = objects
        self.layout = layout

    async def present(self) -> list[tuple[int, bytes]]:
        """Index and digest of the blocks that have the right size, at most one for each index."""
        layout = self.layout

        def work() -> list[tuple[int, bytes]]:
            found = {}
            for path, size in self._objects.sizes(layout.prefix).items():
                if (name := _NAME.search(path)) and size == layout.size(int(name[1])):
                    found[int(name[1])] = bytes.fromhex(name[2])
            return sorted(found.items())

        return await stored(work)

    async def urls(self, blocks: Sequence[tuple[int, bytes]], *, write: bool) -> list[str]:
        """URLs for the blocks with these indices and digests. Raises ``TOO_LARGE`` for too many."""
        most = _WRITE_URLS if write else GROUP
        if len(blocks) > most:
            raise MalformedError(
                Reason.TOO_LARGE, "the call names too many blocks", expected=f"at most {most}", actual=len(blocks)
            )
        paths = [self.layout.path(index, digest) for index, digest in blocks]

        def sign(some: Sequence[str]) -> list[str]:
            return [self._objects.signed_url(path, write=write) for path in some]

        # With some credentials, each signature is a request to the cloud. So several threads sign.
        signed = await asyncio.gather(*(stored(sign, paths[at : at + 16]) for at in range(0, len(paths), 16)))
        return [url for some in signed for url in some]

    async def write(self, index: int, digest: bytes, pieces: Sequence[bytes], root: bytes) -> None:
        """Store a block durably, in place of any other with this index. But the one in the list with the digest
        ``root`` stays. Raises ``DIGEST``."""
        path = self.layout.path(index, digest)

        def work() -> None:
            data = b"".join(pieces)
            self._check(index, digest, data)
            self._objects.put(path, data)
            for other in self._objects.paths(path.rpartition("/")[0]):
                if other != path and not self._delete_unless_listed(other, index, root):
                    self._delete([path])
                    raise RefusedError(Reason.DIGEST, f"the data set has another block {index}")

        await stored(work)

    def _delete_unless_listed(self, path: str, index: int, root: bytes) -> bool:
        """Returns whether the object is gone. A lock would not stop ``Complete`` at another coordinator."""
        saved = None
        listed = self._listed(index, root)
        if listed is None:
            try:
                saved = self._objects.get(path, 0, self.layout.size(index))
            except FileNotFoundError:
                return True
        elif path == self.layout.path(index, listed):
            return False
        self._delete([path])
        # The list and `Complete` could both overtake a slow deletion.
        if saved is not None and (listed := self._listed(index, root)) and path == self.layout.path(index, listed):
            self._objects.put(path, saved)
            return False
        return True

    def _listed(self, index: int, root: bytes) -> bytes | None:
        """The digest that this block must have. None if the list is absent or damaged."""
        layout = self.layout
        if index == layout.count:
            return root
        try:
            listed = self._objects.get(layout.path(layout.count, root), 0, layout.size(layout.count))
            self._check(layout.count, root, listed)
        except (FileNotFoundError, RefusedError):
            return None
        return split_digests(listed)[index]

    async def read(self, index: int, digest: bytes) -> AsyncGenerator[bytes]:
        """The block in pieces, NOT VERIFIED. Raises ``NOT_FOUND`` if the store says that it has no such object."""
        path, size = self.layout.path(index, digest), self.layout.size(index)

        def piece(at: int) -> bytes:
            try:
                return self._objects.get(path, at, min(PIECE_BYTES, size - at))
            except FileNotFoundError:
                raise self._lacking(index) from None

        for at in range(0, size, PIECE_BYTES):
            yield await stored(piece, at)

    async def check_complete(self, root: bytes) -> None:
        """Check that every block of the list with the digest ``root`` is there, and delete all other objects. Raises
        ``NOT_FOUND`` and ``DIGEST``."""
        layout = self.layout
        listed = b"".join([piece async for piece in self.read(layout.count, root)])

        def work() -> None:
            self._check(layout.count, root, listed)
            sizes = self._objects.sizes(layout.prefix)
            for index, digest in enumerate([*split_digests(listed), root]):
                if sizes.pop(layout.path(index, digest), None) != layout.size(index):
                    raise self._lacking(index)
            self._delete(list(sizes))

        await stored(work)

    async def has_list(self, root: bytes) -> bool:
        """Whether the store has an object for the list with the digest ``root``. A push writes that last."""
        path = self.layout.path(self.layout.count, root)
        return path in await stored(self._objects.paths, path.rpartition("/")[0])

    async def require_listed(self, index: int, digest: bytes, root: bytes) -> None:
        """Raises ``DIGEST`` if the list with the digest ``root`` names another block for this index. If the store has
        lost or damaged that list, any block passes, so that the owner can repair the data set."""
        self.layout.path(index, digest)  # checks the index
        expected = await stored(self._listed, index, root)
        if expected is not None and digest != expected:
            raise RefusedError(Reason.DIGEST, f"the data set has another block {index}", expected=expected.hex())

    async def remove(self) -> None:
        await stored(self._objects.clear, self.layout.prefix)

    def _delete(self, paths: list[str]) -> None:
        if paths:
            self._objects.delete(paths)

    def _check(self, index: int, digest: bytes, data: bytes) -> None:
        if len(data) != self.layout.size(index) or self.layout.digest(index, data) != digest:
            raise RefusedError(Reason.DIGEST, f"block {index} has another size or digest", expected=digest.hex())

    def _lacking(self, index: int) -> StateError:
        return StateError(
            Reason.NOT_FOUND,
            f"the store lacks block {index} of data set {self.layout.data_set}",
            next_step="Its owner runs `keyquorum data push FILE` again, which uploads only the missing blocks.",
        )

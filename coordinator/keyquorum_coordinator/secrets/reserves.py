"""Keeps owners' signed copies of their stocks of slots in the object store (docs/spec/small-ciphertext.md).

A copy has no secret, and only its signer verifies it. Each caller has one copy for each scope, which the next replaces.
The marks of a caller's used slots are stored in the same way, under another scope.
"""

from __future__ import annotations

import hashlib
import threading
from typing import Final

from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_core.encoding.names import KEY_ID, check, within
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.release.reserve_copy import MAX_STOCK_COPY
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.guard import AuthenticatedPeer

_MAX_COPIES: Final = 4096
"""Of one caller."""
_SCOPE_BYTES: Final = 32
_LOCKS: Final = 64


class Reserves:
    """The objects are ``stocks/OWNER/KEY/NAME/CALLER.SCOPE``. Owner and caller are digests of their names."""

    def __init__(self, objects: ObjectStorage) -> None:
        self._objects = objects
        self._locks = [threading.Lock() for _ in range(_LOCKS)]

    async def exchange(self, peer: AuthenticatedPeer, request: pb.StockRequest) -> bytes:
        """Keep the request's copy, or else return the one that is kept. Raises ``STATE``, ``QUOTA``, ``STORAGE``."""
        check(KEY_ID, request.key_id, "key id")
        check(KEY_ID, request.name, "name")
        within(len(request.scope), "size of the scope", _SCOPE_BYTES, _SCOPE_BYTES)
        within(len(request.stock), "size of the reserve of key slots", 0, MAX_STOCK_COPY)
        if peer.delegation is not None:
            peer.delegation.require_key(request.key_id)
            peer.delegation.require_name(request.name)
        # A member of a team must not replace the copies of the others.
        caller = _digest(peer.actor)
        path = f"{_folder(peer.name)}/{request.key_id}/{request.name}/{caller}.{request.scope.hex()}"
        if not request.stock:
            return await stored(self._read, path)
        await stored(self._replace, path, request, _folder(peer.name), caller)
        return b""

    async def names(self, owner: str, key_id: str) -> list[str]:
        """The names under which this owner has copies for this key. Raises ``STORAGE``."""
        check(KEY_ID, key_id, "key id")
        return sorted(await stored(self._objects.folders, f"{_folder(owner)}/{key_id}"))

    def _read(self, path: str) -> bytes:
        try:
            return self._objects.get(path, 0, MAX_STOCK_COPY)
        except FileNotFoundError:
            return b""

    def _replace(self, path: str, request: pb.StockRequest, folder: str, caller: str) -> None:
        # Two processes that claim slots from the same copy must not both succeed.
        with self._locks[int(_digest(path), 16) % _LOCKS]:
            if request.replaces and request.replaces != hashlib.sha256(self._read(path)).digest():
                raise StateError(Reason.STATE, "another process has replaced the spare slots since you read them")
            self._write(path, request.stock, folder, caller)

    def _write(self, path: str, stock: bytes, folder: str, caller: str) -> None:
        if not self._objects.exists(path):
            copies = sum(f"/{caller}." in each for each in self._objects.paths(folder))
            if copies >= _MAX_COPIES:
                raise RefusedError(
                    Reason.QUOTA, "you have too many reserves of key slots", expected=f"at most {_MAX_COPIES}"
                )
        self._objects.put(path, stock)


def _folder(owner: str) -> str:
    return f"stocks/{_digest(owner)}"


def _digest(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:32]

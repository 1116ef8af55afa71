"""The cipher of the synchronous client."""

from __future__ import annotations

import os
from collections.abc import Coroutine, Iterable
from types import TracebackType
from typing import Any, Protocol, Self

from keyquorum.cluster.ledger.data_uses import EpochUse
from keyquorum.secrets.cipher import AsyncCipher, Item, WrappedKey, new_key
from keyquorum.secrets.epochs import CipherState
from keyquorum_core.errors import KeyquorumError


class _Run(Protocol):
    def __call__[T](self, work: Coroutine[Any, Any, T]) -> T: ...


class Cipher:
    """A thread-safe cipher that encrypts and decrypts small secrets. Create it with :meth:`Client.cipher`.

    It has the same methods and errors as :class:`AsyncCipher`. A call that uses a cached key runs entirely in the
    calling thread.
    """

    def __init__(self, cipher: AsyncCipher, run: _Run) -> None:
        self._async = cipher
        self._run = run

    def __repr__(self) -> str:
        return repr(self._async).removeprefix("Async")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Discard all keys. It is safe to call this more than once."""
        self._async.close()

    def encrypt(self, plaintext: bytes, associated_data: bytes = b"") -> bytes:
        """Encrypt up to 1 MiB under the newest epoch. Decryption requires the same ``associated_data``."""
        found = self._async._encrypt_at_once(plaintext, associated_data)
        return self._run(self._async.encrypt(plaintext, associated_data)) if found is None else found

    def decrypt(self, ciphertext: bytes, associated_data: bytes = b"") -> bytes:
        """Decrypt a ciphertext of any epoch that the owner allows."""
        found = self._async._decrypt_at_once(ciphertext, associated_data)
        return self._run(self._async.decrypt(ciphertext, associated_data)) if found is None else found

    def rewrap(self, ciphertext: bytes, associated_data: bytes = b"") -> bytes:
        """Re-encrypt a ciphertext under the newest epoch."""
        return self._run(self._async.rewrap(ciphertext, associated_data))

    def data_key(self, bits: int = 256, associated_data: bytes = b"") -> WrappedKey:
        """Generate a random key of 128, 256 or 512 bits, and return it with its ciphertext."""
        key = new_key(bits)
        return WrappedKey(key, self.encrypt(key, associated_data))

    def encrypt_many(self, items: Iterable[Item]) -> list[bytes | KeyquorumError]:
        """Encrypt each item, with one request for up to 1,000 items. If an item fails, its error is returned in its
        place."""
        return self._run(self._async.encrypt_many(list(items)))

    def decrypt_many(self, items: Iterable[Item]) -> list[bytes | KeyquorumError]:
        """Decrypt each item. Batching and errors work as in :meth:`encrypt_many`."""
        return self._run(self._async.decrypt_many(list(items)))

    def rewrap_many(self, items: Iterable[Item]) -> list[bytes | KeyquorumError]:
        """Rewrap each item. Batching and errors work as in :meth:`encrypt_many`."""
        return self._run(self._async.rewrap_many(list(items)))

    def prepare(self) -> int:
        """Switch to the newest epoch, fill its reserve of key slots, and return the epoch's number."""
        return self._run(self._async.prepare())

    def state(self) -> CipherState:
        """Return the key's epochs, which of them ciphertexts may depend on, and the oldest that may still decrypt."""
        return self._run(self._async.state())

    def uses(self, *, log: str | None = None, ca: str | os.PathLike[str] | None = None) -> tuple[EpochUse, ...]:
        """Verify the whole ledger, and return how often slots of each epoch of the key were requested.

        ``log`` is the ledger's URL or folder, and defaults to the one in the roster. ``ca`` is the CA certificate for
        its server.
        """
        return self._run(self._async.uses(log=log, ca=ca))

    def set_oldest(self, epoch: int) -> None:
        """Make the custodians refuse ciphertexts of earlier epochs. A lower number allows them again."""
        self._run(self._async.set_oldest(epoch))

    def release_epochs(self) -> tuple[int, ...]:
        """Give up the epochs before the oldest allowed one, and return them.

        Once they are erased, their ciphertexts can no longer be decrypted. The change takes effect after the
        custodians' waiting period, and calling :meth:`set_oldest` with a lower number cancels it.
        """
        return self._run(self._async.release_epochs())

"""Seeds that are keys in a PKCS#11 token. They are moved into the token when they are made, and never leave it.

The keystore's row for such a seed has two encrypted values: the key's ``CKA_ID`` (32 bytes) and a check value (32
bytes). The check value is an HMAC-SHA-256 with the seed as key over its commitment.

At each start, the seeds are checked against the commitments in the certificate. For this, the token hashes its keys
(C_DigestKey). If a token cannot hash keys, it computes the check values again, and they are compared with the ones in
the rows.

The ``CKA_ID`` is 16 random bytes and a 16-byte tag of keystore, key id and epoch. The tag finds keys in the token that
have no row, because the row was deleted or never committed. These keys are destroyed. Keys of epochs that this keystore
does not know are not destroyed: an old copy of a keystore must not erase keys that the current one made.
"""

from __future__ import annotations

import hmac
import os
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from keyquorum_core.ceremony.make import commitment
from keyquorum_core.encoding.transcript import H, u64be
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from keyquorum_runtime.system.logs import logger

_ID: Final = 32
_RANDOM: Final = 16
_CHECK: Final = 32
_SHOWN: Final = 8
_CHECK_LABEL: Final = b"keyquorum/v1/token-seed-check"


@dataclass(frozen=True, slots=True)
class TokenSeed:
    """A seed in a token (:class:`keyquorum_core.ceremony.make.RetainedSeed`). ``key_id`` is the key's CKA_ID.
    ``hashes``: whether the token can hash its keys."""

    token: Pkcs11Token
    key_id: bytes
    check: bytes = field(repr=False)
    hashes: bool

    def mac(self, message: bytes) -> bytes:
        return self.token.mac(self.key_id, message)

    def sha256(self, before: bytes, after: bytes) -> bytes:
        return self.token.digest(self.key_id, before, after)

    def is_committed(self, before: bytes, commitment: bytes) -> bool:
        if self.hashes:
            return hmac.compare_digest(self.sha256(before, b""), commitment)
        return hmac.compare_digest(self.mac(_CHECK_LABEL + commitment), self.check)


class TokenSeeds:
    """The seeds of one keystore in one token. ``instance`` is the random name that marks the keystore's keys there."""

    def __init__(self, token: Pkcs11Token, instance: bytes, custodian: str) -> None:
        self.token = token
        self.instance = instance
        self._label = _label(custodian)
        self._keys = token.seeds(self._label)
        self._new: list[bytes] = []
        self._doomed: list[bytes] = []
        self._foreign: list[bytes] = []
        self.hashes = self._can_hash()

    @staticmethod
    def destroy_all(token: Pkcs11Token, instance: bytes, custodian: str, epochs: Collection[tuple[str, int]]) -> None:
        """Destroy one keystore's seeds of these epochs. This also works in a token that takes no further keys."""
        tags = {_tag(instance, key_id, epoch) for key_id, epoch in epochs}
        for object_id in token.seeds(_label(custodian)):
            if object_id[_RANDOM:] in tags:
                token.destroy(object_id)

    def warnings(self) -> list[str]:
        """Names the seeds of other keystores that the last :meth:`sweep` found, such as the one before a restore."""
        if not self._foreign:
            return []
        shown = ", ".join(each.hex() for each in self._foreign[:_SHOWN])
        return [
            f"the token has {len(self._foreign)} seeds of another keystore with this custodian's id, and no erasure"
            f" removes them; see docs/guides/custodian/restore.md. The first ones have the CKA_ID {shown}"
        ]

    async def test(self) -> None:
        """Let the token compute with one seed, if it has any. Raises the errors of :meth:`TokenSession.call`."""
        await self.token.session.ask(self.token.macs(sorted(self._keys)[:1], b"keyquorum test"))

    def _can_hash(self) -> bool:
        """Whether the token can hash its seeds. Tests this with a stored seed, so it also works in a full token."""
        if not self._keys:
            return True
        seed_id = min(self._keys)
        try:
            self.token.digest(seed_id, b"keyquorum probe", b"")
        except UnavailableError:
            # Modules refuse C_DigestKey with various errors. A token that cannot use the seed at all raises here.
            self.token.mac(seed_id, b"keyquorum probe")
            return False
        return True

    def put(self, ceremony_id: str, key_id: str, epoch: int, index: int, seed: bytes) -> bytes:
        """Store a seed in the token, and return the value for its row. :meth:`forget_new` undoes this.

        Raises the errors of :meth:`Pkcs11Token.put_seed`, and ``UNSUPPORTED`` if the token computes something else with
        the seed than this process."""
        object_id = os.urandom(_RANDOM) + _tag(self.instance, key_id, epoch)
        self._new.append(object_id)
        self.token.put_seed(object_id, self._label, seed)
        self._keys.add(object_id)
        if len(self._keys) == 1:
            self.hashes = self._can_hash()
        message = _CHECK_LABEL + commitment(ceremony_id, index, seed)
        check = hmac.digest(seed, message, "sha256")
        if not hmac.compare_digest(self.token.mac(object_id, message), check):
            raise UnavailableError(
                Reason.UNSUPPORTED,
                "the token computes a wrong HMAC with a seed",
                expected="HMAC-SHA-256 (CKM_SHA256_HMAC)",
                next_step="Use another token, or the scheme pkcs11, which keeps the seeds in the keystore.",
            )
        return object_id + check

    def require_stored(self) -> None:
        """Log in again, and raise ``UNSUPPORTED`` unless the token still has all new seeds."""
        self.token.session.renew()
        missing = set(self._new) - self.token.seeds(self._label)
        if missing:
            raise UnavailableError(
                Reason.UNSUPPORTED,
                "the token has lost seeds that were just stored; nothing was changed",
                expected=f"{len(self._new)} keys",
                actual=f"{len(missing)} of them are missing after a new login",
                next_step="Use another token, or the scheme pkcs11, which keeps the seeds in the keystore.",
            )

    def get(self, value: bytes) -> TokenSeed:
        """The seed of a row's value. Raises ``STORAGE`` if the value is not of this kind, or if the key is not in the
        token."""
        if len(value) != _ID + _CHECK:
            raise MalformedError(Reason.STORAGE, "the stored value of a seed does not name a key in a token")
        if value[:_ID] not in self._keys:
            raise UnavailableError(
                Reason.STORAGE,
                "a seed of this keystore is missing in the token",
                expected=f"a key with CKA_ID {value[:_ID].hex()}",
                actual="none",
                next_step="Connect the token that holds the seeds, or repair this custodian's keys from the others.",
            )
        return TokenSeed(self.token, value[:_ID], value[_ID:], self.hashes)

    def drop(self, value: bytes) -> None:
        """Mark the key of a deleted row. The next :meth:`settle` destroys it."""
        self._doomed.append(value[:_ID])

    def settle(self) -> None:
        """Call this after a commit: keep the new keys, and destroy the dropped ones. If one cannot be destroyed now,
        :meth:`sweep` does it later."""
        doomed, self._doomed, self._new = self._doomed, [], []
        for object_id in doomed:
            self._destroy(object_id)

    def forget_new(self) -> None:
        """Call this after a failed transaction: destroy the new keys, and keep the dropped ones."""
        new, self._new, self._doomed = self._new, [], []
        for object_id in new:
            self._destroy(object_id)

    def _destroy(self, object_id: bytes) -> None:
        try:
            self.token.destroy(object_id)
        except KeyquorumError as error:
            logger().warning(
                "a deleted seed could not be destroyed in the token yet", key=object_id.hex(), why=error.message
            )
        else:
            self._keys.discard(object_id)

    def sweep(self, rows: Collection[bytes], epochs: Collection[tuple[str, int]]) -> int:
        """Destroy keys of these epochs that are not in ``rows``, and return their number. Raises ``UNAVAILABLE`` if one
        cannot be destroyed."""
        self._keys = self.token.seeds(self._label)
        tags = {_tag(self.instance, key_id, epoch) for key_id, epoch in epochs}
        known = {value[:_ID] for value in rows}
        self._foreign = sorted(found for found in self._keys - known if found[_RANDOM:] not in tags)
        orphans = [found for found in self._keys if found[_RANDOM:] in tags and found not in known]
        for object_id in orphans:
            self.token.destroy(object_id)
            self._keys.discard(object_id)
        return len(orphans)


def _label(custodian: str) -> str:
    return f"keyquorum seed {custodian}"


def _tag(instance: bytes, key_id: str, epoch: int) -> bytes:
    return H("keyquorum/v1/token-seed", instance, key_id.encode(), u64be(epoch))[: _ID - _RANDOM]

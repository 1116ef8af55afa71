"""The client's methods that read the cluster's keys. They load nothing that only operators need."""

from __future__ import annotations

import asyncio

from keyquorum.admin.status.stated import Stated
from keyquorum.cluster import keys as keyring
from keyquorum.cluster.keys import KeyRecord
from keyquorum.cluster.session import Session

__all__ = ["KeyMethods"]


class KeyMethods:
    """Lists keys and their epochs."""

    def __init__(self, session: Session) -> None:
        self._session = session

    async def keys(self) -> tuple[KeyRecord, ...]:
        """Return the newest epoch of each key of the cluster. Their certificates are verified."""
        listing, changes = keyring.list_keys(self._session.connection(), self._session.profile), self._session.changes()
        if changes is None:
            return await listing
        asking = asyncio.create_task(changes.status((), patient=True, outlook=False))
        try:
            listed, reading = await listing, await asking
        finally:
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)
        stated = await asyncio.to_thread(
            Stated, self._session.profile.quorum, reading.statements, reading.attachments, {}
        )
        return await asyncio.to_thread(stated.with_hidden, listed)

    async def key(self, key_id: str, epoch: int | None = None) -> KeyRecord:
        """Return one epoch of a key, by default the newest. Its certificate is verified.

        Raises :class:`StateError` (``UNKNOWN_KEY`` or ``EPOCH``) if there is no such key or epoch, and
        :class:`RefusedError` if a custodian that made the epoch did not sign its certificate.
        """
        return await self._session.key(key_id, epoch)

    async def key_epochs(self, key_id: str) -> tuple[KeyRecord, ...]:
        """Return all epochs of a key, the newest first. Their certificates are verified."""
        listed = await keyring.list_epochs(self._session.connection(), self._session.profile, key_id)
        numbers, changes = {each.epoch for each in listed}, self._session.changes()
        if changes is None or len(numbers) == max(numbers):
            return listed
        # `rekey` says which epochs to destroy. One that the coordinator leaves out would keep its stolen seeds.
        reading = await changes.status((), patient=True, outlook=False)
        stated = await asyncio.to_thread(
            Stated, self._session.profile.quorum, reading.statements, reading.attachments, {}
        )
        return await asyncio.to_thread(stated.with_hidden_epochs, key_id, listed)

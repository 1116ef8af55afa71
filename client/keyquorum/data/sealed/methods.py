"""The client's methods for sealing keys and grants."""

from __future__ import annotations

from keyquorum._operator_methods import ClusterClient
from keyquorum.data.sealed import opening
from keyquorum_core.datasets.sealing_key import SealingKey

__all__ = ["SealingClient"]


class SealingClient(ClusterClient):
    """A base class of :class:`keyquorum.aio.AsyncClient`."""

    async def key_export(self, key_id: str) -> SealingKey:
        """Return the verified sealing key of the newest epoch. Its ``encoded`` bytes are the ``.kqpub`` file.

        Raises ``NO_QUORUM`` unless a deciding set has signed it, and ``UNSUPPORTED`` if the committee is too large.
        """
        return await opening.fetch_sealing_key(self, key_id, (await self.key(key_id)).epoch)

"""The client's methods that keep an owner's data available."""

from __future__ import annotations

from collections.abc import Sequence

from keyquorum._operator_methods import ClusterClient
from keyquorum.data.notices import notify
from keyquorum_core.job.data_notice import DEREGISTER, POSTPONE, REGISTER

__all__ = ["KeepingClient"]


class KeepingClient(ClusterClient):
    """A part of :class:`keyquorum.aio.AsyncClient`."""

    async def data_register(self, key: str, epoch: int, files: Sequence[str]) -> None:
        """Tell the custodians that files depend on an epoch. Then only the operators can destroy it.

        ``files`` are the files' ids, or any SHA-256 digests in hex. Raises :class:`UnavailableError` (``NO_QUORUM``) if
        too few custodians confirm it, and :class:`StateError` (``KEY_STATE``) if it is too late.
        """
        await notify(self, key, epoch, REGISTER, files)

    async def data_deregister(self, key: str, epoch: int, files: Sequence[str] | None) -> None:
        """Undo :meth:`data_register` for these files, or with None for all files of this owner under the epoch."""
        if files is None or files:
            await notify(self, key, epoch, DEREGISTER, files or ())

    async def data_postpone(self, key: str, epoch: int, until: int) -> None:
        """Ask the custodians to keep an epoch until this time: unix seconds, at most 366 days from now.

        0 withdraws the request. Raises the errors of :meth:`data_register`.
        """
        await notify(self, key, epoch, POSTPONE, until=until)

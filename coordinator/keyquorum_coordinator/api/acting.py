"""Decides under which owner's name a caller acts (docs/spec/transfer.md, "The coordinator").

Custodians judge every signature themselves. These checks guard what only the coordinator has: stored data and lists.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

from keyquorum_coordinator.sharing.delegates import DelegateAccess
from keyquorum_coordinator.sharing.transfers import NameHolders
from keyquorum_core.changes.transfers import retired_error
from keyquorum_core.encoding.names import PRINCIPAL, check
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.workloads import WORKLOAD
from keyquorum_runtime.rpc.guard import AuthenticatedPeer

_OWN_BUSINESS: Final = (
    "/keyquorum.v1.Certificates/",
    "/keyquorum.v1.Changes/State",
    "/keyquorum.v1.Cluster/Describe",
    "/grpc.",
)
"""Calls that a caller can always make as itself."""


class Acting:
    """The guard's hook."""

    def __init__(
        self, name_holders: NameHolders, delegates: DelegateAccess, admit: Callable[[str], Awaitable[None]]
    ) -> None:
        """``admit`` gets each method first, and raises while the database would answer it wrongly."""
        self._admit = admit
        self._delegates = delegates
        self._name_holders = name_holders

    async def __call__(
        self, peer: AuthenticatedPeer, name: str, method: str, *, is_open: bool = False
    ) -> AuthenticatedPeer:
        """The caller as the services see it. ``name`` is the one that it wants to act for, or empty.
        ``is_open`` means that the call was admitted before.

        Raises :class:`RefusedError` (``UNKNOWN_OWNER``), and ``NO_QUORUM``.
        """
        await self._admit(method)
        if peer.role not in ("owner", WORKLOAD) or method.startswith(_OWN_BUSINESS[0]):
            return peer
        if peer.role == WORKLOAD:
            check(PRINCIPAL, name, "name to act for")
            return await self._delegates.acting(peer, name, method, is_open=is_open)
        try:
            if name not in ("", peer.name) and await self._is_for_team(peer, name):
                await self._owner(peer, peer.name)  # the team's list can still name someone who has left
                return await self._delegates.acting(peer, name, method)
            return await self._owner(peer, name or peer.name)
        except RefusedError:
            if method.startswith(_OWN_BUSINESS):  # so that it can see who controls the name
                return peer
            raise

    async def _is_for_team(self, peer: AuthenticatedPeer, name: str) -> bool:
        """An heir can have a team under the name that it has inherited."""
        check(PRINCIPAL, name, "name to act for")
        if not await self._delegates.is_team(name):
            return False
        last = await self._name_holders.of_name(name)
        return last is None or last.heir != peer.name

    async def _owner(self, peer: AuthenticatedPeer, name: str) -> AuthenticatedPeer:
        check(PRINCIPAL, name, "name to act for")
        last = await self._name_holders.of_name(name, sure=name != peer.name)
        if last is not None and last.heir == peer.name:
            return peer if name == peer.name else replace(peer, name=name, actor=peer.name)
        # Any owner could read or change another one's entries.
        if name != peer.name:
            raise RefusedError(
                Reason.UNKNOWN_OWNER,
                f"{peer.name} may not act for {name}",
                next_step=f"`keyquorum identity show {name}` says who controls that name. "
                "That owner adds members with `keyquorum team add`.",
            )
        # Someone who has left still has the profile.
        if last is not None:
            raise retired_error(last)
        return peer

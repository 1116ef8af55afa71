"""Admits custodians that have no open port to the coordinator's listener, and gives them their tunnels.

gRPC trusts every root for every name. A custodian's certificate is an authority, and a corrupt custodian can use it to
issue a certificate in an operator's name. So while the listener trusts custodians, each caller's certificate must come
from the issuer that is responsible for its name.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_protos.v1 import tunnels_pb2_grpc as rpc
from keyquorum_runtime.rpc.guard import AuthenticatedPeer, peer_of
from keyquorum_runtime.tls.certificates import is_issued_by, is_root_of

CARRY: Final = "/keyquorum.v1.Tunnels/Carry"
TUNNEL_ROLES: Final = {CARRY: frozenset({"custodian"})}
_MAX_KNOWN: Final = 100_000


class TunnelsService(rpc.TunnelsServicer):
    """``callers`` returns the issuers of the certificates of all other roles."""

    def __init__(self, fanout: Fanout, callers: Callable[[], Sequence[bytes]]) -> None:
        self._fanout = fanout
        self._callers = callers
        self._custodians = fanout.tunnels.custodians
        self._known: set[bytes] = set()

    def roots(self) -> tuple[bytes, ...]:
        """The listener's roots."""
        return (*self._callers(), *(each for name in self._custodians for each in self._roots_of(name)))

    def admit(self, peer: AuthenticatedPeer) -> None:
        """Check each call. Raises :class:`RefusedError` (``ROLE``)."""
        if not self._custodians or peer.certificate in self._known:
            return
        issuers = self._roots_of(peer.name) if peer.role == "custodian" else self._callers()
        # A custodian could call as another one or as an operator. The callers' authority could call as a custodian.
        if not is_issued_by(peer.certificate, issuers):
            raise RefusedError(Reason.ROLE, "the issuer of the caller's certificate may not certify this name")
        if len(self._known) >= _MAX_KNOWN:
            self._known.clear()
        self._known.add(peer.certificate)

    def _roots_of(self, custodian: str) -> list[bytes]:
        found = self._fanout.certificates_of(custodian) if custodian in self._custodians else ()
        # TLS tries only one root with each subject. A root with another member's subject could lock that member out.
        # So could one that TLS cannot read, because it then skips all later ones.
        return [each for each in found if is_root_of(each, "custodian", custodian)]

    async def Carry(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        await self._fanout.tunnels.carry(peer_of(context).name, context)

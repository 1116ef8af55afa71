"""How coordinators reach a locked or unlocked custodian: at its port, through its tunnels, or both."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import grpc.aio

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_custodian.config import CONFIG_NAME
from keyquorum_custodian.server.listener import Listener, listen
from keyquorum_protos.v1 import custodian_pb2 as pb

if TYPE_CHECKING:
    from keyquorum_custodian.node import CustodianNode
    from keyquorum_custodian.server.sealed_node import SealedNode
    from keyquorum_custodian.server.tunnels import TunnelDialer


class Reach:
    def __init__(self, node: CustodianNode | SealedNode) -> None:
        self._node = node
        self._dialer: TunnelDialer | None = None
        self._called_at = 0

    async def listen(
        self,
        services: Mapping[str, str],
        add: Callable[[grpc.aio.Server], None],
        observe: Callable[[str, str], None],
        *,
        serving: bool = True,
        screen: Callable[[str, Any], None] = lambda method, context: None,
    ) -> Listener:
        """Open the listener for coordinators, like :func:`listen`. Call :meth:`close` after it has stopped."""
        node, config = self._node, self._node.config
        if not (config.listen or config.connect_to):
            raise MalformedError(
                Reason.MALFORMED,
                f"{CONFIG_NAME} has neither `listen` nor `connect_to`, so no coordinator could reach this custodian",
                next_step='Add the line connect_to = ["HOST:PORT"] with the coordinator\'s address.',
            )
        if config.connect_to:
            from keyquorum_custodian.server.tunnels import TunnelDialer

            self._dialer = TunnelDialer(config.connect_to, node.roster, node.tls_identity)

        def called(method: str, reason: str) -> None:
            self._called_at = int(node.clock())
            observe(method, reason)

        made = await listen(
            config.listen,
            node.tls_identity,
            [certificate.encode() for certificate in node.roster.coordinator_tls],
            config.cluster,
            services,
            add,
            observe=called,
            serving=serving,
            screen=screen,
            local=self._dialer.socket.target if self._dialer else "",
        )
        if self._dialer:
            self._dialer.start()
        return made

    async def close(self) -> None:
        if self._dialer:
            await self._dialer.close()

    def state(self) -> pb.ReachState:
        config, dialer = self._node.config, self._dialer
        entry = self._node.roster.custodian(config.id)
        tunnels = [
            pb.TunnelState(address=address, coordinators=count, problem=dialer.problems.get(address, ""))
            for address, count in dialer.coordinators().items()
        ] if dialer else []  # fmt: skip
        address = entry.address if entry.has_port else ""
        return pb.ReachState(address=address, listen=config.listen, called_at=self._called_at, tunnels=tunnels)

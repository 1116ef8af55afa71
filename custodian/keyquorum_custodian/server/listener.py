"""Opens a gRPC listener with mutual TLS, one permitted role per service, health and reflection."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import grpc
import grpc.aio
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_runtime.rpc.dispatch import one_queue
from keyquorum_runtime.rpc.guard import ANY_ROLE, RpcGuard
from keyquorum_runtime.system.logs import report
from keyquorum_runtime.tls import connections as tls
from keyquorum_runtime.tls.channels import Roots
from keyquorum_runtime.tls.pairs import TlsSource

CUSTODIAN: Final = "keyquorum.v1.Custodian"
CEREMONIES: Final = "keyquorum.v1.Ceremonies"
CANARY: Final = "keyquorum.v1.CanaryFaults"
COLLATERAL: Final = "keyquorum.v1.CollateralKeeper"
DATA_NOTICES: Final = "keyquorum.v1.DataNoticeKeeper"
FIRMWARE_DRILL: Final = "keyquorum.v1.FirmwareDrill"
RESTORATION: Final = "keyquorum.v1.Restoration"
LEDGER_COPIES: Final = "keyquorum.v1.LedgerCopies"
ADVICE: Final = "keyquorum.v1.PolicyAdvice"
ADMIN: Final = "keyquorum.v1.CustodianAdmin"
BACKUPS: Final = "keyquorum.v1.Backups"
RENEWALS: Final = "keyquorum.v1.Renewals"
OPERATOR_RECOVERY: Final = "keyquorum.v1.OperatorRecovery"
_OPEN_ROLES = {"/grpc.health.v1.Health/": ANY_ROLE, "/grpc.reflection.v1alpha.ServerReflection/": ANY_ROLE}
_MAX_CALLS: Final = 64  # at once, on each listener: a coordinator has two streams and a few single calls


@dataclass(frozen=True, slots=True)
class Listener:
    """An open listener. ``address`` is host:port, or empty if it has no port."""

    server: grpc.aio.Server
    health: health.aio.HealthServicer
    address: str

    async def report(self, service: str, *, serving: bool) -> None:
        """Set the health of a service."""
        states = health_pb2.HealthCheckResponse
        await self.health.set(service, states.SERVING if serving else states.NOT_SERVING)

    async def stop(self, grace: float) -> None:
        """Stop accepting calls, and let running calls end within ``grace`` seconds."""
        await self.server.stop(grace)


async def listen(
    address: str,
    identity: TlsSource,
    client_roots: Roots,
    cluster: str,
    services: Mapping[str, str],
    add: Callable[[grpc.aio.Server], None],
    *,
    observe: Callable[[str, str], None],
    serving: bool = True,
    local: str = "",
    screen: Callable[[str, Any], None] = lambda method, context: None,
) -> Listener:
    """Open a listener at ``address``. ``services`` maps each service's name to the role that may call it.

    ``add`` adds the services to the server. Their health is SERVING only if ``serving`` is true. Raises
    :class:`UnavailableError` if the address cannot be used. ``local`` is a UNIX socket on which it also listens, with
    the same TLS. Then ``address`` may be empty. ``screen`` is as for :class:`RpcGuard`.
    """
    roles = {f"/{name}/": frozenset({role}) for name, role in services.items()}
    guard = RpcGuard(cluster, {**roles, **_OPEN_ROLES}, observe=observe, report=report, screen=screen)
    server = grpc.aio.server(interceptors=[guard], options=tls.server_options(), maximum_concurrent_rpcs=_MAX_CALLS)
    add(one_queue(server))
    state = health.aio.HealthServicer()
    status = health_pb2.HealthCheckResponse.SERVING if serving else health_pb2.HealthCheckResponse.NOT_SERVING
    for name in services:
        await state.set(name, status)
    health_pb2_grpc.add_HealthServicer_to_server(state, server)
    reflection.enable_server_reflection((*services, health.SERVICE_NAME, reflection.SERVICE_NAME), server)
    port = 0
    for place in filter(None, (local, address)):
        try:
            port = server.add_secure_port(place, tls.server_credentials(identity, client_roots))  # each needs its own
        except RuntimeError:
            port = 0
        if not port:
            await server.stop(0)
            raise UnavailableError(
                Reason.UNAVAILABLE,
                f"cannot listen at {place}",
                next_step="Check that the address belongs to this machine and that no other process uses the port.",
            )
    await server.start()
    return Listener(server, state, address and f"{address.rpartition(':')[0]}:{port}")

"""Puts a gateway together, and runs it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

from keyquorum.addons.gateway import sockets
from keyquorum.addons.gateway.calls import CallLog, GatewayMetrics
from keyquorum.addons.gateway.config import GatewayKeySettings, Options
from keyquorum.addons.gateway.http import Application, HttpServer
from keyquorum.addons.gateway.key_exchange import require_hybrid_support
from keyquorum.addons.gateway.keys import Keyring
from keyquorum.addons.gateway.kubernetes import KmsPlugin, serving_kubernetes
from keyquorum.addons.gateway.probes import Probes
from keyquorum.addons.gateway.shares import Shares
from keyquorum.addons.gateway.transit import Transit
from keyquorum.aio import AsyncClient
from keyquorum.secrets.cipher import AsyncCipher
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import hint

_KEPT_SLOTS: Final = 4000  # for all keys together; each takes 3 KiB
_QUOTA_SECONDS: Final = 10
_TEAM_SECONDS: Final = 60
_KUBERNETES: Final = "the Kubernetes plugin"
"""It has a reserve like a caller, under a name that none can have."""


@asynccontextmanager
async def serving(options: Options, client: AsyncClient) -> AsyncIterator[dict[str, str]]:
    """Serves until the block ends, and yields the URL of each listener. It also starts while the cluster is away."""

    def open_cipher(settings: GatewayKeySettings) -> AsyncCipher:
        return client.cipher(
            settings.key,
            name=settings.name,
            classification=settings.classification,
            export_control=settings.export_control,
            reuse=settings.reuse,
        )

    client._room.limit = _KEPT_SLOTS
    tls = None if options.tls is None else sockets.ServerTls(*options.tls)
    if tls is not None and not options.allow_classical_tls:
        require_hybrid_support()
    if options.listen and tls is None:
        sockets.check_private(options.listen)
    metrics = GatewayMetrics()
    log = CallLog(metrics)
    keyring = Keyring(
        options.config,
        open_cipher,
        metrics,
        timeout=options.timeout,
        check_every=options.check_every,
        probed=options.kubernetes_key,
    )

    def callers() -> list[str]:
        names = [each.name for each in keyring.config.callers.values()]
        return names if options.kubernetes_socket is None else [*names, _KUBERNETES]

    shares = Shares(callers, metrics)
    addresses = {}
    async with AsyncExitStack() as stack:
        stack.callback(keyring.close)

        async def listen(address: str, application: Application, tls: sockets.ServerTls | None = None) -> str:
            listening, actual = sockets.listen(address)
            server = HttpServer(
                application, None if tls is None else tls.context, allow_classical=options.allow_classical_tls
            )
            await server.start(listening)
            stack.push_async_callback(server.stop)
            if actual.startswith(sockets.UNIX):
                return f"unix://{actual.removeprefix(sockets.UNIX)}"
            return f"{'http' if tls is None else 'https'}://{actual}"

        if options.metrics_listen:
            addresses["metrics"] = await listen(options.metrics_listen, Probes(keyring, metrics))
        if options.listen:
            addresses["transit"] = await listen(options.listen, Transit(keyring, log, shares), tls)
        if options.kubernetes_socket is not None:
            if options.kubernetes_key not in keyring.keys:
                raise MalformedError(
                    Reason.UNKNOWN_KEY, f"{options.config} has no section [keys.{options.kubernetes_key}]"
                )
            plugin = KmsPlugin(keyring, options.kubernetes_key, log)
            await stack.enter_async_context(serving_kubernetes(options.kubernetes_socket, plugin))
            addresses["kubernetes"] = f"unix://{options.kubernetes_socket}"
        # Two tasks, so that a slow check does not delay the removal of a caller.
        stack.push_async_callback(_end, asyncio.create_task(_follow_file(keyring)))
        if options.listen:
            stack.push_async_callback(_end, asyncio.create_task(_follow_quota(client, shares)))
            stack.push_async_callback(_end, asyncio.create_task(_follow_team(client, shares)))

        async def keep_checking(wanted: Callable[[str], bool]) -> None:
            await keyring.check_due(wanted)
            stack.push_async_callback(_end, asyncio.create_task(_check_keys(keyring, wanted)))

        # The coordinator could delay the checks of other keys, so that Kubernetes misses a rotation or a revocation.
        await asyncio.gather(
            keep_checking(lambda name: name == options.kubernetes_key),
            keep_checking(lambda name: name != options.kubernetes_key),
        )
        yield addresses


async def _follow_file(keyring: Keyring) -> None:
    while True:
        await asyncio.sleep(1)
        keyring.reload()


async def _follow_quota(client: AsyncClient, shares: Shares) -> None:
    """The report is the coordinator's word. With a false one, it refuses no more than it could anyway."""
    connection = client._session.connection("owner")
    while True:
        try:
            answer = await connection.unary(connection.cluster.Describe, pb.DescribeClusterRequest(), patient=False)
        except KeyquorumError:  # the checks of the keys report an absent cluster
            pass
        else:
            quota = hint(answer).quota
            if quota.limit:
                shares.follow(quota.limit, quota.used)
        await asyncio.sleep(_QUOTA_SECONDS)


async def _follow_team(client: AsyncClient, shares: Shares) -> None:
    while True:
        try:
            shares.delegates = len(await client.team())
        except KeyquorumError:  # the checks of the keys report an absent cluster
            await asyncio.sleep(_QUOTA_SECONDS)
        else:
            await asyncio.sleep(_TEAM_SECONDS)


async def _check_keys(keyring: Keyring, wanted: Callable[[str], bool]) -> None:
    while True:
        await asyncio.sleep(1)
        await keyring.check_due(wanted)


async def _end(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])

"""How a gRPC channel reaches its server: directly, or through the proxy that :mod:`keyquorum_runtime.web.route` names.

gRPC's own rule for proxies is always off. It reads only names in lower case, sends loopback addresses to the proxy, and
connects directly if it cannot read the proxy's URL.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError

if TYPE_CHECKING:
    from keyquorum_runtime.web.route import Proxy


def proxy_for(address: str) -> Proxy | None:
    """The proxy for calls to ``address`` (host:port). Raises :class:`MalformedError` if it cannot be used."""
    if not any(name.lower().endswith("_proxy") for name in os.environ):
        return None
    from keyquorum_runtime.web.route import Route  # most processes need no HTTP client

    try:
        return Route.for_calls(address).proxy
    except ValueError as error:
        raise MalformedError(
            Reason.MALFORMED,
            f"the proxy in `https_proxy` cannot be used for {address}",
            expected="http://[USER:PASSWORD@]HOST:PORT",
            actual=str(error),
            next_step="Name an HTTP proxy there, or add this host to `no_proxy`.",
        ) from None


def channel_target(address: str, *, direct: bool = False) -> tuple[str, list[tuple[str, int | str]]]:
    """The target and the options of a channel to ``address``. Raises the errors of :func:`proxy_for`."""
    options: list[tuple[str, int | str]] = [("grpc.enable_http_proxy", 0)]
    proxy = None if direct else proxy_for(address)
    if proxy is None:
        return address, options
    options.append(("grpc.http_connect_server", address))
    if proxy.headers:
        options.append(("grpc.http_connect_headers", "\n".join(map(":".join, proxy.headers.items()))))
    return proxy.address, options


def name_proxy(error: KeyquorumError, address: str) -> KeyquorumError:
    """If ``error`` says that ``address`` was not reached, adds the proxy that was used."""
    unreached = isinstance(error, UnavailableError) and error.reason in (Reason.UNAVAILABLE, Reason.TIMEOUT)
    if unreached and (proxy := proxy_for(address)):
        error.details["proxy"] = f"{proxy.address}, from the environment; `no_proxy` lists exceptions"
    return error

"""The one rule for proxies (docs/reference/configuration.md#proxies).

``https_proxy``, ``http_proxy`` and ``no_proxy`` count in both spellings, and lower case wins. This machine's own
address and link-local addresses never go to a proxy.
"""

from __future__ import annotations

import base64
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Final
from urllib.parse import SplitResult, unquote, urlsplit
from urllib.request import getproxies_environment, proxy_bypass_environment  # type: ignore[attr-defined]

_PORTS: Final = {"http": 80, "https": 443}


class ProxyError(ValueError):
    """The environment names a proxy that cannot be used. The text never contains its URL."""


@dataclass(frozen=True, slots=True)
class Proxy:
    host: str
    port: int
    headers: Mapping[str, str] = field(repr=False)
    """The credentials from the proxy's URL."""

    @property
    def address(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class Route:
    """The way to one server. ``name`` is its host and port as the URL has them."""

    scheme: str
    host: str
    port: int
    name: str
    proxy: Proxy | None

    @staticmethod
    def to(url: str, *, direct: bool = False) -> Route:
        """Raises :class:`ValueError` unless ``url`` and its proxy are HTTP or HTTPS."""
        return Route._by(url, {} if direct else getproxies_environment())

    @staticmethod
    def for_calls(address: str) -> Route:
        """The way to a gRPC server at ``address`` (host:port). It is that of HTTPS, and raises the same errors."""
        settings, given = getproxies_environment(), os.environ.get
        # Releases 0.1 and 0.2 obeyed these variables in calls.
        settings["https"] = given("grpc_proxy") or settings.get("https") or given("http_proxy", "")
        settings["no"] = given("no_grpc_proxy") or settings.get("no", "")
        return Route._by(f"https://{address}", settings)

    @staticmethod
    def _by(url: str, settings: Mapping[str, str]) -> Route:
        parts = urlsplit(url)
        if parts.scheme not in _PORTS or not parts.hostname or parts.username is not None:
            raise ValueError("not an HTTP URL")
        proxy = _proxy_for(parts, parts.hostname, settings)
        return Route(parts.scheme, parts.hostname, parts.port or _PORTS[parts.scheme], parts.netloc, proxy)

    def target(self, path: str) -> str:
        """The target of a request for a path and its query. Without a tunnel, a proxy needs the whole URL."""
        return f"http://{self.name}{path}" if self.proxy and self.scheme == "http" else path

    def headers(self) -> dict[str, str]:
        """The headers of every request. The proxy's credentials never go through a tunnel to the server."""
        for_proxy = self.proxy.headers if self.proxy and self.scheme == "http" else {}
        return {"Host": self.name, "User-Agent": "keyquorum", **for_proxy}


def _proxy_for(parts: SplitResult, host: str, settings: Mapping[str, str]) -> Proxy | None:
    named = settings.get(parts.scheme)
    if not named or _is_exempt(host, settings.get("no", "")) or proxy_bypass_environment(parts.netloc, settings):
        return None
    try:
        proxy = urlsplit(named if "://" in named else f"http://{named}")
        port = proxy.port
    except ValueError:  # its text can contain a part of the password
        raise ProxyError("not an HTTP proxy") from None
    if proxy.scheme not in _PORTS or not proxy.hostname:
        raise ProxyError("not an HTTP proxy")
    # A password with / ? or # ends the URL's host early. Its first part would be looked up in DNS, and shown in errors.
    if "@" in proxy.path + proxy.query + proxy.fragment:
        raise ProxyError("in a proxy's user and password, write / as %2F, ? as %3F and # as %23")
    headers = {}
    if proxy.username is not None:
        # The connection to a proxy has no TLS, but this URL would promise that the password is encrypted.
        if proxy.scheme == "https":
            raise ProxyError("a proxy with a password must have an http:// URL")
        credentials = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
        headers["Proxy-Authorization"] = f"Basic {base64.b64encode(credentials.encode()).decode()}"
    return Proxy(proxy.hostname, port or _PORTS[proxy.scheme], headers)


def _is_exempt(host: str, no_proxy: str) -> bool:
    """Local addresses, and the networks in ``no_proxy``. Python's own rule knows only names."""
    try:
        address = ip_address(host)
    except ValueError:
        return host.removesuffix(".").rpartition(".")[2] == "localhost"
    address = getattr(address, "ipv4_mapped", None) or address
    if str(address) in ("127.0.0.1", "::1") or address.is_link_local or address.is_unspecified:
        return True
    for each in no_proxy.split(","):
        with suppress(ValueError):
            if address in ip_network(each.strip(), strict=False):
                return True
    return False

"""Vault's routes about the server itself, for ``vault status`` and for load balancers. They need no token."""

from __future__ import annotations

import json
import re
import time
from typing import Final
from urllib.parse import parse_qs

from keyquorum import __version__
from keyquorum.addons.gateway.http import GatewayResponse, RequestHead
from keyquorum.addons.gateway.keys import Keyring

_NAME: Final = "keyquorum-gateway"
_STATUS_WITH_BODY: Final = re.compile(r"(?!204|304)[2-5][0-9][0-9]")


def health(head: RequestHead, keyring: Keyring) -> GatewayResponse | None:
    """The answer, or None for another route. The gateway is *sealed* while it can serve none of its keys."""
    path, _, query = head.target.partition("?")
    if not path.startswith("/v1/sys/") or head.method not in ("GET", "HEAD"):
        return None
    is_sealed = keyring.problem is not None or all(key.problem is not None for key in keyring.keys.values())
    server = {"initialized": True, "sealed": is_sealed, "version": __version__, "cluster_name": _NAME}
    status = 200
    match path.removeprefix("/v1/sys/"):
        case "health":
            document = server | {"standby": False, "performance_standby": False, "server_time_utc": int(time.time())}
            status = _chosen(query, "sealedcode", 503) if is_sealed else _chosen(query, "activecode", 200)
        case "seal-status":
            document = server | {"type": "keyquorum", "storage_type": "none", "t": 0, "n": 0, "progress": 0}
        case "init":
            document = {"initialized": True}
        case "leader":
            document = {"ha_enabled": False, "is_self": False, "leader_address": ""}
        case _:
            return None
    return GatewayResponse(status, json.dumps(document).encode())


def _chosen(query: str, name: str, default: int) -> int:
    """Vault's own client asks for the status 299, so that it can read the answer."""
    text = parse_qs(query).get(name, [""])[0]
    return int(text) if _STATUS_WITH_BODY.fullmatch(text) else default

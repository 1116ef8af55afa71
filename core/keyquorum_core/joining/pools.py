"""Pools: workers that the operators admit with one request (docs/spec/joining.md, "Pools").

The list of members names each replica with the digest of its pool's request. So the operators sign exactly which names
the holders of the pool's ticket may take.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from keyquorum_core.encoding.names import PRINCIPAL, check
from keyquorum_core.joining.request import JoinRequest

MAX_REPLICAS: Final = 1024
_REPLICA: Final = re.compile(r"worker ((.+)-(?:0|[1-9][0-9]*))", re.ASCII)


def is_pool(request: JoinRequest) -> bool:
    """Whether the request is a pool's. A pool has no TLS key: each replica makes its own."""
    return request.role == "worker" and not request.parts["csr"]


def replica_names(pool: str, count: int) -> list[str]:
    """``POOL-0``, ``POOL-1`` and so on, like the pods of a StatefulSet. Raises :class:`MalformedError`."""
    names = [f"{pool}-{number}" for number in range(count)]
    for name in names:
        check(PRINCIPAL, name, "name of a replica")
    return names


def replicas_in(members: Mapping[str, str]) -> dict[str, str]:
    """The digest of the pool's request, by the name of each replica. A replica counts only while its pool is listed."""
    replicas = {}
    for member, digest in members.items():
        found = _REPLICA.fullmatch(member)
        if found and members.get(f"worker {found[2]}") == digest:
            replicas[found[1]] = digest
    return replicas

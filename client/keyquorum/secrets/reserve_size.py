"""Chooses how many key slots to keep in reserve. Confirming a slot counts in the owner's hourly quota."""

from __future__ import annotations

from typing import Final

from keyquorum.cluster.session import Session
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.release.slots import MAX_SLOTS
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import hint

SMALL_STOCK: Final = 32
_RESERVES_PER_QUOTA: Final = 100


async def default_size(session: Session) -> int:
    """1,000 slots, but at most a hundredth of the quota, and at least 32.

    The quota is unverified. A false one changes only how long encryption outlasts an outage.
    """
    if session.profile.principal("owner").workload is not None:  # its identity, and so its reserve, ends with it
        return SMALL_STOCK
    connection = session.connection("owner")
    try:
        answer = await connection.unary(connection.cluster.Describe, pb.DescribeClusterRequest(), patient=False)
    except KeyquorumError:
        return SMALL_STOCK
    quota = hint(answer).quota
    if 2 * quota.used >= quota.limit:
        return SMALL_STOCK
    return max(SMALL_STOCK, min(MAX_SLOTS, quota.limit // _RESERVES_PER_QUOTA))


def spare_size(size: int) -> int:
    """How many further slots the coordinator keeps for a reserve of this size."""
    return max(size // 4, min(size, SMALL_STOCK))

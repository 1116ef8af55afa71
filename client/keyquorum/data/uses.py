"""Asks which jobs, services and grants need a data set. The coordinator reports it; nothing in it is verified."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from keyquorum.cluster.connection import ClientConnection
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_protos.v1 import data_notices_pb2 as pb
from keyquorum_protos.v1.data_notices_pb2_grpc import DataNoticesStub
from keyquorum_runtime.rpc.unverified import hint

_NAMED: Final = 8


def label_of(use: pb.Use) -> str:
    """Such as ``service alice/model``."""
    kind, owner = use.kind[:16], use.owner[:64]
    if kind == "service":
        return f"service {owner}/{use.name[:64]}"
    return f"{kind} {use.id[:32]} {'to' if kind == 'grant' else 'of'} {owner}"


def some_of(labels: Sequence[str]) -> str:
    """The first few, and the number of the others."""
    more = f" and {len(labels) - _NAMED} more" if len(labels) > _NAMED else ""
    return ", ".join(labels[:_NAMED]) + more


async def require_unused(connection: ClientConnection, header: DataSetHeader, *, also_grants: bool) -> None:
    """Raises :class:`RefusedError` (``STATE``), which names the users. This guards against mistakes, not attacks."""
    name, request = header.description.name, pb.ListUsesRequest(data_set=header.digest)
    uses = hint(await connection.unary(DataNoticesStub(connection.channel).ListUses, request, timeout=120)).uses
    if labels := [label_of(each) for each in uses if also_grants or each.kind != "grant"]:
        raise RefusedError(
            Reason.STATE,
            f"data set {name} was not removed, because it is needed by {some_of(labels)}",
            next_step="Update or revoke the services, let the jobs finish, and revoke the grants. Or use --force"
            " (force=True in Python): then they fail.",
        )

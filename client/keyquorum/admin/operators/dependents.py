"""Lists the data that still depends on a key's epochs. The coordinator reports it; nothing in it is verified."""

from __future__ import annotations

from dataclasses import asdict, dataclass

from keyquorum.cluster.connection import Connection
from keyquorum_protos.v1 import data_notices_pb2 as pb
from keyquorum_protos.v1.data_notices_pb2_grpc import DataNoticesStub
from keyquorum_runtime.rpc.claimed import shown
from keyquorum_runtime.timestamps import LAST_SECOND, utc

__all__ = ["Dependent", "list_dependents"]


@dataclass(frozen=True, slots=True)
class Dependent:
    """An owner that has registered ``files`` files under an epoch, or asks to keep it until ``keep_until`` (unix
    seconds, 0 for no date)."""

    key_id: str
    epoch: int
    owner: str
    files: int
    keep_until: int
    data_sets: tuple[str, ...] = ()
    """The names of the first 20 of these files that are in the coordinator's store."""
    services: tuple[str, ...] = ()
    """The name of each service among these files."""

    @property
    def data_files(self) -> int:
        """How many of the files are no services."""
        return max(0, self.files - len(self.services))

    def __str__(self) -> str:
        files = self.data_files
        found = [f"{files} file{'s' if files != 1 else ''} of {self.owner}"] if files else []
        if self.data_sets:
            found.append(f"in the store: {', '.join(self.data_sets)}")
        if names := list(dict.fromkeys(self.services)):
            more = f" and {len(names) - 5} more" if len(names) > 5 else ""
            found.append(f"service{'s' if len(names) > 1 else ''} {', '.join(names[:5])}{more} of {self.owner}")
        if self.keep_until:
            found.append(f"{self.owner} asks to keep it until {utc(self.keep_until)} UTC")
        return "; ".join(found)

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)


async def list_dependents(
    connection: Connection, key_id: str, now: int, *, patient: bool = True
) -> tuple[Dependent, ...]:
    """The dependents of one key's epochs, or without ``key_id`` of all retired epochs. Past dates are left out."""
    request = pb.ListDependentsRequest(key_id=key_id)
    answer = shown(await connection.unary(DataNoticesStub(connection.channel).List, request, patient=patient))
    return tuple(
        Dependent(
            each.key_id[:64],
            each.epoch,
            each.owner[:256],
            each.files,
            min(each.keep_until, LAST_SECOND) if each.keep_until > now else 0,
            tuple(name[:64] for name in each.data_sets[:20]),
            tuple(name[:64] for name in each.services[:1000]),
        )
        for each in answer.dependents
        if each.files or each.keep_until > now
    )

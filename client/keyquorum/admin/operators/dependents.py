"""Lists the data that still depends on a key's epochs. The coordinator reports it; nothing in it is verified."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass

from keyquorum.cluster.connection import Connection
from keyquorum_core.encoding.names import KEY_ID
from keyquorum_protos.v1 import data_notices_pb2 as pb
from keyquorum_protos.v1.data_notices_pb2_grpc import DataNoticesStub
from keyquorum_runtime.rpc.claimed import shown
from keyquorum_runtime.timestamps import LAST_SECOND, utc

__all__ = ["Dependent", "list_dependents", "steps_to_move"]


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
    secrets: int = 0
    """How many of the files are names of small secrets, such as the keys of a gateway."""
    known_names: tuple[str, ...] = ()
    """Names that the owner may have used for small secrets, under any epoch. Only one of its entries has them."""

    @property
    def data_files(self) -> int:
        """How many of the files are neither services nor small secrets."""
        return max(0, self.files - len(self.services) - self.secrets)

    def __str__(self) -> str:
        files = self.data_files
        found = [f"{files} file{'s' if files != 1 else ''} of {self.owner}"] if files else []
        if self.data_sets:
            found.append(f"in the store: {', '.join(self.data_sets)}")
        if names := list(dict.fromkeys(self.services)):
            more = f" and {len(names) - 5} more" if len(names) > 5 else ""
            found.append(f"service{'s' if len(names) > 1 else ''} {', '.join(names[:5])}{more} of {self.owner}")
        if self.secrets:
            found.append(f"small secrets of {self.owner} under {self.secrets} name{'s' if self.secrets != 1 else ''}")
        if self.keep_until:
            found.append(f"{self.owner} asks to keep it until {utc(self.keep_until)} UTC")
        return "; ".join(found)

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)


def steps_to_move(dependents: Sequence[Dependent]) -> str:
    """The commands with which owners end these needs of one epoch."""
    steps = []
    services = any(each.services for each in dependents)
    with_secrets = next((each for each in dependents if each.secrets), None)
    if any(each.data_files for each in dependents) or not (services or with_secrets):
        steps.append("`keyquorum data rewrap`")
    if services:
        steps.append("`keyquorum service update DIR` (or `service revoke`)")
    if with_secrets is not None:
        options = f"--key {with_secrets.key_id} --all-names"
        steps.append(
            "the rewrap of the program that stores their small secrets (or `keyquorum secret rewrap`), then"
            f" `keyquorum secret oldest {with_secrets.epoch + 1} {options}` and `keyquorum secret release {options}`"
        )
    return " and ".join(steps)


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
            min(each.secrets, each.files),
            tuple(filter(KEY_ID.fullmatch, each.known_names[:256])),
        )
        for each in answer.dependents
        if each.files or each.keep_until > now
    )

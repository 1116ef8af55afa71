"""Lists the data that still depends on a key's epochs. The coordinator reports it; nothing in it is verified."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass

from keyquorum.cluster.connection import ClientConnection
from keyquorum_core.encoding.names import KEY_ID
from keyquorum_core.times import LAST_SECOND, utc
from keyquorum_protos.v1 import data_notices_pb2 as pb
from keyquorum_protos.v1.data_notices_pb2_grpc import DataNoticesStub
from keyquorum_runtime.rpc.unverified import shown


@dataclass(frozen=True, slots=True)
class Dependent:
    """An owner that depends on an epoch. It has registered ``files`` files under the epoch, or has asked to retain the
    epoch until ``keep_until`` (unix seconds, or 0 if it set no date)."""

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
    """The names that the owner may have used for small secrets under any epoch. Only one of the owner's entries lists
    them."""
    releasing: int = 0
    """How many names of small secrets the owner has released. These are only waiting for ``release_at``."""
    release_at: int = 0
    """When the last of these releases can take effect, in unix seconds. 0 if that is not known yet."""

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

    def steps(self) -> list[str]:
        """What the owner still has to do, as phrases that follow the owner's name in a sentence."""
        steps = ["runs `keyquorum data migrate`"] if self.data_files or self.services else []
        if self.secrets > self.releasing:
            steps.append(f"rewraps its small secrets, then runs {self._release_commands()}")
        return steps

    def secret_steps(self) -> str:
        """Instructions for the owner on moving its small secrets off this epoch."""
        return f"Rewrap them with your program or `keyquorum secret rewrap`, then run {self._release_commands()}"

    def _release_commands(self) -> str:
        options = f"--key {self.key_id} --all-names"
        return f"`keyquorum secret oldest {self.epoch + 1} {options}` and `keyquorum secret release {options}`"

    def waits(self) -> list[str]:
        """The dependencies that retain the epoch only until a certain date."""
        waits = []
        if self.releasing:
            end = f"on {utc(self.release_at)} UTC" if self.release_at else "when its waiting period has passed"
            waits.append(f"{self.owner} has released small secrets, and the release takes effect {end}")
        if self.keep_until:
            waits.append(f"the postponement of {self.owner} expires on {utc(self.keep_until)} UTC")
        return waits

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)


def next_steps(dependents: Sequence[Dependent], most: int | None = None) -> str:
    """Sentences that say who must act before one epoch can be erased, and what only waits for a date. They name at
    ``most`` so many owners each."""
    acting = [f"{row.owner} {' and '.join(steps)}" for row in dependents if (steps := row.steps())]
    waiting = [text for row in dependents for text in row.waits()]
    sentences = [f"Must act: {_listed(acting, most)}" if acting else "No owner must act"]
    if waiting:
        sentences.append(f"Only waiting: {_listed(waiting, most)}")
    return ". ".join(sentences)


def _listed(texts: Sequence[str], most: int | None) -> str:
    shown = texts[:most]
    return "; ".join(shown) + (f"; {len(texts) - len(shown)} more" if len(texts) > len(shown) else "")


async def list_dependents(
    connection: ClientConnection, key_id: str, now: int, *, patient: bool = True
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
            min(each.releasing, each.secrets, each.files),
            min(each.release_at, LAST_SECOND),
        )
        for each in answer.dependents
        if each.files or each.keep_until > now
    )

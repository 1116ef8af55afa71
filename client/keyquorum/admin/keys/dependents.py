"""Lists what depends on a key's epochs, and who has used them. The coordinator reports it; nothing is verified."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.keys import KeyRecord
from keyquorum_core.encoding.names import KEY_ID
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.times import LAST_SECOND, utc
from keyquorum_protos.v1 import data_notices_pb2 as pb
from keyquorum_protos.v1.data_notices_pb2_grpc import DataNoticesStub
from keyquorum_runtime.rpc.unverified import shown

_SEARCH_SECONDS = 120.0


@dataclass(frozen=True, slots=True)
class Dependent:
    """An owner that depends on an epoch. It has registered ``files`` files under the epoch, has ``jobs`` under it, or
    has asked to retain the epoch until ``keep_until`` (unix seconds, or 0 if it set no date)."""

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
    keys: int = 0
    """How many of the files are keys from ``derive_key`` or ``data_key``."""
    jobs: int = 0
    """How many of the owner's jobs are unfinished or have a stored result. They are not counted among the files."""

    @property
    def data_files(self) -> int:
        """How many of the files are not services, small secrets or derived keys."""
        return max(0, self.files - len(self.services) - self.secrets - self.keys)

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
        if self.keys:
            found.append(f"{self.keys} derived key{'s' if self.keys != 1 else ''} of {self.owner}")
        if self.jobs:
            plural = "s" if self.jobs != 1 else ""
            found.append(f"the result{plural} of {self.jobs} job{plural} of {self.owner}")
        if self.keep_until:
            found.append(f"{self.owner} asks to keep it until {utc(self.keep_until)} UTC")
        return "; ".join(found)

    def steps(self) -> list[str]:
        """What the owner still has to do, as phrases that follow the owner's name in a sentence."""
        steps = ["runs `keyquorum data migrate`"] if self.data_files or self.services else []
        if self.secrets > self.releasing:
            steps.append(f"rewraps its small secrets, then runs {self._release_commands()}")
        if self.keys:
            steps.append("moves the data under its derived keys, then gives them up with `keyquorum data deregister`")
        if self.jobs:
            steps.append(f"downloads the results that it needs, then runs {self._delete_command()}")
        return steps

    def key_steps(self) -> str:
        """Instructions for the owner on giving up its derived keys and data keys under this epoch."""
        return (
            "Move that data to the newest epoch's keys, then run"
            f" `keyquorum data deregister --key {self.key_id} --epoch {self.epoch}` with `--data-key NAME`,"
            " `--token-key NAME` or `--all`"
        )

    def job_steps(self) -> str:
        """Instructions for the owner on giving up its stored results under this epoch."""
        return f"To free the epoch, download the results that you need, then run {self._delete_command()}"

    def _delete_command(self) -> str:
        return f"`keyquorum job delete --key {self.key_id} --epoch {self.epoch}`"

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


@dataclass(frozen=True, slots=True)
class RetiredEpoch:
    """A retired epoch, with what needs it and when its key's schedule can erase it. Times are unix seconds."""

    key_id: str
    epoch: int
    retired_at: int
    retain_seconds: int | None
    """The epoch's retention time. With None, it stays until the operators destroy it."""
    dependents: tuple[Dependent, ...] | None = ()
    """What is known to need the epoch, or None if the cluster cannot say. An owner sees only its own dependents."""
    vacated_at: int = 0
    """When a dependent last left the epoch, or 0."""
    all_owners: bool = True
    """Whether ``dependents`` covers every owner, as it does for an operator."""

    @property
    def erasable_at(self) -> int | None:
        """When the schedule can erase the epoch if nothing needs it, or None if there is no schedule."""
        if self.retain_seconds is None:
            return None
        return min(max(self.retired_at, self.vacated_at) + self.retain_seconds, LAST_SECOND)

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self) | {"erasable_at": self.erasable_at}


@dataclass(frozen=True, slots=True)
class EpochUser:
    """An owner for whose jobs or data the custodians have released keys under an epoch."""

    owner: str
    last_at: int
    """The time of the last release, in unix seconds."""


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
    return _dependents(await _ask(connection, key_id, patient=patient), now)


async def list_retired(
    connection: ClientConnection, key_id: str, retired: Iterable[tuple[KeyRecord, int]], now: int, *, all_owners: bool
) -> tuple[RetiredEpoch, ...]:
    """Describe these epochs of one key, or without ``key_id`` of any keys. Each comes with its time of retirement."""
    if not (retired := list(retired)):
        return ()
    try:
        answer = await _ask(connection, key_id, patient=False)
    except KeyquorumError:  # the dates are known all the same
        answer = None
    needs: dict[tuple[str, int], list[Dependent]] = {}
    for row in () if answer is None else _dependents(answer, now):
        needs.setdefault((row.key_id, row.epoch), []).append(row)
    vacated = {} if answer is None else {(row.key_id, row.epoch): min(row.at, LAST_SECOND) for row in answer.vacated}
    return tuple(
        RetiredEpoch(
            record.key_id,
            record.epoch,
            retired_at,
            record.policy.retain_seconds,
            None if answer is None else tuple(needs.get((record.key_id, record.epoch), ())),
            vacated.get((record.key_id, record.epoch), 0),
            all_owners,
        )
        for record, retired_at in retired
    )


async def list_users(connection: ClientConnection, key_id: str, epoch: int) -> tuple[EpochUser, ...]:
    """The owners that have used an epoch. Raises ``NO_QUORUM`` if the list could be incomplete."""
    request = pb.ListDependentsRequest(key_id=key_id, epoch=epoch, users=True)
    stub = DataNoticesStub(connection.channel)
    answer = shown(await connection.unary(stub.List, request, timeout=_SEARCH_SECONDS, patient=False))
    if not answer.has_users:
        raise UnavailableError(
            Reason.NO_QUORUM,
            f"too few custodians have said who has used epoch {epoch} of key {key_id}",
            next_step="Try again when the coordinator and a quorum of custodians run release 0.6 or later.",
        )
    return tuple(EpochUser(user.owner[:256], min(user.last_at, LAST_SECOND)) for user in answer.users)


async def _ask(connection: ClientConnection, key_id: str, *, patient: bool) -> pb.ListDependentsResponse:
    request = pb.ListDependentsRequest(key_id=key_id)
    return shown(await connection.unary(DataNoticesStub(connection.channel).List, request, patient=patient))


def _dependents(answer: pb.ListDependentsResponse, now: int) -> tuple[Dependent, ...]:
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
            min(each.keys, each.files),
            each.jobs,
        )
        for each in answer.dependents
        if each.files or each.jobs or each.keep_until > now
    )

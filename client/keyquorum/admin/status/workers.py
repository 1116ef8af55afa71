"""The state of the cluster's workers, as the coordinator reports it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass

from keyquorum.cluster.connection import ClientConnection
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.times import utc
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.readiness.findings import Finding
from keyquorum_runtime.rpc.errors import from_status
from keyquorum_runtime.rpc.unverified import shown

_MAX_WORKERS = 100
_MAX_LISTED = 20_000


@dataclass(frozen=True, slots=True)
class WorkerHealth:
    """One worker. Times are unix seconds.

    ``state`` is waiting, working, draining or paused. ``error`` is its latest fault, until it has completed a job.
    ``again_at`` is when a paused worker gets jobs again.
    """

    name: str
    state: str
    job_id: str
    seen_at: int
    error: KeyquorumError | None
    again_at: int

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return {
            "name": self.name,
            "state": self.state,
            "job_id": self.job_id,
            "seen_at": self.seen_at,
            "error": None if self.error is None else self.error.as_dict(),
            "again_at": self.again_at,
        }


@dataclass(frozen=True, slots=True)
class WorkerInfo:
    """The features and resources that a worker reports. Workers of earlier releases report nothing, and ``gpus`` is
    then None.

    ``features`` are the job options that the worker supports. ``provides`` describes its Python and its machine.
    ``packages`` lists the versions of the packages that a job can import without supplying them.
    """

    name: str
    state: str
    jobs: tuple[str, ...]
    region: str
    gpus: int | None
    evidence_types: tuple[str, ...]
    features: tuple[str, ...]
    provides: Mapping[str, str]
    packages: Mapping[str, str]

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)


async def list_workers(connection: ClientConnection) -> tuple[WorkerInfo, ...]:
    """The workers that are connected to the coordinator, by name."""
    found: list[WorkerInfo] = []
    while True:
        request = pb.ListWorkersRequest(after=found[-1].name if found else "")
        page = shown(await connection.unary(connection.cluster.ListWorkers, request))
        found += map(_info, page.workers[:_MAX_WORKERS])
        if not (page.more and page.workers) or len(found) >= _MAX_LISTED:
            return tuple(found)


def _info(message: pb.WorkerStatus) -> WorkerInfo:
    machine = message.machine
    return WorkerInfo(
        name=message.name,
        state=message.state,
        jobs=tuple(message.jobs),
        region=machine.region,
        gpus=machine.gpus if message.HasField("machine") else None,
        evidence_types=tuple(machine.evidence_types),
        features=tuple(machine.features),
        provides=dict(sorted(machine.provides.items())),
        packages=dict(sorted(machine.packages.items())),
    )


def workers_health(message: pb.ClusterStatusResponse) -> tuple[WorkerHealth, ...]:
    """The workers in the coordinator's answer, those with a fault first. It leaves out others if there are many."""
    return tuple(
        WorkerHealth(
            name=each.name[:128],
            state=each.state[:16],
            job_id=each.job_id[:26],
            seen_at=each.seen_at,
            error=from_status(each.error) if each.HasField("error") else None,
            again_at=each.again_at,
        )
        for each in message.workers[:_MAX_WORKERS]
    )


def worker_findings(workers: Sequence[WorkerHealth]) -> Iterator[Finding]:
    """A finding for each worker that gave a job back because of a fault of its own."""
    for each in workers:
        if each.error is not None:
            until = f". It gets no jobs until {utc(each.again_at)} UTC" if each.again_at else ""
            yield Finding(
                False,
                f"worker {each.name}",
                f"{each.error.reason}: {each.error.message}{until}",
                degrades=bool(each.again_at),
                summary=f"worker {each.name} is paused after a fault",
            )

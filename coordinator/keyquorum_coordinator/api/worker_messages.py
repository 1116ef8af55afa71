"""Reads and writes the protobuf messages about workers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from keyquorum_coordinator.jobs.dispatching.matching import WorkerCapacity, WorkerMachine
from keyquorum_coordinator.jobs.dispatching.workers import WorkerRecord, WorkerRegistry
from keyquorum_core.job.gpu_choice import GpuSpec
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.errors import to_status

_MAX_SHOWN = 100
_MAX_CHECK = 400
_ORDER = ("paused", "draining", "working", "waiting")


def worker_messages(workers: WorkerRegistry) -> list[pb.WorkerStatus]:
    """The live workers, those that need attention first."""
    now = workers.now()
    live = sorted(
        workers.live(), key=lambda record: (record.fault is None, _ORDER.index(record.state(now)), record.name)
    )
    return [_message(record, now) for record in live[:_MAX_SHOWN]]


def worker_page(workers: WorkerRegistry, after: str) -> pb.ListWorkersResponse:
    """The next live workers by name, with their machines."""
    rest = sorted((record for record in workers.live() if record.name > after), key=lambda record: record.name)
    page = pb.ListWorkersResponse(more=len(rest) > _MAX_SHOWN)
    for record in rest[:_MAX_SHOWN]:
        message, machine = _message(record, workers.now()), record.machine
        if machine.gpus is not None:
            described = pb.Machine(
                gpus=machine.gpus,
                evidence_types=sorted(machine.evidence_types or ()),
                region=machine.region or "",
                features=sorted(machine.features),
                provides=machine.provides,
                packages=machine.packages,
            )
            message.machine.CopyFrom(described)
        page.workers.append(message)
    return page


def machine_from(request: pb.ClaimRequest) -> WorkerMachine | None:
    """What a worker says about its machine, cut to the limits in the message's description."""
    if not request.HasField("machine"):
        return None
    said = request.machine
    return WorkerMachine(
        gpus=said.gpus,
        cpus=_number(said.provides.get("cpus", "")),
        memory_mib=_number(said.provides.get("memory_mib", "")),
        evidence_types=frozenset(map(_word, said.evidence_types[:16])),
        region=_word(said.region) or None,
        features=frozenset(map(_word, said.features[:64])),
        gpu_specs=_gpu_specs(said.gpu_descriptions),
        instance=_word(said.instance),
        cached=frozenset(map(_word, said.cached[:256])),
        provides=_table(said.provides, 32, _MAX_CHECK),
        packages=_table(said.packages, 512, 96),
    )


def room_from(request: pb.ClaimRequest) -> WorkerCapacity | None:
    room = request.room
    if not room.running:
        return None
    running = tuple(map(_word, room.running[:256]))
    return WorkerCapacity(running, room.gpus, room.cpus, room.memory_mib, _gpu_specs(room.gpu_descriptions))


def _gpu_specs(described: Sequence[pb.GpuDescription]) -> tuple[GpuSpec, ...]:
    return tuple(GpuSpec(_word(gpu.model), gpu.memory_gb) for gpu in described[:64])


def _word(text: str) -> str:
    return text[:96]


def _number(text: str) -> int | None:
    """None if the worker does not say it."""
    return int(text) if text.isascii() and text.isdecimal() and len(text) < 16 else None


def _table(said: Mapping[str, str], most: int, length: int) -> dict[str, str]:
    return {_word(name): said[name][:length] for name in sorted(said)[:most]}


def _message(record: WorkerRecord, now: float) -> pb.WorkerStatus:
    message = pb.WorkerStatus(
        name=record.name,
        state=record.state(now),
        job_id=next(iter(record.jobs), ""),
        jobs=list(record.jobs)[:_MAX_SHOWN],
        seen_at=int(record.seen_at),
    )
    if record.fault is not None:
        message.error.CopyFrom(to_status(record.fault.error))
        message.again_at = int(record.fault.until) if record.paused(now) else 0
    return message

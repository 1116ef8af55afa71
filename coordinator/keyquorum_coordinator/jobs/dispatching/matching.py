"""Decides whether a worker can run a job. Pure functions, without storage or clock.

This only saves time: custodians decide from the worker's evidence. An unknown property therefore excludes no worker.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import StrEnum

from keyquorum_core.job.attachments import ARCHITECTURES
from keyquorum_core.job.gpu_choice import GPU_FEATURES, GpuSpec, describe_gpus, describe_wanted
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.shared_fields import SOURCE_FEATURE

_PYTHON = "python-"
_START_MARGIN = 30
"""The seconds by which the clock of a worker or a custodian may be behind. It would refuse a job before its start."""


class Wait(StrEnum):
    """The reasons why a ready job can wait. The values are labels of a metric."""

    FREE_WORKER = "free-worker"
    ANY_WORKER = "any-worker"
    GPUS = "gpus"
    RESOURCES = "resources"
    EVIDENCE = "evidence"
    REGION = "region"
    FEATURE = "feature"
    ACCEPTED_WORKER = "accepted-worker"
    CUSTODIANS = "custodians"
    START_TIME = "start-time"


@dataclass(frozen=True, slots=True)
class Lack:
    """Why a job does not run, as a kind and in words."""

    kind: Wait
    text: str


@dataclass(frozen=True, slots=True)
class JobRequirements:
    """The part of a manifest that decides where and when the job runs. ``inputs`` are digests of what workers cache."""

    gpus: int
    cpus: int
    memory_mib: int
    evidence_types: frozenset[str]
    regions: tuple[str, ...]
    features: frozenset[str]
    inputs: frozenset[str]
    nodes: int = 1
    start: int = 0
    """Unix seconds, if the owner has asked for a later start."""
    gpu: GpuSpec = field(default_factory=GpuSpec)

    @staticmethod
    def of(manifest: Manifest) -> JobRequirements:
        resources, options = manifest.resources.least, manifest.options
        return JobRequirements(
            gpus=resources.gpus,
            cpus=resources.cpus,
            memory_mib=resources.memory_mib,
            evidence_types=frozenset(manifest.evidence_types),
            regions=manifest.regions,
            features=manifest.needs,
            inputs=frozenset({manifest.software_id, *options.data_sets} - {""}),
            nodes=options.nodes,
            start=manifest.not_before + _START_MARGIN if manifest.not_before > manifest.issued_at else 0,
            gpu=resources.gpu,
        )

    def finds_gpus_in(self, gpus: Sequence[GpuSpec]) -> bool:
        """Whether enough of these GPUs have the model and the memory that the job has chosen, if it has."""
        return self.gpu == GpuSpec() or sum(gpu.satisfies(self.gpu) for gpu in gpus) >= self.gpus


@dataclass(frozen=True, slots=True)
class WorkerMachine:
    """What the coordinator knows about a worker's machine. None means unknown.

    Two machines are equal if they can run the same jobs."""

    gpus: int | None = None
    cpus: int | None = None
    memory_mib: int | None = None
    evidence_types: frozenset[str] | None = None
    region: str | None = None
    """The region that the worker names, or the one that custodians named when they refused it."""
    features: frozenset[str] = frozenset()
    gpu_specs: tuple[GpuSpec, ...] = ()
    instance: str = field(default="", compare=False)
    """It changes when the worker is restarted."""
    cached: frozenset[str] = field(default=frozenset(), compare=False)
    provides: Mapping[str, str] = field(default_factory=dict, compare=False)
    packages: Mapping[str, str] = field(default_factory=dict, compare=False)


@dataclass(frozen=True, slots=True)
class WorkerCapacity:
    """The jobs that a worker runs, and the resources that they leave free."""

    running: tuple[str, ...]
    gpus: int
    cpus: int
    memory_mib: int
    gpu_specs: tuple[GpuSpec, ...] = ()

    def fits(self, needs: JobRequirements) -> bool:
        has_gpus = needs.gpus <= self.gpus and needs.finds_gpus_in(self.gpu_specs)
        return has_gpus and needs.cpus <= self.cpus and needs.memory_mib <= self.memory_mib


def why_not(needs: JobRequirements, machine: WorkerMachine) -> Lack | None:
    """Why a worker on this machine cannot run the job. None if no reason is known."""
    lacks = {}
    if machine.region is not None and machine.region not in needs.regions:
        lacks[Wait.REGION] = f"is in region {machine.region}, and the job allows {', '.join(needs.regions)}"
    if machine.gpus is not None and (machine.gpus < needs.gpus or not needs.finds_gpus_in(machine.gpu_specs)):
        present = describe_gpus(machine.gpu_specs) if machine.gpu_specs else f"{machine.gpus} GPUs"
        lacks[Wait.GPUS] = f"has {present}, and the job needs {describe_wanted(needs.gpus, needs.gpu)}"
        lacks[Wait.GPUS] += _failed_checks(machine, ["gpus"])
    short = []
    if machine.cpus is not None and machine.cpus < needs.cpus:
        short.append(f"has {machine.cpus} CPUs, and the job needs {needs.cpus}")
    if machine.memory_mib is not None and machine.memory_mib < needs.memory_mib:
        short.append(f"has {machine.memory_mib} MiB of memory, and the job needs {needs.memory_mib}")
    if short:
        lacks[Wait.RESOURCES] = ". It ".join(short)
    if machine.evidence_types is not None and (missing := needs.evidence_types - machine.evidence_types):
        lacks[Wait.EVIDENCE] = f"has no evidence of type {' and '.join(sorted(missing))}"
    missing = needs.features - machine.features
    if Wait.GPUS in lacks:  # a newer release would not help this machine
        missing -= GPU_FEATURES
    if sources := sorted(name.removeprefix(SOURCE_FEATURE) for name in missing if name.startswith(SOURCE_FEATURE)):
        lacks[Wait.FEATURE] = (
            f"may not download from {' and '.join(sources)} (its admin can add that to `public_sources` in "
            "worker.toml; without `public_sources` in job.toml, the software is uploaded)"
        )
    elif missing:
        lacks[Wait.FEATURE] = f"does not support {' and '.join(sorted(missing))}"
        lacks[Wait.FEATURE] += _failed_checks(machine, sorted(missing)) + _settings_to_change(machine, missing)
    return Lack(next(iter(lacks)), "it " + ". It ".join(lacks.values())) if lacks else None


def _settings_to_change(machine: WorkerMachine, missing: AbstractSet[str]) -> str:
    """The job's settings that choose its packages for this machine."""
    offered = sorted(machine.features)
    pythons = [name.removeprefix(_PYTHON) for name in offered if name.startswith(_PYTHON)]
    processors = [name for name in offered if name in ARCHITECTURES.values()]
    if "gpu-share" in missing:
        return " (upgrade the worker, or set `cpus`, `memory_mib` and `output_mib` under [resources] in job.toml)"
    lines, remark = [], ""
    if pythons and any(name.startswith(_PYTHON) for name in missing):
        lines.append(f'python = "{pythons[0]}"')
        remark = f"; call a function or an executor from Python {pythons[0]}"
    if processors and not missing.isdisjoint(ARCHITECTURES.values()):
        lines.append(f'architecture = "{processors[0]}"')
    return f" (set {' and '.join(lines)} in job.toml{remark})" if lines else ""


def _failed_checks(machine: WorkerMachine, names: list[str]) -> str:
    """The worker's own explanation, with the setting that its admin can change."""
    results = [machine.provides.get(f"check {name}", "") for name in names]
    causes = [each.removeprefix("FAILED: ").rstrip(".") for each in results if each.startswith("FAILED: ")]
    return f" ({'; '.join(causes)})" if causes else ""

"""Says on which model of GPU a job ran, and whether NVIDIA's evidence proves that."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass

from keyquorum_core.attestation.evidence import NVIDIA_GPU, EvidenceDocument
from keyquorum_core.job.gpu_choice import GpuSpec
from keyquorum_core.job.manifest import Resources


@dataclass(frozen=True, slots=True)
class JobGpus:
    """The GPUs of one machine of a job."""

    count: int
    model: str
    """The model in NVIDIA's evidence. If it is not ``verified``, it is the job's own ``gpu_model``, which the worker
    has compared only with what its driver says."""
    verified: bool
    """Whether NVIDIA's evidence proves ``model``."""
    contradicts_job: bool = False
    """Whether the evidence proves another model, or less memory, than the job asked for."""

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)

    def __str__(self) -> str:
        proof = "verified by NVIDIA's evidence" if self.verified else "unverified"
        remark = ", but NOT what the job asked for" if self.contradicts_job else ""
        return f"{self.count} of {f'model {self.model}' if self.model else 'any model'} ({proof}{remark})"


def gpus_of(resources: Resources, evidence: EvidenceDocument, *, development: bool) -> JobGpus | None:
    """None for a job without GPUs. A quorum of custodians must have appraised ``evidence``."""
    if not resources.gpus:
        return None
    # Anyone can make simulated evidence.
    attested = [] if development else _models(item.evidence for item in evidence.items if item.type == NVIDIA_GPU)
    # The evidence covers the whole machine, and does not say which of its GPUs the job got.
    if len(attested) < resources.gpus or len(set(attested)) != 1 or (proved := attested[0]) is None:
        return JobGpus(resources.gpus, resources.gpu_model, verified=False)
    return JobGpus(resources.gpus, proved.model, verified=True, contradicts_job=not proved.satisfies(resources.gpu))


def _models(items: Iterable[bytes]) -> list[GpuSpec | None]:
    from keyquorum_core.attestation.nvidia.evidence import GpuEvidence
    from keyquorum_core.attestation.nvidia.models import model_in

    return [model_in(gpu.report) for item in items for gpu in GpuEvidence.parse(item).gpus]

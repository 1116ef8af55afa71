"""A job's output as a data set: its labels, and the header that the worker leaves unsigned (docs/spec/outputs.md)."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Protocol, Self

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import (
    MAX_HEADER,
    DataSetDescription,
    DataSetHeader,
    SealedBodyKey,
    seal_key,
    sign_header,
)
from keyquorum_core.datasets.sealing_key import MAX_SEEDS
from keyquorum_core.encoding.record_fields import JsonRecord, KeyId, binary, integer, nested
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import Manifest


@dataclass(frozen=True, slots=True)
class InheritedLimits:
    """The regions and purposes of a job's outputs. An empty tuple allows all."""

    regions: tuple[str, ...]
    purposes: tuple[str, ...]


class JobLabels(Protocol):
    """A manifest, or the settings that become one."""

    @property
    def classification(self) -> str: ...
    @property
    def export_control(self) -> str: ...
    @property
    def regions(self) -> tuple[str, ...]: ...


def inherit_limits(owner: str, job: JobLabels, inputs: Sequence[DataSetDescription]) -> InheritedLimits:
    """The limits that all of the job's data sets have in common. Without data sets, the job's regions are the limit.

    Raises :class:`RefusedError`: ``GRANT`` for another owner's data, and ``POLICY`` if the labels do not agree."""
    for about in inputs:
        # The output would be a copy that no grant limits, and that its first owner cannot revoke.
        if about.owner != owner:
            raise RefusedError(
                Reason.GRANT,
                "a job that reads another owner's data cannot make data sets",
                actual=f"{about.owner}/{about.name}",
                next_step="Remove `[outputs]`. The files then come home in the result.",
            )
        # A job with a lower classification would declassify its input.
        if (about.classification, about.export_control) != (job.classification, job.export_control):
            raise RefusedError(
                Reason.POLICY,
                f"a job that makes data sets needs the classification and export class of its input {about.name}",
                expected=f"{about.classification} {about.export_control}".strip(),
                actual=f"{job.classification} {job.export_control}".strip(),
                next_step="Set `classification` and `export_control` as in the job's data sets.",
            )
    return InheritedLimits(
        regions=_in_common("regions", [about.regions for about in inputs]) if inputs else tuple(sorted(job.regions)),
        purposes=_in_common("purposes", [about.purposes for about in inputs]),
    )


def _in_common(what: str, allowed: Sequence[tuple[str, ...]]) -> tuple[str, ...]:
    limited = [set(labels) for labels in allowed if labels]
    if not limited:
        return ()
    common = set.intersection(*limited)
    # An empty list would allow everything.
    if not common:
        raise RefusedError(
            Reason.POLICY,
            f"the job's data sets have no {what} in common, so no job could read its outputs",
            actual="; ".join(", ".join(sorted(labels)) for labels in limited),
            next_step="Remove `[outputs]`, or use other data sets.",
        )
    return tuple(sorted(common))


def describe_output(
    manifest: Manifest, job_id: str, cluster: str, name: str, limits: InheritedLimits
) -> DataSetDescription:
    """The description of an output that has no body yet."""
    return DataSetDescription(
        cluster=cluster,
        owner=manifest.owner,
        owner_identity=manifest.owner_identity,
        name=name,
        classification=manifest.classification,
        export_control=manifest.export_control,
        regions=limits.regions,
        purposes=limits.purposes,
        job=job_id,
    )


@dataclass(frozen=True, slots=True)
class _JobEpoch:
    key_id: str
    epoch: int
    publics: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class UnsignedHeader(JsonRecord):
    """All of an output's header except the owner's signature. The worker's result statement has its SHA-256."""

    NAME: ClassVar[str] = "unsigned header of an output"
    MAX_BYTES: ClassVar[int] = 2 * MAX_HEADER

    description: Annotated[DataSetDescription, nested(DataSetDescription)]
    key_id: KeyId
    epoch: Annotated[int, integer(1)]
    parts: Annotated[int, integer(1, MAX_SEEDS)]
    wrapped_key: Annotated[bytes, binary(48, 48)] = field(repr=False)
    entries: Annotated[bytes, binary(MAX_HEADER)] = field(repr=False)

    @classmethod
    def seal(cls, description: DataSetDescription, body_key: bytes, manifest: Manifest) -> Self:
        """Seal the body's key to the public keys in the manifest."""
        assert manifest.options.outputs is not None  # noqa: S101 - only such a job has outputs
        sealed = seal_key(
            description, body_key, _JobEpoch(manifest.key_id, manifest.epoch, manifest.options.outputs.keys)
        )
        return cls(description, sealed.key_id, sealed.epoch, sealed.parts, sealed.wrapped_key, sealed.table)

    @property
    def digest(self) -> str:
        """The digest of the data set."""
        return self.description.digest

    @property
    def sha256(self) -> str:
        """What the result statement has for this output."""
        return hashlib.sha256(self.payload()).hexdigest()

    def require_of(self, manifest: Manifest, job_id: str, cluster: str) -> None:
        """Raises :class:`RefusedError` (``WRONG_JOB``) unless this is an output that the manifest asks for."""
        about, request = self.description, manifest.options.outputs
        # The owner's signature would otherwise replace any of its data sets.
        if request is None or about.name not in request.paths:
            raise RefusedError(Reason.WRONG_JOB, "the job has no output with this name", actual=about.name)
        labels = describe_output(manifest, job_id, cluster, about.name, InheritedLimits(about.regions, about.purposes))
        body = replace(
            labels,
            layout="file" if about.layout == "file" else "folder",  # the layout "job" would sign a job's key
            body_size=about.body_size,
            body_sha256=about.body_sha256,
            block_hash=about.block_hash,
        )
        if about != body:
            raise RefusedError(Reason.WRONG_JOB, f"output {about.name} does not have the owner and labels of its job")
        # Custodians decrypt a header only with one part for each seed of the epoch that it names.
        if (self.key_id, self.epoch, self.parts) != (manifest.key_id, manifest.epoch, len(request.keys)):
            raise RefusedError(Reason.WRONG_JOB, f"output {about.name} is not sealed to the epoch of its job")

    def signed(self, owner: Identity) -> DataSetHeader:
        """The header. Raises the errors of :meth:`DataSetHeader.open`."""
        sealed = SealedBodyKey(self.key_id, self.epoch, self.parts, self.wrapped_key, self.entries)
        return sign_header(self.description, sealed, owner)

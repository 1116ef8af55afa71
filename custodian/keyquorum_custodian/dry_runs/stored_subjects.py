"""Reads the signed documents of a stored data set, grant or service, and keeps only what the checks need."""

from __future__ import annotations

from dataclasses import dataclass, replace

from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.parts import DataInput, job_inputs
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_core.job import manifest as manifests
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.policy.facts import JobFacts
from keyquorum_custodian.decide.permits import Data
from keyquorum_custodian.decide.release.data_sets import read_data
from keyquorum_protos.v1 import outlook_pb2 as pb

_FIXED_WEIGHT = 8 << 10  # bytes; an owner's identity and recipient key, and Python's objects


@dataclass(frozen=True, slots=True)
class StoredService:
    """A verified manifest without its files and its sealed key. ``digest`` and ``facts`` are those of the whole."""

    manifest: Manifest
    digest: bytes
    facts: JobFacts


@dataclass(frozen=True, slots=True)
class StoredSubject:
    """A subject whose signatures are verified. ``refusal`` is an error that follows from its bytes alone."""

    kind: str
    subject: bytes
    needs: bytes
    not_after: int
    data: Data
    service: StoredService | None = None
    refusal: KeyquorumError | None = None

    @property
    def weight(self) -> int:
        """About how many bytes it takes in memory."""
        return _FIXED_WEIGHT + len(repr(self))


def read_stored(documents: pb.SubjectDocuments) -> StoredSubject | None:
    """None if the documents name no subject, or are not signed by the identities in them. This is slow."""
    if len(documents.headers) != len(documents.grants):
        return None
    inputs = [DataInput(*each) for each in zip(documents.headers, documents.grants, strict=True)]
    try:
        if documents.manifest:
            return _service(documents.manifest, inputs)
        return _data(inputs[0]) if len(inputs) == 1 else None
    except KeyquorumError:
        return None


def _data(given: DataInput) -> StoredSubject | None:
    header = DataSetHeader.open(given.header)
    about = header.description
    if about.layout == "job":
        return None
    subject = pb.Subject(
        kind="data", id=header.digest, owner=about.owner, name=about.name, key_id=header.key_id, epoch=header.epoch
    )
    needs = pb.Needs(
        classification=about.classification,
        export_control=about.export_control,
        regions=about.regions,
        data=[header.digest],
        epochs=[header.epoch],
    )
    grant = Grant.open(given.grant, header) if given.grant else None
    if grant is not None:
        subject.MergeFrom(pb.Subject(kind="grant", id=grant.id, grantee=grant.to, not_after=grant.not_after))
        needs.MergeFrom(pb.Needs(counts_runs=bool(grant.runs), images=grant.images, decrypts=grant.decrypt))
        if grant.regions:
            needs.regions[:] = [each for each in grant.regions if each in (about.regions or grant.regions)]
    data = Data(b"", ((_without_parts(header), grant),))
    return StoredSubject(subject.kind, subject.SerializeToString(), needs.SerializeToString(), subject.not_after, data)


def _service(envelope: bytes, inputs: list[DataInput]) -> StoredSubject:
    signed, payload = manifests.open_manifest(envelope, manifests.peek_manifest(envelope).owner_identity)
    facts, name = JobFacts.of(signed, manifests.job_id(payload)), signed.service.name
    subject = pb.Subject(kind="service", id=facts.job_id, owner=signed.owner, name=name, not_after=signed.not_after)
    subject.key_id, subject.epoch = signed.key_id, signed.epoch
    sets: tuple[tuple[DataSetHeader, Grant | None], ...] = ()
    refusal: KeyquorumError | None = None
    try:
        if len(inputs) < len(signed.options.data_sets):
            step = f"{signed.owner} pushes it again with `keyquorum data push`, or revokes the service."
            raise StateError(Reason.NOT_FOUND, "one of its data sets is no longer in the store", next_step=step)
        sets = tuple((_without_parts(header), grant) for header, grant in read_data(signed, job_inputs(signed, inputs)))
    except KeyquorumError as error:
        refusal = error.with_traceback(None)
    named = [
        [value for register, value in each.items() if register.endswith(".image")] for each in signed.service.machines
    ]
    needs = pb.Needs(
        classification=signed.classification,
        export_control=signed.export_control,
        regions=signed.regions,
        data=signed.options.data_sets,
        epochs=sorted({signed.epoch, *(header.epoch for header, _ in sets)}),
        counts_runs=any(grant is not None and grant.runs for _, grant in sets),
        images=sorted({image for each in named for image in each}) if all(named) else (),
    )
    options = replace(signed.options, sealed_key=b"-", env={}, private=False)
    small = replace(signed, subjects=signed.subjects[:1], provenance=(), entrypoint=("-",), options=options)
    service = StoredService(small, manifests.subject(payload), facts)
    encoded = subject.SerializeToString(), needs.SerializeToString()
    return StoredSubject("service", *encoded, signed.not_after, Data(b"", sets), service, refusal)


def _without_parts(header: DataSetHeader) -> DataSetHeader:
    return replace(header, entries=(), wrapped_key=b"", encoded=b"")

"""The facts that policies can use: about a worker, a job, a key, a custodian and the quorum.

A :class:`PolicyRequest` contains them in exactly the form of the schema. The facts about a worker come from its
appraisal, those about a job from its verified manifest, and those about a custodian from the roster. Unverified
statements are never used. Sets are sorted tuples. Integers are at most 2⁵³ - 1, as in JSON, so Cedar can represent
them.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import cached_property, lru_cache
from operator import attrgetter
from typing import Final

from keyquorum_core.datasets.header import DataSetDescription
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.job.manifest import Manifest, job_id, lifetime, payload
from keyquorum_core.job.provenance import Provenance
from keyquorum_core.policy.schema import PRINCIPALS, RESOURCES
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.key_request import KeyRequest

Path = tuple[str, ...]
"""The place of a value in a request, for example ``("resource", "classification")``.

``("principal", "#uid")`` is the entity itself, and ``("principal", "#tags", name)`` is one of its tags.
"""


class _Missing:
    def __repr__(self) -> str:
        return "nothing"


MISSING: Final = _Missing()
"""The result of :meth:`PolicyRequest.value` if there is no value."""


NEVER_INSPECTED: Final = 2**53 - 1
"""The ``inspection_age_days`` of a machine without an inspection. It is above every limit."""
_LEFT_OUT: Final[Mapping[str, object]] = {
    "images": (),
    "processors": (),
    "slots": 0,
    "nodes": 1,
    "inspected_by": "",
    "delegate": "",
    "delegate_issuer": "",
    "inspection_age_days": NEVER_INSPECTED,
}
"""An entity's text leaves out these attributes if they have these values. Earlier decisions so keep their digests."""


_MAPPINGS: Final = (dict, Mapping)  # the test for a dict is ten times as fast
_ENCODER: Final = json.JSONEncoder(sort_keys=True, separators=(",", ":"), ensure_ascii=False, check_circular=False)


def encode(value: object) -> str:
    """Write compact JSON with sorted members, so that equal values give the same text."""
    return _ENCODER.encode(value)


@dataclass(frozen=True, slots=True)
class Entity:
    """A principal or resource of a request. ``text`` is its canonical JSON."""

    type: str
    id: str
    attrs: Mapping[str, object]
    tags: Mapping[str, int] = field(default_factory=dict)
    text: str = field(init=False, compare=False, repr=False)
    uid: Mapping[str, str] = field(init=False, compare=False, repr=False)
    read: tuple[object, tuple[object, ...]] = field(default=(None, ()), init=False, compare=False, repr=False)
    """A cache of :mod:`keyquorum_core.policy.equivalent_requests`: the last policies that read this entity, and what
    they saw."""

    def __post_init__(self) -> None:
        written = {name: value for name, value in self.attrs.items() if _LEFT_OUT.get(name, MISSING) != value}
        object.__setattr__(self, "text", encode([self.type, self.id, written, self.tags]))
        object.__setattr__(self, "uid", {"type": self.type, "id": self.id})

    def value(self, path: Path) -> object:
        """As :meth:`PolicyRequest.value`, without the first name of the path."""
        if path and path[0] == "#uid":
            return f'{self.type}::"{self.id}"'
        if path and path[0] == "#tags":
            return tuple(sorted(self.tags.items())) if len(path) == 1 else self.tags.get(path[1], MISSING)
        return _inside(self.attrs, path)


def _inside(found: object, path: Path) -> object:
    for name in path:
        if not isinstance(found, _MAPPINGS) or name not in found:
            return MISSING
        found = found[name]
    return found


def _sorted(values: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(set(values)))


@lru_cache(maxsize=256)
def owner_entity(name: str) -> Entity:
    return Entity("Owner", name, {"name": name})


def custodian_entity(custodian_id: str, jurisdiction: str) -> Entity:
    return Entity("Custodian", custodian_id, {"id": custodian_id, "jurisdiction": jurisdiction})


def key_entity(name: str, epoch: int, age_seconds: int) -> Entity:
    return Entity("Key", name, {"name": name, "epoch": epoch, "age_seconds": max(age_seconds, 0)})


def cluster_entity(name: str) -> Entity:
    return Entity("Cluster", name, {"name": name})


@dataclass(frozen=True)
class WorkerFacts:
    """The facts about a worker, from its appraisal.

    ``hardware`` is the attested hardware identity. The region and provider were looked up with it. The keys of ``tcb``
    are ``TYPE.COMPONENT``.
    """

    hardware: str
    region: str
    provider: str
    evidence: tuple[str, ...]
    machine: str = ""
    model: str = ""
    products: tuple[str, ...] = ()
    gpu_models: tuple[str, ...] = ()
    tcb: Mapping[str, int] = field(default_factory=dict)
    development: bool = False
    images: tuple[str, ...] = ()
    processors: tuple[str, ...] = ()
    inspected_by: str = ""
    inspection_age_days: int = NEVER_INSPECTED

    @cached_property
    def entity(self) -> Entity:
        return Entity(
            "Worker",
            self.hardware,
            {
                "region": self.region,
                "provider": self.provider,
                "machine": self.machine,
                "model": self.model,
                "evidence": _sorted(self.evidence),
                "products": _sorted(self.products),
                "gpu_models": _sorted(self.gpu_models),
                "development": self.development,
                "images": _sorted(self.images),
                "processors": _sorted(self.processors),
                "inspected_by": self.inspected_by,
                "inspection_age_days": self.inspection_age_days,
            },
            dict(self.tcb),
        )


@dataclass(frozen=True)
class JobFacts:
    """The facts about a job, as its owner signed them.

    Raises :class:`MalformedError` (``POLICY``) if the classification is missing. A job without one is always refused.
    """

    job_id: str
    owner: str
    classification: str
    export_control: str = ""
    regions: tuple[str, ...] = ()
    evidence_types: tuple[str, ...] = ()
    purposes: tuple[str, ...] = ()
    key: str = ""
    epoch: int = 0
    lifetime_seconds: int = 0
    wall_seconds: int = 0
    cpus: int = 0
    gpus: int = 0
    memory_mib: int = 0
    prepared: tuple[str, ...] = ()
    unprepared: tuple[str, ...] = ()
    pipelines: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    epsilon_micro: int = 0
    slots: int = 0
    nodes: int = 1
    egress: tuple[str, ...] = ()
    """Not an attribute: each destination is a request of its own."""
    delegate: str = ""
    delegate_issuer: str = ""
    nonce: str = ""
    """Not an attribute: see :attr:`PolicyRequest.salt`."""
    private: bool = False
    """Not an attribute: ``unprepared`` is not known, so no policy that reads it may decide."""

    def __post_init__(self) -> None:
        if not self.classification:
            raise MalformedError(
                Reason.POLICY,
                "the job has no classification",
                expected="job.classification",
                actual="nothing",
                next_step="Set the classification of the data with --classification, or in job.toml.",
            )

    @staticmethod
    def of(manifest: Manifest | KeyRequest, known_id: str = "") -> JobFacts:
        """Read the facts from a manifest or a key request. Pass ``known_id`` if the job's id is already known.

        A key request counts as a job without files, regions or evidence. Its only purpose is that of the key. Manifests
        cannot have this purpose, so policies can recognise key requests by it.
        """
        delegate, issuer = ("", "") if manifest.delegate is None else (manifest.delegate.name, manifest.delegate.issuer)
        if isinstance(manifest, KeyRequest):
            return JobFacts(
                delegate=delegate,
                delegate_issuer=issuer,
                job_id=known_id or job_id(manifest.payload()),
                owner=manifest.owner,
                classification=manifest.classification,
                export_control=manifest.export_control,
                purposes=(manifest.purpose,),
                key=manifest.key_id,
                epoch=manifest.epoch,
                lifetime_seconds=manifest.not_after - manifest.not_before,
                slots=manifest.slot_count,
                nonce=manifest.nonce,
            )
        prepared = {entry.subject for entry in manifest.provenance}
        return JobFacts(
            job_id=known_id or job_id(payload(manifest)),
            owner=manifest.owner,
            classification=manifest.classification,
            export_control=manifest.export_control,
            regions=manifest.regions,
            evidence_types=manifest.evidence_types,
            purposes=manifest.purposes,
            key=manifest.key_id,
            epoch=manifest.epoch,
            lifetime_seconds=lifetime(manifest),
            wall_seconds=manifest.resources.wall_seconds,
            cpus=manifest.resources.cpus,
            gpus=manifest.resources.gpus,
            memory_mib=manifest.resources.memory_mib,
            nodes=manifest.options.nodes,
            egress=manifest.options.egress,
            delegate=delegate,
            delegate_issuer=issuer,
            prepared=tuple(prepared),
            unprepared=tuple(set(manifest.options.files or (each.name for each in manifest.subjects)) - prepared),
            pipelines=tuple(entry.pipeline_sha256 for entry in manifest.provenance),
            columns=tuple(column for entry in manifest.provenance for column in entry.columns),
            epsilon_micro=min(sum(entry.epsilon_micro for entry in manifest.provenance), 2**53 - 1),
            nonce=manifest.nonce,
            private=manifest.options.private and not manifest.options.files,
        )

    @cached_property
    def entity(self) -> Entity:
        attrs = zip(_JOB_ATTRS, attrgetter(*_JOB_ATTRS)(self), strict=True)
        return Entity("Job", self.job_id, {k: _sorted(v) if isinstance(v, tuple) and v else v for k, v in attrs})


_NO_ATTRS: Final = ("job_id", "egress", "nonce", "private")
_JOB_ATTRS: Final = tuple(each.name for each in fields(JobFacts) if each.name not in _NO_ATTRS)
EVERY_CLASSIFICATION: Final = "*"


@dataclass(frozen=True, slots=True)
class DecidingRole:
    """The role that decides: ``coordinator`` without an id, or ``custodian`` with its id and jurisdiction."""

    kind: str
    id: str = ""
    jurisdiction: str = ""

    def attrs(self) -> dict[str, object]:
        return {"kind": self.kind, "id": self.id, "jurisdiction": self.jurisdiction}

    def __str__(self) -> str:
        return f"custodian {self.id}" if self.kind == "custodian" else self.kind


@dataclass(frozen=True, slots=True)
class QuorumFacts:
    """The smallest number of custodians that can collude, and of jurisdictions."""

    custodians: int
    jurisdictions: int

    @staticmethod
    def of(quorum: Quorum) -> QuorumFacts:
        found = quorum.resilience()
        return QuorumFacts(found.fewest_custodians_to_collude, found.fewest_jurisdictions_to_collude)

    def attrs(self) -> dict[str, object]:
        return {"custodians": self.custodians, "jurisdictions": self.jurisdictions}


@dataclass(frozen=True, slots=True)
class ApprovalFacts:
    """The people who have approved a release, all for the same ``reason``."""

    by: tuple[str, ...] = ()
    reason: str = ""

    def attrs(self) -> Mapping[str, object]:
        names = _sorted(self.by)
        return {"by": names, "count": len(names), "reason": self.reason}


NO_APPROVALS: Final = ApprovalFacts().attrs()


class Context(dict[str, object]):
    """A context that several requests can share. It must not be changed."""

    @cached_property
    def text(self) -> str:
        """Canonical JSON, without empty approvals."""
        written = dict(self)
        if written.get("approvals") == NO_APPROVALS:  # earlier decisions so keep their digests
            del written["approvals"]
        return encode(written)


@dataclass(frozen=True)
class PolicyRequest:
    """One request to decide. Raises :class:`MalformedError` if the principal or resource does not fit the action."""

    action: str
    principal: Entity
    resource: Entity
    context: Mapping[str, object]
    salt: str = ""
    """The job's nonce. Without it, the public could test guesses of names against a decision's digest in a leaf."""

    def __post_init__(self) -> None:
        if self.principal.type not in PRINCIPALS.get(self.action, ()) or self.resource.type != RESOURCES[self.action]:
            raise MalformedError(
                Reason.POLICY,
                f"{self.principal.type} and {self.resource.type} do not fit the action {self.action}",
                expected=f"{' or '.join(PRINCIPALS.get(self.action, ('an action of the schema',)))}",
                actual=f"{self.principal.type}, {self.resource.type}",
            )

    def value(self, path: Path) -> object:
        """The value at ``path``, or :data:`MISSING`."""
        head, rest = path[0], path[1:]
        if head == "context":
            return _inside(self.context, rest)
        if head == "action":
            return self.action
        return (self.principal if head == "principal" else self.resource).value(rest)

    def text(self) -> str:
        """The whole request as canonical JSON. The digest of a decision covers it."""
        salt = f",{encode(self.salt)}" if self.salt else ""
        return f'["{self.action}",{self.principal.text},{self.resource.text},{self.context_text}{salt}]'

    @property
    def context_text(self) -> str:
        """See :attr:`Context.text`."""
        return (self.context if isinstance(self.context, Context) else Context(self.context)).text


@dataclass(frozen=True)
class DataFacts:
    """The facts about a data set, as its owner signed them."""

    name: str
    owner: str
    classification: str
    export_control: str = ""
    regions: tuple[str, ...] = ()
    purposes: tuple[str, ...] = ()
    provenance: Provenance | None = None
    """Not an attribute: it decides how the job of :meth:`applied_to` was prepared."""

    @staticmethod
    def of(about: DataSetDescription) -> DataFacts:
        labels = about.classification, about.export_control, about.regions, about.purposes
        return DataFacts(about.name, about.owner, *labels, about.provenance)

    @property
    def entity(self) -> Entity:
        attrs = {name: value for name, value in vars(self).items() if name != "provenance"}
        return Entity("Data", f"{self.owner}/{self.name}", attrs)

    def applied_to(self, job: JobFacts) -> JobFacts:
        """The job as if this data set were its only file. Its owner cannot then choose a milder classification."""
        stated = self.provenance
        return replace(
            job,
            classification=self.classification,
            export_control=self.export_control,
            prepared=(self.name,) if stated else (),
            unprepared=() if stated else (self.name,),
            private=False,
            pipelines=(stated.pipeline_sha256,) if stated else (),
            columns=stated.columns if stated else (),
            epsilon_micro=stated.epsilon_micro if stated else 0,
        )

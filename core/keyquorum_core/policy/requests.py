"""Builds the requests that policies decide. The coordinator and all custodians use the same code for them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from keyquorum_core.policy.facts import (
    NO_APPROVALS,
    Context,
    DataFacts,
    DecidingRole,
    Entity,
    JobFacts,
    PolicyRequest,
    QuorumFacts,
    WorkerFacts,
    owner_entity,
)
from keyquorum_core.policy.lists import LIST_KINDS, NO_LISTING, ControlledList

_KEPT_CONTEXTS: Final = 256


@dataclass(frozen=True, slots=True)
class Situation:
    """The circumstances of a decision: the role that decides, the quorum, the time and the available lists.

    ``now`` is in Unix seconds. ``lists`` has the lists by their name in the context of a request.
    """

    role: DecidingRole
    quorum: QuorumFacts
    now: int
    lists: Mapping[str, ControlledList] = field(default_factory=dict)
    _contexts: dict[tuple[object, ...], Context] = field(default_factory=dict, init=False, compare=False, repr=False)

    def submit(self, job: JobFacts) -> PolicyRequest:
        """Ask whether this job may be submitted."""
        return PolicyRequest("submit", owner_entity(job.owner), job.entity, self._about(job, None), job.nonce)

    def release(self, job: JobFacts, worker: WorkerFacts | None, *, logged: bool) -> PolicyRequest:
        """Ask whether the job's key may be released to this worker, or to its owner if ``worker`` is None.

        ``logged`` is true if the ledger shows this release.
        """
        principal = owner_entity(job.owner) if worker is None else worker.entity
        return PolicyRequest("release", principal, job.entity, self._about(job, worker, logged), job.nonce)

    def open(self, data: DataFacts, job: JobFacts, worker: WorkerFacts) -> PolicyRequest:
        """Ask whether this worker may open the data set for this job."""
        use = {"job_owner": job.owner, "job_purposes": tuple(sorted(job.purposes))}
        context = {**self._about(data.applied_to(job), worker), **use}
        return PolicyRequest("open", worker.entity, data.entity, context, job.nonce)

    def egress(self, job: JobFacts, destination: str) -> PolicyRequest:
        """Ask whether this job may connect to ``name:port``."""
        context = {**self._about(job, None), "destination": destination}
        return PolicyRequest("egress", owner_entity(job.owner), job.entity, context, job.nonce)

    def enrol(self, enrolled: Entity, cluster: Entity, operators: Iterable[str]) -> PolicyRequest:
        """Ask whether this machine or custodian may be enrolled. ``operators`` have approved it."""
        region, provider = (str(enrolled.attrs.get(name, "")) for name in ("region", "provider"))
        listings = {
            name: self.lists[name].listing(region=region, provider=provider, export_control="")
            if name in self.lists
            else dict(NO_LISTING)
            for name in LIST_KINDS
        }
        return PolicyRequest("enrol", enrolled, cluster, {**self._ordered(operators), **listings})

    def ceremony(
        self, action: str, custodian: Entity, key: Entity, operators: Iterable[str], *, scheduled: bool = False
    ) -> PolicyRequest:
        """Ask whether this custodian may take part in rotating or destroying an epoch of ``key``.

        ``operators`` have signed the plan. ``scheduled`` is true if the key's own certified policy orders the ceremony.
        """
        return PolicyRequest(action, custodian, key, {**self._ordered(operators), "scheduled": scheduled})

    def _base(self) -> dict[str, object]:
        return {"now": self.now, "seat": self.role.attrs(), "quorum": self.quorum.attrs()}

    def _ordered(self, operators: Iterable[str]) -> dict[str, object]:
        names = tuple(sorted(set(operators)))
        return {**self._base(), "operators": names, "operator_count": len(names)}

    def _about(self, job: JobFacts, worker: WorkerFacts | None, logged: bool | None = None) -> Context:
        """The context of a request about a job. Only that of a release has ``logged``."""
        region, provider = ("", "") if worker is None else (worker.region, worker.provider)
        given = job.owner, tuple(job.regions), job.export_control, region, provider, logged
        if (context := self._contexts.get(given)) is None:
            if len(self._contexts) >= _KEPT_CONTEXTS:
                self._contexts.clear()
            context = self._contexts[given] = self._context(*given)
        return context

    def _context(
        self, owner: str, regions: tuple[str, ...], export_control: str, region: str, provider: str, logged: bool | None
    ) -> Context:
        out = Context(self._base())
        for name in LIST_KINDS:
            known = self.lists.get(name)
            out[name] = (
                dict(NO_LISTING)
                if known is None
                else known.listing(
                    owner=owner, region=region, provider=provider, regions=regions, export_control=export_control
                )
            )
        if logged is not None:
            out.update(logged=logged, approvals=NO_APPROVALS)
        return out

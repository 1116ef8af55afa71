"""Asks the gate's checks about one subject, as if its request had come (docs/spec/outlook.md)."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from dataclasses import fields, replace
from functools import cached_property, partial
from itertools import islice
from typing import Final, NamedTuple

from keyquorum_core.attestation.inventory import INVENTORY
from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.attestation.roles import AGENT, WORKER
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.manifest import DATA_PURPOSE, check_window
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_core.policy.advice import named_classifications
from keyquorum_core.policy.early_denials import OF_THE_DATA, Foresight, KnownFacts
from keyquorum_core.policy.facts import DataFacts, JobFacts
from keyquorum_core.policy.lists import LIST_KINDS
from keyquorum_core.policy.requests import Situation
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_core.times import LAST_SECOND
from keyquorum_custodian.dry_runs.expiries import has_had_workers, waiting_roster_expiries
from keyquorum_custodian.dry_runs.stored_subjects import StoredService, StoredSubject
from keyquorum_custodian.dry_runs.workers import Wanted, WorkerCandidate, WorkerCandidates
from keyquorum_custodian.node import CustodianNode
from keyquorum_runtime.readiness.subjects import ANY, MAX_CLASSIFICATIONS
from keyquorum_runtime.tls.roster_expiry import roster_expiries

_MAX_CANDIDATES: Final = 256
_KEY_REQUEST_SECONDS: Final = 720
"""The lifetime of the key requests that clients sign."""
_OF_A_GRANT: Final = OF_THE_DATA | {"owner", "key"}
_OF_A_KEY_REQUEST: Final = frozenset(each.name for each in fields(JobFacts) if not each.name.startswith("delegate"))
"""A member of a team could ask in its place."""
_End = tuple[int, str]
_NEVER: Final[_End] = (LAST_SECOND, "")


class DryRunVerdict(NamedTuple):
    """The members of the message ``DryRunVerdict``."""

    reason: str = ""
    message: str = ""
    next_step: str = ""
    intended: bool = False
    until: int = 0
    end: str = ""
    needs_owner: bool = False


def refused(error: KeyquorumError, *, intended: bool = False) -> DryRunVerdict:
    return DryRunVerdict(str(error.reason), error.message[:300], error.next_step[:300], intended)


class _UsedUpError(RefusedError):
    """A grant has had all its runs."""


class _UncountedError(RefusedError):
    """A grant's runs were in a lost part of the ledger."""


class _InputError(RefusedError):
    """A service's data set or grant is gone. The coordinator's own checks find those that the cluster has lost."""


class _NoWorkersError(RefusedError):
    """A subject needs a worker in a cluster that has never had one."""

    def __init__(self) -> None:
        step = "Its owner revokes it, or operators add `workers` and `evidence` to cluster.yaml."
        super().__init__(Reason.NOT_FOUND, "it needs a worker, and the cluster has none", next_step=step)


class Judge:
    """Judges under the present documents. Make another when one of them changes, or when an end passes.

    Raises the errors of :meth:`DryRun.require_ready`.
    """

    def __init__(self, node: CustodianNode) -> None:
        node.gate.dry_run().require_ready()
        self._node = node
        self._engines = node.policy.all_in_force()
        self._policies = [(Foresight(engine.policies), situation) for engine, situation in self._engines]
        self.reads_clock = any(each.reads_clock for each, _ in self._policies)
        self._timed = any(each.changes_with_time for each, _ in self._policies)
        self._has_workers = has_had_workers(node)
        self._joined = frozenset(node.owners.requests())
        self._documents = {
            each.kind: (each.expires_at, f"the {each.kind.replace('-', ' ')} document expires")
            for each in node.bulletins.first_to_end()
        }
        ends = {each.label: (each.expires_at, f"{each.what} expires") for each in roster_expiries(node.roster)}
        coordinator = max((end for label, end in ends.items() if label.startswith("coordinator ")), default=_NEVER)
        lists = (LIST_KINDS[name] for engine, _ in self._engines for name in engine.lists)
        always = ("policy", REVOCATIONS.name, *lists)
        waiting = ((each.at, f"{each.what} expires") for each in waiting_roster_expiries(node))
        self._end = min(ends["roster"], ends.get(node.config.id, _NEVER), coordinator, self._end_of(always), *waiting)

    @cached_property
    def _workers(self) -> WorkerCandidates:
        if not self._has_workers:
            raise _NoWorkersError
        return WorkerCandidates(self._node)

    def _now(self) -> int:
        return int(self._node.clock())

    def _end_of(self, kinds: Iterable[str]) -> _End:
        return min(self._documents.get(each, _NEVER) for each in kinds)

    def classifications(self) -> list[str]:
        """Those that the policy names, and ``*`` if it permits others too."""
        return named_classifications(self._engines[0][0].policies, ANY)[:MAX_CLASSIFICATIONS]

    def any_key(self) -> DryRunVerdict:
        """Whether there is a worker for a new job. The classifications say whether the policy permits one."""
        if not self._has_workers:
            return self._verdict(lambda: _NEVER)
        return self._verdict(lambda: self._for_worker(Wanted(self._workers.role_of_jobs), None, (), None))

    def classification(self, name: str) -> DryRunVerdict:
        """Whether some owner and some worker could get the key of a job with this classification.

        A cluster that has never had a worker is judged by what its owners can do."""
        job, known = JobFacts("", "", name), frozenset[str]() if name == ANY else frozenset({"classification"})

        def check() -> _End:
            end = self._until(partial(self._to_owner, job, known))
            if not self._has_workers:
                return end
            return min(end, self._for_worker(Wanted(self._workers.role_of_jobs), job, (), known))

        return self._verdict(check)

    def stored(self, stored: StoredSubject) -> DryRunVerdict:
        """Whether a data set, a grant or a service would be released."""
        if stored.service is not None:
            check = partial(self._service, stored, stored.service)
        else:
            ((header, grant),) = stored.data.sets
            check = partial(self._grant, stored, header, grant) if grant else partial(self._data, stored, header)
        found = self._verdict(check, is_stored=True)
        # The coordinator could show a running service with a grant that has ended. The manifest names no grant.
        if found.intended and stored.service is not None:
            is_ended = self._verdict(partial(self._manifest, stored.service)).intended
            found = found._replace(intended=is_ended, needs_owner=not is_ended)
        return found._replace(intended=True) if found.reason and 0 < stored.not_after <= self._now() else found

    def _verdict(self, check: Callable[[], _End], *, is_stored: bool = False) -> DryRunVerdict:
        try:
            until, end = min(self._end, check())
        except KeyquorumError as error:
            if error.reason is Reason.STORAGE:  # that says nothing about the subject
                raise
            found = refused(error, intended=_is_intended(error))
            found = found._replace(needs_owner=is_stored and _needs_owner(error))
            # Equal causes at several custodians must have equal words.
            return found._replace(message=found.message.replace(f"custodian {self._node.config.id}", "this custodian"))
        return DryRunVerdict(until=until, end=end)

    def _data(self, stored: StoredSubject, header: DataSetHeader) -> _End:
        """Its owner can open it, or else a job of its owner."""
        gate, about = self._node.gate.dry_run(), header.description
        gate.require_data(stored.data, gate.require_asker(about.owner, "", header.key_id, header.epoch))
        end = self._at_home_or_in_a_job(header, about.owner, Wanted(regions=[about.regions]))
        return min(end, self._of_members([about.owner]))

    def _at_home_or_in_a_job(self, header: DataSetHeader, owner: str, wanted: Wanted) -> _End:
        about = header.description
        job = JobFacts("", owner, about.classification, about.export_control, key=header.key_id, epoch=header.epoch)
        asked = replace(job, purposes=(DATA_PURPOSE,), lifetime_seconds=_KEY_REQUEST_SECONDS)
        ends, refusals = [], []
        for way in (
            partial(self._until, partial(self._to_owner, asked, _OF_A_KEY_REQUEST)),
            partial(self._for_job, header, owner, wanted),
        ):
            try:
                ends.append(way())
            except KeyquorumError as error:
                refusals.append(error)
            if _NEVER in ends:
                break
        if not ends:
            raise refusals[0]
        return max(ends)

    def _grant(self, stored: StoredSubject, header: DataSetHeader, grant: Grant) -> _End:
        """A job of the grantee that keeps within the grant, or the grantee itself if it may decrypt."""
        gate, about = self._node.gate.dry_run(), header.description
        gate.require_data(stored.data, gate.require_grantee(header, grant))
        self._require_runs(grant)
        role = WORKER if grant.fixes_modes or grant.outputs else None if grant.decrypt else self._workers.role_of_jobs
        way = self._at_home_or_in_a_job if grant.decrypt else self._for_job
        end = way(header, grant.to, Wanted(role, [about.regions, grant.regions], [grant.images]))
        return min(end, self._of_members([about.owner, grant.to]))

    def _for_job(self, header: DataSetHeader, owner: str, wanted: Wanted) -> _End:
        data = DataFacts.of(header.description)
        job = data.applied_to(JobFacts("", owner, data.classification, key=header.key_id))
        return self._for_worker(wanted, job, [data], _OF_A_GRANT)

    def _manifest(self, service: StoredService) -> _End:
        check_window(service.manifest, self._now())
        self._node.gate.dry_run().require_service(service.manifest, service.digest, service.facts.job_id)
        return _NEVER

    def _service(self, stored: StoredSubject, service: StoredService) -> _End:
        """A new agent on a machine that the service names."""
        gate, signed = self._node.gate.dry_run(), service.manifest
        self._manifest(service)
        if stored.refusal is not None:
            if stored.refusal.reason in (Reason.NOT_FOUND, Reason.GRANT):
                raise _InputError(stored.refusal.reason, stored.refusal.message, next_step=stored.refusal.next_step)
            raise stored.refusal.with_traceback(None)
        grants = [grant for _, grant in stored.data.sets if grant is not None]
        if expired := next((grant for grant in grants if grant.not_after <= self._now()), None):
            step = "The data's owner grants it again, or the service's owner revokes the service."
            raise _InputError(Reason.EXPIRED, f"grant {expired.id} has expired", next_step=step)
        gate.require_data(stored.data, signed.owner_identity)
        for grant in grants:
            self._require_runs(grant)
        images = [signed.options.worker_images, *(each.images for each in grants)]
        wanted = Wanted(AGENT, [signed.regions], images, signed.evidence_types, signed.service.machines)
        about = [header.description for header, _ in stored.data.sets]
        data = [DataFacts.of(each) for each in about if each.layout != "job"]
        return min(
            self._for_worker(wanted, service.facts, data, None),
            self._of_members(each.owner for each in about),
            *((each.not_after, f"grant {each.id[:8]} expires") for each in grants),
        )

    def _require_runs(self, grant: Grant) -> None:
        try:
            if grant.runs:
                self._node.reader.runs.require_left(grant, "", "")
        except RefusedError as error:
            if not self._node.reader.runs.can_count(grant):  # no one has meant to end it, so the status shows a fault
                raise _UncountedError(error.reason, error.message, next_step=error.next_step) from None
            raise _UsedUpError(error.reason, error.message, next_step=error.next_step) from None

    def _of_members(self, owners: Iterable[str]) -> _End:
        """An owner who joined through the board counts only while the list of members is in date."""
        acting = [each for owner in owners for each in self._node.control.acting_for(owner)]
        return _NEVER if self._joined.isdisjoint(acting) else self._end_of([ADMITTED.name])

    def _situations(self, now: int) -> list[tuple[Foresight, Situation]]:
        return [(foresight, replace(situation, now=now)) for foresight, situation in self._policies]

    def _to_owner(self, job: JobFacts, known: frozenset[str] | None, now: int) -> None:
        for foresight, situation in self._situations(now):
            foresight.require(situation, situation.release(job, None, logged=True), KnownFacts(known, time=True))

    def _for_worker(
        self, wanted: Wanted, job: JobFacts | None, data: Sequence[DataFacts], known: frozenset[str] | None
    ) -> _End:
        """The time until which some worker could get it. Without a ``job``, no policy is asked."""

        def permit(candidate: WorkerCandidate, now: int) -> None:
            facts = KnownFacts(known, candidate.known, time=True)
            for foresight, situation in self._situations(now):
                if job is not None:
                    foresight.require_for_worker(situation, job, data, candidate.facts(now), facts)

        documents = self._end_of([REFERENCE_VALUES.name, INVENTORY.name])
        best: _End | None = None
        refusals: list[RefusedError] = []
        candidates = self._workers.candidates(wanted)
        for candidate in islice(candidates, _MAX_CANDIDATES):
            image = candidate.image.ends_at, f"the grace period of image {candidate.image.name} expires"
            if best is not None and best >= min(image, documents):
                break
            try:
                best = max(best or (0, ""), min(image, documents, self._until(partial(permit, candidate))))
            except RefusedError as error:
                refusals.append(error)
        else:
            if next(candidates, None) is not None:  # one of the others may do
                return documents
        if best is None:
            raise refusals[0]
        return best

    def _until(self, permit: Callable[[int], None]) -> _End:
        """Raises the policy's refusal. Otherwise finds the time from which a condition on the time refuses."""
        now = self._now()
        permit(now)

        def refuses(moment: int) -> bool:
            try:
                permit(moment)
            except RefusedError:
                return True
            return False

        if not self._timed or not refuses(self._end[0]):
            return _NEVER
        at = now + bisect_left(range(now, self._end[0]), True, key=refuses)
        return at, "the policy's condition on the time or on an inspection's age no longer holds"


def _needs_owner(error: KeyquorumError) -> bool:
    """Whether owners have caused this refusal, and not operators, custodians or a loss of history."""
    if isinstance(error, _NoWorkersError | _InputError):
        return True
    if isinstance(error, _UncountedError | _UsedUpError):
        return False
    if error.reason is Reason.REVOKED:
        return error.details.get("target") == "transfer"
    return error.reason is Reason.GRANT


def _is_intended(error: KeyquorumError) -> bool:
    """Whether someone has ended this very subject or its owner. A revoked machine is a fault."""
    revoked = error.reason is Reason.REVOKED and error.details.get("target") in (None, "owner", "job")
    return revoked or isinstance(error, _UsedUpError)

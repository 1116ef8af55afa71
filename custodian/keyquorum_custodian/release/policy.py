"""This custodian's own policy (docs/spec/policy.md): supplies documents, time and facts for its decisions.

:class:`~keyquorum_core.policy.seat.PolicySeat` in core makes the decisions. The policy bundle and the lists are
bulletins from the signers that custodian.toml names. They are read again for every decision. The time is the latest
that this custodian's clock has ever shown. It is saved in the keystore.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache, partial
from itertools import product
from typing import Final, TypeVar

from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.cache import Cache
from keyquorum_core.errors import StateError
from keyquorum_core.operators.bulletin import BulletinKind
from keyquorum_core.policy.approvals import FindApprovals
from keyquorum_core.policy.bundle import EXPORT, SANCTIONS, policy_kind
from keyquorum_core.policy.engine import Decision, PolicyEngine
from keyquorum_core.policy.facts import NEVER_INSPECTED, DataFacts, JobFacts, QuorumFacts, Request, Seat, WorkerFacts
from keyquorum_core.policy.lists import ControlledList, warnings_of_unread
from keyquorum_core.policy.requests import Situation
from keyquorum_core.policy.seat import PolicySeat, SteadyTime
from keyquorum_core.times import moment
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.release.approvals import Approvers
from keyquorum_custodian.trust.bulletins import Accepted, Bulletins

__all__ = ["POLICY_KINDS", "CustodianPolicy", "KeptTime", "policy_kinds", "worker_facts"]

T = TypeVar("T")
_GPU: Final = "nvidia-gpu"
_LISTS: Final = {"export": EXPORT, "sanctions": SANCTIONS}
POLICY_KINDS: Final = ("export-list", "policy", "sanctions-list")
"""The kinds of bulletin that the signers in ``policy_signers`` sign, not the cluster's operators."""
_SAVE_SECONDS: Final = 60
_KEPT_WORKERS: Final = 1024
_HOW_TO_INSTALL: Final = (
    "Sign policies with `keyquorum policy sign`. Then run `keyquorum-custodian install FILE --dir DIR`."
)


def policy_kinds(seat: Seat) -> tuple[BulletinKind[object], ...]:
    """The kinds of bulletin for this custodian's policies and lists."""
    return (policy_kind(seat), EXPORT, SANCTIONS)


def worker_facts(appraisal: Appraisal, now: int = NEVER_INSPECTED) -> WorkerFacts:
    """The facts about a worker that policies can use, from its evidence and from the inventory.

    Without ``now`` (unix seconds), no inspection is recent.
    """
    inspection = appraisal.machine.inspection
    return WorkerFacts(
        hardware=",".join(sorted(map(str, appraisal.hardware))),
        region=appraisal.region,
        provider=appraisal.provider,
        evidence=appraisal.types,
        machine=appraisal.machine.name,
        model=appraisal.machine.model,
        products=tuple(item.product for item in appraisal.items if item.type != _GPU),
        gpu_models=tuple(chip for item in appraisal.items if item.type == _GPU for chip in item.product.split(", ")),
        tcb={f"{item.type}.{component}": level for item in appraisal.items for component, level in item.tcb.items()},
        development=appraisal.development,
        images=appraisal.images,
        processors=tuple(item.processor for item in appraisal.items if item.processor),
        inspected_by="" if inspection is None else inspection.by,
        inspection_age_days=NEVER_INSPECTED if inspection is None else inspection.age_days(now),
    )


class KeptTime(SteadyTime):
    """A clock that never goes back, even after a restart. :meth:`save` is called about once a second."""

    def __init__(self, clock: Callable[[], float], keystore: Keystore) -> None:
        SteadyTime.__init__(self, clock, keystore.highest_time())
        self._keystore = keystore
        self._saved = self.highest

    def save(self) -> None:
        """Save the time to the keystore, at most once a minute. Raises ``STORAGE``; the next call then tries again."""
        now = self.now()
        if now >= self._saved + _SAVE_SECONDS:
            self._keystore.save_highest_time(now)
            self._saved = now


class _Kept:
    """The policy bundle and the lists that are valid now."""

    def __init__(self, seat: Seat, bulletins: Bulletins) -> None:
        self._bulletins = bulletins
        self._policy = policy_kind(seat)

    def engine(self) -> PolicyEngine | None:
        found = self._find(self._policy)
        return None if found is None else found.value

    def list_named(self, name: str) -> ControlledList | None:
        found = self._find(_LISTS[name])
        return None if found is None else found.value

    def _find(self, kind: BulletinKind[T]) -> Accepted[T] | None:
        return self._bulletins.find(kind)


class _Upcoming(_Kept):
    """The bundle and the lists with the changes that wait. ``places`` chooses one for each kind, or none."""

    def __init__(self, seat: Seat, bulletins: Bulletins, places: Mapping[str, int | None]) -> None:
        _Kept.__init__(self, seat, bulletins)
        self._places = places

    def _find(self, kind: BulletinKind[T]) -> Accepted[T] | None:
        self._bulletins.require_unended(kind)
        upcoming, place = self._bulletins.upcoming(kind), self._places[kind.name]
        return upcoming[place] if place is not None and place < len(upcoming) else self._bulletins.find(kind)


class CustodianPolicy(PolicySeat):
    """Decides with one custodian's policies. Use it from one thread only."""

    def __init__(self, seat: Seat, quorum: QuorumFacts, bulletins: Bulletins, time: KeptTime) -> None:
        PolicySeat.__init__(self, seat, quorum, _Kept(seat, bulletins), time, how_to_install=_HOW_TO_INSTALL)
        self._bulletins = bulletins
        self._kinds = policy_kinds(seat)
        make = partial(PolicySeat, seat, quorum, how_to_install=_HOW_TO_INSTALL)
        self._next_seat = cache(lambda places: make(_Upcoming(seat, bulletins, dict(places)), time))
        self._kept_time = time
        self._workers: Cache[tuple[str, str, str, int], WorkerFacts] = Cache(_KEPT_WORKERS)

    def decide(self, ask: Callable[[Situation], Request], approvals: FindApprovals | None = None) -> Decision:
        """Like :meth:`PolicySeat.decide`. While a change waits, the request must be permitted with and without it."""
        decision = PolicySeat.decide(self, ask, approvals)
        for seat in self._next_seats():
            # A stricter policy must not wait for a review, or for a decision that the coordinator delays.
            seat.decide(ask, approvals)  # check
        return decision

    def clock_problem(self) -> str:
        """Why the clock stops all releases, and the cure. Empty if it does not."""
        try:
            self._kept_time.check()
        except StateError:
            return (
                f"ITS CLOCK WAS SET BACK: it has shown {moment(self._kept_time.highest)} before. If it is wrong now,"
                " correct it. Otherwise stop the custodian, and run: keyquorum-custodian forget-time --dir DIR"
            )
        return ""

    def all_in_force(self) -> list[tuple[PolicyEngine, Situation]]:
        """As :meth:`in_force`, and then the same for a change that waits. Each must permit a request."""
        return [self.in_force(), *(seat.in_force() for seat in self._next_seats())]

    def warnings(self) -> list[str]:
        """One for each accepted list that the accepted policy does not read."""
        policy = self._bulletins.accepted(policy_kind(self.seat))
        accepted = [kind.name for kind in _LISTS.values() if self._bulletins.accepted(kind) is not None]
        return [] if policy is None else warnings_of_unread(accepted, policy.value.lists)

    def waiting_bundles(self) -> list[str]:
        """The digests of the bundles that decide beside the accepted one."""
        return [each.digest for each in self._bulletins.upcoming(self._kinds[0])]

    def _next_seats(self) -> list[PolicySeat]:
        if not any(map(self._bulletins.upcoming, self._kinds)):
            return []
        # A policy and a list restrict only together. An undecided change of one must not part the decided pair.
        choices = list(product(*map(self._places, self._kinds)))
        # An undecided list must not stand in for one that the decided policy needs, and that is missing or invalid.
        decided = tuple((kind.name, self._bulletins.decided_place(kind)) for kind in self._kinds)
        if decided not in choices:
            choices.append(decided)
        return [self._next_seat(each) for each in choices if any(place is not None for _, place in each)]

    def _places(self, kind: BulletinKind[object]) -> list[tuple[str, int | None]]:
        """The versions of ``kind`` that restrict. None is the accepted one."""
        places: list[int | None] = [*range(len(self._bulletins.upcoming(kind)))]
        if not places or self._bulletins.digest(kind.name):
            places.append(None)
        return [(kind.name, place) for place in places]

    def check_recipient(
        self, job: JobFacts, appraisal: Appraisal | None, *, logged: bool, approvals: FindApprovals | None = None
    ) -> Decision:
        """Decide whether the job's key may go to the worker of this appraisal, or to its owner if there is none. Raises
        the errors of :meth:`PolicySeat.decide`."""
        worker = None if appraisal is None else self._facts(appraisal)
        return self.check_release(job, worker, logged=logged, approvals=approvals)

    def check_data(
        self, data: DataFacts, job: JobFacts, appraisal: Appraisal, approvers: Approvers | None = None
    ) -> None:
        """Decide whether this worker may open a data set for a release that is in the ledger. All rules for jobs with
        the data's classification apply, too."""
        self.decide(lambda situation: situation.open(data, job, self._facts(appraisal)))  # check
        # A job could call itself public, and so escape the rules for jobs with this classification.
        applied = data.applied_to(job)
        approvals = None if approvers is None else partial(approvers.among, applied)
        self.check_recipient(applied, appraisal, logged=True, approvals=approvals)

    def _facts(self, appraisal: Appraisal) -> WorkerFacts:
        now = self._kept_time.now()
        # The day is part of the key, because an inspection gets older while the evidence stays the same.
        key = (appraisal.evidence_sha256, appraisal.reference_digest, appraisal.inventory_digest, now // 86400)
        facts = self._workers.get(key)
        if facts is None:
            facts = self._workers[key] = worker_facts(appraisal, now)
        return facts

    def flush(self) -> None:
        """Write the data that need not be on the disk before an answer. Raises ``STORAGE``."""
        self._kept_time.save()

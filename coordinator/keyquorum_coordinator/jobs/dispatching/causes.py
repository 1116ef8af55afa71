"""Finds out why a worker gave a job back: because of the job, the worker, or the cluster. Pure functions.

A custodian's refusal names the failed check of its release gate (``details["check"]``). A worker that fails before it
asks the custodians only reports its own error.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from copy import copy
from enum import StrEnum
from types import MappingProxyType
from typing import Final

from keyquorum_core.ceremony.states import CeremonyState
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.job.ranks import AGREEMENT_CHECK
from keyquorum_core.quorum import Quorum
from keyquorum_core.refusal_causes import by_custodian
from keyquorum_core.release.answers import PARTS_CHECK, in_words
from keyquorum_core.release.clocks import EVIDENCE_SECONDS, compared
from keyquorum_core.times import moment, read_moment

_WRONG_CLOCK: Final = 30  # seconds


class Cause(StrEnum):
    JOB = "job"
    """No worker could run the job. It has failed."""
    MISMATCH = "mismatch"
    """This worker cannot run this job. Both are fine otherwise."""
    DISPUTED = "disputed"
    """Some custodians state a mismatch, but the others could still be a quorum."""
    WORKER = "worker"
    """The worker can run no job until its fault is gone."""
    CLUSTER = "cluster"
    """Custodians or the ledger cannot release keys at present, or the job waits for approvals."""


_CHECKS: Final = MappingProxyType(
    {
        "standing": Cause.CLUSTER,
        "roster": Cause.CLUSTER,
        "leaf": Cause.CLUSTER,
        "ledger": Cause.CLUSTER,
        "quota": Cause.CLUSTER,
        "recipient": Cause.WORKER,
        "policy": Cause.MISMATCH,
        "image": Cause.MISMATCH,
    }
)
"""The cause by the gate's check. All other checks are about the job."""
_RECIPIENT: Final = MappingProxyType(
    {
        Reason.REGION: Cause.MISMATCH,
        Reason.EVIDENCE_TYPE: Cause.MISMATCH,
        Reason.RECIPIENT: Cause.JOB,  # the key's epoch requires another HPKE suite than the job's owner uses
        Reason.LEAF: Cause.CLUSTER,
    }
)
_PASSING: Final = frozenset({Reason.SEALED, Reason.RESTORED, Reason.QUOTA, Reason.STATE})
_LACKING: Final = frozenset({Reason.UNKNOWN_OWNER, Reason.UNKNOWN_KEY, Reason.EPOCH})
_UNFINISHED: Final = frozenset(CeremonyState) - {CeremonyState.ERASED, CeremonyState.DESTROYED}
_REPORTED: Final = MappingProxyType(
    {
        Reason.UNSUPPORTED: Cause.MISMATCH,
        Reason.REGION: Cause.MISMATCH,
        Reason.LEASE: Cause.CLUSTER,
        **dict.fromkeys(
            (
                *(Reason.ROSTER, Reason.CEREMONY, Reason.QUORUM_RULE, Reason.EPOCH),  # an old roster
                *(Reason.STALE, Reason.BINDING, Reason.STORAGE, Reason.SANDBOX, Reason.INTERNAL),
                *(Reason.EVIDENCE_TYPE, Reason.CHAIN, Reason.ROOT_NOT_PINNED, Reason.TCB, Reason.CHIP_ID),
                *(Reason.DEBUG_ENABLED, Reason.VMPL, Reason.PLATFORM, Reason.MEASUREMENT, Reason.PROVENANCE),
                *(Reason.QUARANTINED, Reason.UNAVAILABLE, Reason.TIMEOUT),
            ),
            Cause.WORKER,
        ),
    }
)
"""The cause by a worker's own error. All other reasons are about the job."""


def cause_of(
    error: KeyquorumError,
    refusals: Mapping[str, KeyquorumError],
    quorum: Quorum,
    *,
    valid: bool,
    reachable: bool,
    asked: Collection[str] = (),
) -> tuple[Cause, KeyquorumError]:
    """The cause, and the error that shows it.

    ``error`` is the worker's report. ``refusals`` are the custodians' answers to its last request, if they were the
    reason why it got no key. ``valid`` says whether the job may run now by the coordinator's clock, ``reachable``
    whether the coordinator reaches a quorum. ``asked`` has the roster's custodians, by default those of ``quorum``.
    """
    if EVIDENCE_SECONDS in error.details:  # the custodians only see old nonces; the worker knows why
        return Cause.WORKER, error
    causes: dict[Cause, dict[str, KeyquorumError]] = {}
    stated = {name: _of_refusal(refusal, valid) for name, refusal in refusals.items()}
    if all(stated.get(name) is Cause.JOB for name in asked or quorum.ids):
        return Cause.JOB, _naming_all(refusals, refusals)
    for name, refusal in refusals.items():
        # A liar could end the job together with an honest custodian that has not caught up yet.
        waits = stated[name] is Cause.JOB and _may_lag(refusal)
        causes.setdefault(Cause.CLUSTER if waits else stated[name], {})[name] = refusal
    for cause in Cause:
        against = causes.get(cause, {})
        # Without these custodians there is no quorum, so a smaller number cannot decide.
        if against and not quorum.is_qualified(set(quorum.ids) - set(against)):
            return cause, _naming_all(_without_disputed_regions(against, quorum), refusals)
    # Some refused, and others could not be reached: try another worker.
    if Cause.WORKER in causes:
        return Cause.WORKER, _naming_all(causes[Cause.WORKER], refusals)
    if Cause.MISMATCH in causes:
        return Cause.DISPUTED, _naming_all(causes[Cause.MISMATCH], refusals)
    # With wrong shares, one custodian could make a job fail while an honest one restarts.
    if error.reason is Reason.BLAME and _lacks_a_share(error, quorum):
        return Cause.CLUSTER, error
    return Cause.CLUSTER if refusals else _of_report(error, valid, reachable), error


def _may_lag(refusal: KeyquorumError) -> bool:
    """Whether the custodian may only lack an owner's identity, an epoch or the newest list of revocations."""
    check = refusal.details.get("check")
    if check == "revocation":
        return refusal.reason is not Reason.REVOKED
    if refusal.reason is Reason.KEY_STATE:
        return refusal.actual in _UNFINISHED
    return check == "manifest" or refusal.reason in _LACKING


def _without_disputed_regions(refusals: Mapping[str, KeyquorumError], quorum: Quorum) -> dict[str, KeyquorumError]:
    """The refusals. A worker's region stays in them only if there is no quorum without the custodians that name it."""
    regions = {name: each.actual for name, each in refusals.items() if each.reason is Reason.REGION}
    shown = {name: copy(each) for name, each in refusals.items()}
    for name, region in regions.items():
        # When honest custodians refuse one job, a liar could add a false region, which would stop other jobs.
        if quorum.is_qualified(other for other in quorum.ids if regions.get(other) != region):
            shown[name].actual = ""
    return shown


def _lacks_a_share(error: KeyquorumError, quorum: Quorum) -> bool:
    """Whether a worker's report names a custodian that gave it no share at all."""
    return any(name in quorum.ids and not why.startswith(Reason.BLAME) for name, why in error.details.items())


def naming_clock(error: KeyquorumError, now: int) -> KeyquorumError:
    """A worker's report. If it is about a document's dates, it says how wrong the worker's clock is."""
    if error.reason not in (Reason.EXPIRED, Reason.NOT_YET_VALID):
        return error
    its_time = read_moment(error.actual)
    if its_time is None or abs(ahead := its_time - now) < _WRONG_CLOCK:
        return error
    shown = copy(error)
    shown.actual = moment(its_time)
    shown.message += f": the worker's clock is about {compared(ahead)} the coordinator's"
    return shown


def _naming_all(deciding: Mapping[str, KeyquorumError], refusals: Mapping[str, KeyquorumError]) -> KeyquorumError:
    """One of the deciding refusals, with a message that says what each custodian expected and got."""
    shown = copy(deciding[min(deciding)])
    shown.message = "refused by " + by_custodian({name: in_words(each) for name, each in refusals.items()})
    return shown


def _of_refusal(refusal: KeyquorumError, valid: bool) -> Cause:
    # While another custodian is away, a liar can make an honest one wait for a decision. Both would end the job.
    if refusal.reason is Reason.LEDGER_UNWITNESSED:
        return Cause.CLUSTER
    check = refusal.details.get("check", "")
    if not check:  # the gate did not decide, for example because the custodian is sealed or cannot be reached
        passing = isinstance(refusal, UnavailableError) or refusal.reason in _PASSING
        return Cause.CLUSTER if passing else _REPORTED.get(refusal.reason, Cause.JOB)
    if refusal.reason is Reason.APPROVAL:  # people can still approve it, also if its data needs that
        return Cause.CLUSTER
    if check == "recipient":
        return _RECIPIENT.get(refusal.reason, Cause.WORKER)
    if check == "data" and refusal.reason is Reason.NOT_YET_VALID:
        return Cause.CLUSTER  # a grant was dated by a clock that is ahead
    if check == "window" and valid:
        return Cause.CLUSTER  # the custodian's clock is wrong
    return _CHECKS.get(check, Cause.JOB)


def _of_report(error: KeyquorumError, valid: bool, reachable: bool) -> Cause:
    if error.reason in (Reason.EXPIRED, Reason.NOT_YET_VALID):
        return Cause.WORKER if valid else Cause.JOB  # the worker's clock is wrong, or its roster is too old
    if error.details.get("check") in (AGREEMENT_CHECK, PARTS_CHECK):
        return Cause.CLUSTER  # one lying custodian can cause that, and could have every worker paused in turn
    if error.reason is Reason.NO_QUORUM:
        return Cause.WORKER if reachable else Cause.CLUSTER  # it got the custodians' nonces and could not use them
    return _REPORTED.get(error.reason, Cause.JOB)

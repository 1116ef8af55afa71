"""Finds the problems in a cluster's status that need attention."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cache

from keyquorum.admin.keys.ceremonies import CeremonyRecord
from keyquorum.admin.status.health import (
    CustodianHealth,
    DrillHistory,
    KeyHealth,
    LedgerHealth,
    OperatorRecoveryNotice,
    RosterHealth,
)
from keyquorum.cluster.files.known_keys import Unconfirmed
from keyquorum.secrets.reserve import Level
from keyquorum_core.agreement import confirms
from keyquorum_core.operators.previous_rules import PreviousRule
from keyquorum_core.quorum import Quorum
from keyquorum_core.times import duration, utc
from keyquorum_runtime.joining.roster_reports import conflict
from keyquorum_runtime.readiness.calendar import CalendarEntry
from keyquorum_runtime.readiness.crashes import custodian_crash_findings
from keyquorum_runtime.readiness.findings import (
    Finding,
    Layer,
    in_causal_order,
    ledger_findings,
    outage,
    previous_rule_finding,
)
from keyquorum_runtime.tls.expiry import Expiry

_LEDGER_WARNING = 300  # by default, custodians stop releasing keys when a quorum's cosignatures are 600 s old
_ROTATION_WARNING = 3600
_NAMED_DELEGATIONS = 8
_REPORTED_ELSEWHERE = ("collateral", "rotation", "erasure", "waiting", "grant", "service")
"""The kinds of ends whose findings say more than the calendar: what is missing, or what depends on them."""


def find(
    *,
    now: int,
    version: str,
    ending: Sequence[Expiry],
    roster: RosterHealth,
    roster_pinned: bool,
    custodians: Sequence[CustodianHealth],
    keys: Sequence[KeyHealth],
    of_keys: Sequence[Finding],
    ceremonies: Sequence[CeremonyRecord],
    ledger: LedgerHealth,
    drills: Sequence[DrillHistory],
    unconfirmed: Sequence[Unconfirmed],
    unconfirmed_jobs: int,
) -> tuple[Finding, ...]:
    """All findings: failures first, and causes before their consequences.

    ``version`` is the coordinator's version, and ``ending`` has the roster and certificates that end soon.
    """
    found = list(of_keys)
    found += [
        Finding(
            False,
            f"rotation of {each.key_id}",
            f"it was due at {utc(each.rotates_at)} UTC. An operator can run: keyquorum key rotate {each.key_id}",
            verified=each.verified,
        )
        for each in keys
        if 0 < each.rotates_at < now - _ROTATION_WARNING
    ]
    absent = outage({custodian.custodian: custodian.why_in_words for custodian in custodians if custodian.why})
    for custodian in custodians:
        found += _why_not_serving(custodian, absent)
        found += _of_custodian(custodian, version, roster)
    if len({each.revocations_version for each in custodians if each.described_at}) > 1:
        newest = max(each.revocations_version for each in custodians)
        behind = [each for each in custodians if each.described_at and each.revocations_version < newest]
        # A custodian that is away may have read the list after its last description.
        verb = "has not reached" if all(each.reachable for each in behind) else "may not have reached"
        names = ", ".join(each.custodian for each in behind)
        signed = all(each.verified for each in custodians if each.described_at)
        found.append(Finding(False, "revocations", f"version {newest} {verb} {names}", verified=signed))
    if not roster_pinned:
        found.append(Finding(False, "roster", "the coordinator has another roster than this profile"))
    found += [
        Finding(
            False,
            each.label,
            ("" if each.label == "roster" else "its TLS certificate ") + each.says(now),
            verified=True,
        )
        for each in ending
    ]
    found += ledger_findings(ledger.state, ledger.problem)
    if ledger.witnessed_at and now - ledger.witnessed_at > _LEDGER_WARNING:
        found.append(
            Finding(
                False,
                "ledger",
                f"no quorum has cosigned it for {duration(now - ledger.witnessed_at)}:"
                " custodians will stop releasing keys",
                degrades=True,
                summary="no quorum cosigns the ledger",
                layer=Layer.COORDINATOR,
            )
        )
    elif not ledger.witnessed_at and ledger.size:
        found.append(Finding(False, "ledger", "no reachable custodian has seen the cosignatures of a quorum"))
    found += [finding for each in ceremonies for finding in _of_ceremony(each)]
    found += [
        Finding(False, f"drill {each.kind}", "its last run did not pass")
        for each in drills
        if each.last_run > each.last_passed
    ]
    found += [
        Finding(
            False,
            f"data key {each.name} of {each.key_id} epoch {each.epoch}",
            f"not confirmed. Keep the original data, and run: keyquorum data confirm {' '.join(each.files)}",
            verified=True,
        )
        for each in unconfirmed
    ]
    if unconfirmed_jobs:
        found.append(Finding(False, "jobs", f"{unconfirmed_jobs} run with keys that could not be confirmed"))
    return in_causal_order(found)


def dry_run_findings(
    custodians: Sequence[CustodianHealth],
    calendar: Sequence[CalendarEntry],
    quorum: Quorum,
    now: int,
    quarantined: Sequence[str],
) -> Iterator[Finding]:
    """What the custodians say about workers, and the near ends. The coordinator has ``quarantined`` these workers."""
    serving = [each for each in custodians if each.serving]
    for_workers = [each.custodian for each in serving if not each.refuses_workers]
    stopped = quorum.is_qualified([each.custodian for each in serving]) and not quorum.is_qualified(for_workers)
    for why in sorted({each.refuses_workers for each in serving} - {""}):
        names = ", ".join(each.custodian for each in serving if each.refuses_workers == why)
        signed = all(each.verified for each in (custodians if stopped else serving))
        yield Finding(
            stopped,
            "workers",
            f"they get no keys from {names}: {why}",
            verified=signed,
            degrades=True,
            summary=f"workers get no keys from {names}: {why[:160]}",
            layer=Layer.POLICY,
        )
    if held := [f"{each.custodian} ({each.quarantines})" for each in custodians if each.quarantines]:
        step = "Their admins run: keyquorum-custodian quarantine list"
        signed = all(each.verified for each in custodians if each.quarantines)
        yield Finding(
            False,
            "quarantine",
            f"these custodians refuse some workers: {', '.join(held)}. {step}",
            verified=signed,
            degrades=True,
            summary="custodians have put a worker in quarantine",
            layer=Layer.POLICY,
        )
    if quarantined:
        names, step = ", ".join(each[:128] for each in quarantined), "Its admin runs: keyquorum-coordinator worker list"
        yield Finding(
            False,
            "quarantine",
            f"the coordinator gives no jobs to {names}. {step}",
            degrades=True,
            summary="the coordinator has put a worker in quarantine",
            layer=Layer.POLICY,
        )
    near = [each for each in calendar if each.kind not in _REPORTED_ELSEWHERE and each.is_near(now)]
    unnamed = set([each for each in near if each.kind == "delegation"][_NAMED_DELEGATIONS:])
    yield from (
        Finding(False, each.what, each.says(now), verified=each.verified) for each in near if each not in unnamed
    )
    if unnamed:
        yield Finding(False, "delegations", f"{len(unnamed)} more end soon. See `keyquorum cluster calendar`")
    if trusting := [each.custodian for each in custodians if each.trusts_development_hardware]:
        text = f"it is trusted by {', '.join(trusting)}, and protects nothing. Never use it with real data"
        signed = all(each.verified for each in custodians if each.trusts_development_hardware)
        yield Finding(False, "simulated hardware", text, verified=signed)


def crash_findings(custodians: Sequence[CustodianHealth], quorum: Quorum) -> Iterator[Finding]:
    """The custodians' background tasks that keep crashing."""
    serving = {custodian.custodian: custodian.crashing_tasks for custodian in custodians if custodian.serving}
    return custodian_crash_findings(serving, quorum, [each.custodian for each in custodians if each.verified])


def reserve_findings(
    custodians: Sequence[CustodianHealth], keys: Sequence[KeyHealth], quorum: Quorum, reserves: Sequence[Level]
) -> Iterator[Finding]:
    """A warning while the custodians that serve can decrypt small secrets, but cannot confirm a new slot."""
    serving = [each.custodian for each in custodians if each.serving]
    away = [each.custodian for each in custodians if not each.serving]
    if not away or not quorum.is_qualified(serving):
        return
    rules = {key.record.quorum if key.record else quorum for key in keys if key.active and not key.canary}
    if not all(confirms(rule, rule.mask([name for name in serving if name in rule.ids])) for rule in rules):
        active = {(key.key_id, key.epoch) for key in keys if key.active}
        lowest = [level for level in reserves if (level.key_id, level.epoch) in active][:5]
        counts = ", ".join(f"{level.left:,} of {level.size:,} for {level.key_id}/{level.name}" for level in lowest)
        yield Finding(
            False,
            "small secrets",
            f"without {', '.join(away)}, each encryption uses up a slot of the client's reserve, and clients without a"
            " reserve cannot encrypt. Do not rotate keys now, because that discards the reserves"
            + (f". Slots left in this profile: {counts}" if counts else ""),
        )


def key_findings(key: KeyHealth) -> Iterator[Finding]:
    """The findings about one epoch."""
    about = f"{key.key_id} epoch {key.epoch}"
    survival, problem = key.survival, key.problem
    signed = key.verified and not key.lacking  # the coordinator can invent an outage
    if survival is None:
        said = f"{problem.reason}: {problem.message}" if problem is not None else "its certificate is missing"
        yield Finding(key.active, about, said, layer=Layer.KEYS)
    elif not survival.quorum:
        without = ", ".join(f"{name} ({why})" for name, why in key.lacking.items())
        yield Finding(
            not key.canary,
            about,
            f"it has no quorum without {without}",
            summary=f"{about} has no quorum without {without}",
            layer=Layer.KEYS,
        )
    elif not survival.losses:
        yield Finding(
            False,
            about,
            f"it can lose no custodian: it needs each of {', '.join(survival.indispensable)}",
            verified=signed,
        )
    if survival is not None and survival.quorum and survival.losses and not survival.jurisdiction_losses:
        needed = ", ".join(survival.indispensable_jurisdictions)
        yield Finding(False, about, f"it cannot lose any of these jurisdictions: {needed}", verified=signed)
    if key.stale:
        yield Finding(
            False,
            about,
            f"these custodians lack it and need a repair: {', '.join(key.stale)}",
            verified=key.verified,
            degrades=not key.canary,
            summary=f"{about} needs a repair at {', '.join(key.stale)}",
            layer=Layer.KEYS,
        )


def idle_findings(
    keys: Sequence[KeyHealth], quorum: Quorum, previous: Mapping[Quorum, PreviousRule]
) -> Iterator[Finding]:
    """The keys that take no new work, or only for a while, although their epochs may have a quorum. ``quorum`` is the
    roster's rule, and ``previous`` are the earlier ones that still accept new work."""
    is_other = cache(quorum.__ne__)
    for key in keys:
        if not key.active or key.record is None or not is_other(key.record.quorum):
            continue
        if key.record.quorum in previous and not key.canary:
            yield previous_rule_finding(key.key_id, previous[key.record.quorum].until, verified=key.verified)
        else:
            yield Finding(
                not key.canary,
                key.key_id,
                "it takes no new jobs and no new data, because the custodians or their rule have changed. If no"
                f" ceremony is running, an operator must run: keyquorum key rotate {key.key_id} --fresh",
                verified=key.verified,
                summary=f"key {key.key_id} takes no new work, because the custodians or their rule have changed",
                layer=Layer.KEYS,
            )
    for key_id in sorted({key.key_id for key in keys if key.verified} - {key.key_id for key in keys if key.active}):
        yield Finding(
            False,
            key_id,
            "it takes no new jobs and no new data, because it has no active epoch. If no ceremony is running, an"
            f" operator must run: keyquorum key rotate {key_id} --fresh",
        )


def _why_not_serving(custodian: CustodianHealth, summary: str) -> Iterator[Finding]:
    if custodian.why:
        last = f" ({custodian.last_error})" if custodian.last_error and custodian.why != "sealed" else ""
        waits = f": {custodian.waits_for}" if custodian.waits_for else ""
        yield Finding(
            False,
            custodian.custodian,
            custodian.why_in_words + waits + last,
            verified=custodian.state_is_signed and not last,
            degrades=True,
            summary=summary,
            layer=Layer.CUSTODIANS,
        )


def _of_custodian(custodian: CustodianHealth, version: str, roster: RosterHealth) -> Iterator[Finding]:
    if custodian.unheard:
        yield Finding(
            False,
            custodian.custodian,
            f"returned from a backup without the recovery statement of {', '.join(custodian.unheard)}",
            verified=custodian.verified,
        )
    has_other_roster = custodian.roster_digest not in ("", roster.digest)
    if has_other_roster and custodian.roster_version == roster.version:
        holders = f"this profile has {roster.digest[:16]}, and {custodian.custodian} has {custodian.roster_digest[:16]}"
        yield Finding(
            False,
            "roster",
            conflict(roster.version, holders),
            verified=custodian.verified,
            degrades=True,
            summary=f"two different rosters have version {roster.version}",
            layer=Layer.HISTORY,
        )
    elif has_other_roster:
        yield Finding(
            False,
            custodian.custodian,
            f"has roster version {custodian.roster_version}, not {roster.version}",
            verified=custodian.verified,
        )
    if custodian.version not in ("", version):
        text = f"runs version {custodian.version}, the coordinator {version}: ceremonies may wait for the upgrade"
        yield Finding(False, custodian.custodian, text)
    for warning in custodian.ledger_warnings:
        yield Finding(False, custodian.custodian, f"tells its admin: {warning}", verified=custodian.verified)
    if custodian.operator_recovery is not None:
        yield Finding(False, custodian.custodian, _announced(custodian.operator_recovery), verified=custodian.verified)


def _announced(recovery: OperatorRecoveryNotice) -> str:
    when = (
        "has signed their roster" if recovery.signed_at else f"may sign their roster at {utc(recovery.signable_at)} UTC"
    )
    return (
        f"announced new operators at {utc(recovery.announced_at)} UTC, and {when}. The current operators can stop this"
        f" by signing another roster, which custodians must install. {'; '.join(recovery.differences)}"
    )


def _of_ceremony(ceremony: CeremonyRecord) -> Iterator[Finding]:
    about = f"{ceremony.kind} of {ceremony.key_id} epoch {ceremony.epoch}"
    if ceremony.waiting:
        yield Finding(False, about, f"waits until the admins of {', '.join(ceremony.waiting)} approve")
    elif ceremony.error is not None:
        yield Finding(False, about, f"stopped at {ceremony.step}: {ceremony.error.message}")

"""The problems of a cluster, and the state that follows from them.

The client's status, the coordinator's status and the coordinator's metrics all use these rules.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, Literal

from keyquorum_core.errors import Reason
from keyquorum_core.quorum import Quorum
from keyquorum_core.times import moment, span
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.readiness.storage import DATABASE, LEDGER_DATABASE, STORE, TILES, StorageFaults
from keyquorum_runtime.readiness.verdicts import Prospect, ServedEpoch

State = Literal["healthy", "degraded", "failing"]
CLUSTER_STATES: Final[tuple[State, ...]] = ("healthy", "degraded", "failing")
NEEDS_OWNER: Final = "needs its owner"
"""How a finding begins if an item fails because of its owner."""

_STORED: Final = ("data", "grant", "service")
_SOON: Final = 14 * 86400
_NAMED: Final = 3
_GROUPS: Final = 8
_NAMED_QUOTAS: Final = 256


class Layer(IntEnum):
    """Where a problem lies. A problem in one layer can cause problems in all later layers."""

    STORAGE = 1
    HISTORY = 2
    """The ledger's history, which custodians compare with their own."""
    CLOCKS = 3
    CUSTODIANS = 4
    COORDINATOR = 5
    POLICY = 6
    KEYS = 7
    USES = 8
    """Classifications, data sets, grants and services."""
    WORKERS = 9
    OTHER = 10


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem that needs attention.

    ``critical`` means that a decryption, a pull or a job would fail through a fault of the cluster. ``about`` names
    the affected key, custodian or other part of the cluster.
    """

    critical: bool
    about: str
    text: str
    verified: bool = False
    """Whether the finding rests entirely on this machine or on custodians' signatures. Otherwise the coordinator could
    have invented it, or caused it by withholding statements."""
    degrades: bool = False
    """Whether the problem reduces the cluster's fault tolerance, although nothing fails yet."""
    summary: str = ""
    """The problem in a few words, for the first line of a status. If it is empty, ``text`` is used."""
    layer: int = Layer.OTHER
    """Its place in the order of causes. A finding can be the consequence of one with a lower number."""

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return {
            "severity": "critical" if self.critical else "warning",
            "about": self.about,
            "text": self.text,
            "verified": self.verified,
            "degrades": self.degrades,
        }


def in_causal_order(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """Failures first, then what reduces the margin, then the rest. In each group, causes precede consequences."""
    return tuple(
        sorted(findings, key=lambda found: (not found.critical, not (found.critical or found.degrades), found.layer))
    )


def state_and_cause(findings: Iterable[Finding]) -> tuple[State, str]:
    """The cluster's state, and the first cause of it. A healthy cluster has no cause."""
    first = next(iter(in_causal_order(findings)), None)
    if first is None or not (first.critical or first.degrades):
        return "healthy", ""
    return "failing" if first.critical else "degraded", first.summary or f"{first.about}: {first.text}"


def previous_rule_finding(key_id: str, until: int, *, verified: bool = False) -> Finding:
    """For a key that takes new work under the previous rule until this unix time."""
    return Finding(
        False,
        key_id,
        f"it is not renewed for the new roster yet, so the previous custodians and quorum rule still protect its new"
        f" data. It takes new work until {moment(until)}. To renew it, an operator runs:"
        " keyquorum cluster apply --wait",
        verified=verified,
        degrades=True,
        summary=f"key {key_id} still has the previous quorum rule",
        layer=Layer.KEYS,
    )


def storage_findings(faults: StorageFaults) -> Iterator[Finding]:
    """A finding for each problem that the coordinator reports about its storage."""
    store = "does not work" if faults.is_store_unreadable else "accepts no writes"
    failures = {
        DATABASE: ("the coordinator's database does not work", Layer.STORAGE),
        LEDGER_DATABASE: ("the ledger's database does not work", Layer.STORAGE),
        STORE: (f"the coordinator's object store {store}", Layer.STORAGE),
        "rebuilding": ("the coordinator is rebuilding its database", Layer.COORDINATOR),
        "lost": ("the coordinator has lost data", Layer.COORDINATOR),
    }
    for part in [*(part for part in failures if part in faults.problems), *sorted(faults.problems.keys() - failures)]:
        why = faults.problems[part]
        if part in failures:
            summary, layer = failures[part]
            yield Finding(True, part, why, summary=summary, layer=layer)
        elif part == TILES:
            summary = "the ledger's tiles cannot be written"
            yield Finding(False, part, why, degrades=True, summary=summary, layer=Layer.STORAGE)
        else:
            yield Finding(False, part, why)


def ledger_findings(state: str, problem: str) -> Iterator[Finding]:
    """Every release needs a ledger entry, so nothing works while the coordinator writes none."""
    if not problem:
        return
    summary, layer = {
        "behind": ("the coordinator's ledger lacks entries that the custodians have", Layer.HISTORY),
        "standby": ("another coordinator of this cluster is running", Layer.HISTORY),
        "forked": ("the ledger has forked", Layer.HISTORY),
    }.get(state, ("the coordinator cannot write to the ledger yet", Layer.COORDINATOR))
    yield Finding(True, "ledger", f"{state}: {problem}", summary=summary, layer=layer)


def commit_findings(epochs: Mapping[tuple[str, int], ServedEpoch], absent: Collection[str]) -> Iterator[Finding]:
    """A failure if clients would refuse epochs that custodians hold. The ``absent`` custodians do not serve."""
    refused = [where for where, epoch in sorted(epochs.items()) if not (epoch.committed or epoch.canary)]
    if not refused:
        return
    names = ", ".join(f"{key_id} epoch {epoch}" for key_id, epoch in refused[:_NAMED])
    names += f" and {len(refused) - _NAMED} more" if len(refused) > _NAMED else ""
    if absent:
        missing = ", ".join(absent)
        cause = f"the ledger cannot be committed without {missing}"
        step = (
            "Their admins start them and, after a coordinator's replacement, run `keyquorum-custodian join` with its"
            " link. If they are lost, restore or replace them: docs/guides/incidents/custodian-loss.md"
        )
    else:
        cause = "the ledger has not committed every epoch"
        step = "If this lasts for a minute, see docs/guides/coordinator/ledger.md"
    yield Finding(
        True,
        "ledger",
        f"nothing can be decrypted under {names}, because no quorum confirms a certificate that is not committed:"
        f" {cause}. {step}",
        summary=f"nothing decrypts under {names}, because {cause}",
        layer=Layer.CUSTODIANS if absent else Layer.KEYS,
    )


def outage(absent: Mapping[str, str]) -> str:
    """Says why these custodians do not serve, as in ``ch-1 and de-1 are unreachable``."""
    names_by_reason: dict[str, list[str]] = {}
    for name, why in absent.items():
        names_by_reason.setdefault(why, []).append(name)
    clauses = []
    for why, (*others, last) in names_by_reason.items():
        subject = f"{', '.join(others)} and {last}" if others else last
        if why in ("unreachable", "locked") or why.startswith(("paused ", "stopped ")):
            clauses.append(f"{subject} {'are' if others else 'is'} {why}")
        else:
            clauses.append(f"{subject} {'do' if others else 'does'} not serve ({why})")
    return "; ".join(clauses)


def quorum_findings(absent: Mapping[str, str], quorum: Quorum) -> Iterator[Finding]:
    """A failure if the custodians that are not ``absent`` are no quorum. ``absent`` has their reasons."""
    if not quorum.is_qualified([name for name in quorum.ids if name not in absent]):
        cause = outage(absent)
        text = f"no quorum serves, because {cause}"
        yield Finding(True, "custodians", text, summary=f"no quorum, because {cause}", layer=Layer.CUSTODIANS)


def admission_findings(refusal: str) -> Iterator[Finding]:
    """``refusal`` is the reason why the coordinator's policy admits no job and no key request, if there is one."""
    if refusal:
        summary = f"the coordinator admits nothing: {refusal[:160]}"
        yield Finding(True, "coordinator", f"it admits nothing: {refusal[:512]}", summary=summary, layer=Layer.POLICY)


def workers_findings(obstacle: str) -> Iterator[Finding]:
    """``obstacle`` is the reason why none of the running workers can take a job, if there is one."""
    if obstacle:
        summary = f"no worker can run jobs ({obstacle[:160]})"
        yield Finding(True, "workers", f"none can run jobs. {obstacle[:768]}", summary=summary, layer=Layer.WORKERS)


def waiting_job_findings(count: int) -> Iterator[Finding]:
    """A warning for the ready jobs that no connected worker can run. A cluster may start its workers on demand."""
    if count:
        jobs = f"{count:,} {'is' if count == 1 else 'are'} waiting for a worker"
        text = f"{jobs}, because no connected one can run them. `keyquorum job list` shows the owner why"
        yield Finding(False, "jobs", text, layer=Layer.WORKERS)


def quota_findings(uses: Sequence[pb.QuotaUse]) -> Iterator[Finding]:
    """The owners that have used half of their quota, as the coordinator reports it. The others go on working."""
    for use in uses[:_NAMED_QUOTAS]:
        is_used_up = use.used >= use.limit
        yield Finding(
            False,
            f"quota of {use.owner[:64]}",
            f"{use.used:,} of {use.limit:,} releases in the last hour{', so it gets no keys' if is_used_up else ''}."
            " Applications can set `reuse`, or the custodians' admins raise releases_per_owner_per_hour",
            layer=Layer.POLICY,
        )


def readiness_findings(prospects: Sequence[Prospect], now: int) -> Iterator[Finding]:
    """What does not work, what survives fewer losses than its key, and what stops soon. Equal causes are joined."""
    yield from _stopped([use for use in prospects if not (use.needs_owner or _is_used_up(use, now))])
    of_owners = [prospect for prospect in prospects if prospect.needs_owner]
    for (cause, step), alike in _groups(of_owners, lambda use: (use.cause, use.next_step)):
        yield Finding(False, _names(alike), f"{NEEDS_OWNER}: {cause}. {step}".strip(), layer=Layer.USES)
    of_key = {key.key_id: key.losses for key in prospects if key.kind == "key"}
    working = [prospect for prospect in prospects if prospect.works]
    weak = [use for use in working if use.kind in _STORED and use.losses < of_key.get(use.key_id, 0)]
    for (losses, cause, step), alike in _groups(weak, lambda use: (use.losses, use.cause, use.next_step)):
        why = cause or "each new run needs enough custodians or witnesses to decide"
        margin = f"can lose {f'only {losses}' if losses else 'no custodian'}"
        yield Finding(
            False,
            _names(alike),
            f"{margin}: {why}. {step}".strip(),
            degrades=bool(cause),  # without a refusal, this is all the margin that the quorum rule offers
            summary=f"{_names(alike)} {margin}",
            layer=Layer.USES,
        )
    soon = sorted((use for use in working if use.stops_at <= now + _SOON), key=lambda use: use.stops_at)
    for because, alike in _groups(soon, lambda use: use.stops_because):
        dates = {use.stops_at for use in alike}
        first, at = "stops" if len(dates) == 1 else "the first stops", min(dates)
        text = f"{first} in {span(at - now)}, on {moment(at)}: {because}. See `keyquorum cluster calendar`"
        yield Finding(False, _names(alike), text)


def _is_used_up(prospect: Prospect, now: int) -> bool:
    """Whether a quorum says that a grant has had all its runs. It has served its purpose, so no one needs to act."""
    if prospect.kind != "grant" or prospect.state != "ended" or prospect.not_after <= now:
        return False
    # Before its expiry, a grant ends on purpose only with the reason GRANT, or with REVOKED.
    reasons = (why for name, why in prospect.refusals.items() if name not in prospect.unconfirmed_by)
    return all(why.startswith(f"{Reason.GRANT}:") for why in reasons)


def _stopped(prospects: Sequence[Prospect]) -> Iterator[Finding]:
    # Operators may keep a classification that nothing uses yet, and that no machine suits.
    some_work = any(prospect.works for prospect in prospects if prospect.kind == "classification")
    pending = [prospect for prospect in prospects if prospect.is_pending]
    stopped = [prospect for prospect in prospects if not (prospect.works or prospect.is_pending)]
    for (state, cause, step, is_unused), alike in _groups(
        stopped, lambda use: (use.state, use.cause, use.next_step, some_work and use.kind == "classification")
    ):
        verb = {"fails": "cannot be released", "ended": "revoked on purpose", "unknown": "cannot be judged"}[state]
        yield Finding(
            state != "ended" and not is_unused,
            _names(alike),
            f"{verb}: {cause}. {step}".strip(),
            summary=f"{_names(alike)} {verb}: {cause[:160]}",
            layer=Layer.USES,
        )
    if pending:
        yield Finding(
            False,
            _names(pending),
            "not judged yet, because custodians are still reading the documents. Ask again in a minute",
            degrades=True,
            summary=f"{len(pending):,} data sets, grants or services have not been judged yet",
            layer=Layer.USES,
        )


def _groups[K: Hashable](prospects: Iterable[Prospect], key: Callable[[Prospect], K]) -> list[tuple[K, list[Prospect]]]:
    """The first groups. A long status would hide the worst, so failures come first."""
    groups: dict[K, list[Prospect]] = {}
    for prospect in sorted(prospects, key=lambda use: (use.state == "ended", use.kind == "classification")):
        groups.setdefault(key(prospect), []).append(prospect)
    return list(groups.items())[:_GROUPS]


def _names(prospects: Sequence[Prospect]) -> str:
    """Services come first, because they stop by themselves."""
    first = sorted(prospects, key=lambda prospect: prospect.kind != "service")[:_NAMED]
    more = f" and {len(prospects) - _NAMED} more" if len(prospects) > _NAMED else ""
    return ", ".join(prospect.label for prospect in first) + more

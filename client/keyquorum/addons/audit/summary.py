"""Computes the numbers of a report with database queries."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

from keyquorum.addons.audit.facts import DRILLED, REFUSED, UNREADABLE, AuditFacts
from keyquorum_core.entries.types import (
    NOTHING,
    AlarmEntry,
    Ceremony,
    DrillEntry,
    JobDenied,
    JobSubmitted,
    ResultEntry,
    TelemetryEntry,
)
from keyquorum_core.release.protocol import LEAF_TYPE

NOT_LOGGED: Final = "not in the log"
"""The classification and the regions of a job whose submission is not in the log."""

Table = list[tuple[str | int, ...]]

_RELEASES: Final = f"""
SELECT {{column}} AS name, count(*) FROM leaf LEFT JOIN job USING (job_id) WHERE type = '{LEAF_TYPE}'
GROUP BY name ORDER BY count(*) DESC, name
"""  # noqa: S608 - constants
_CLASSIFICATION: Final = f"coalesce(job.classification, '{NOT_LOGGED}')"
_REGIONS: Final = f"coalesce(nullif(job.regions, ''), iif(job.job_id IS NULL, '{NOT_LOGGED}', 'any'))"
_GROUPS: Final = f"""
SELECT key_id, {_CLASSIFICATION} AS classification, {_REGIONS} AS regions, sum(word = 'owner'), sum(word = 'worker'),
    sum(development)
FROM leaf LEFT JOIN job USING (job_id) WHERE type = '{LEAF_TYPE}'
GROUP BY key_id, classification, regions ORDER BY count(*) DESC, key_id, classification, regions LIMIT 200
"""  # noqa: S608
_RELEASED: Final = {
    "to workers": f"type = '{LEAF_TYPE}' AND word = 'worker'",
    "to owners": f"type = '{LEAF_TYPE}' AND word = 'owner'",
}
_REFUSED: Final = {
    "by custodians": f"type = '{REFUSED}'",
    "by the coordinator": f"type = '{JobDenied.TYPE}' AND seat = 'coordinator'",
}


@dataclass(frozen=True, slots=True)
class AuditSummary:
    """The numbers of a period. Each table has at most 200 rows, the most important first."""

    totals: Mapping[str, int]
    to_owners: int
    to_workers: int
    development: int
    unlogged_jobs: int
    per_key: Mapping[str, int]
    per_classification: Mapping[str, int]
    per_region: Mapping[str, int]
    groups: Table
    """Key, classification, allowed regions, and the numbers of releases to owners, to workers and to development
    hardware."""
    labels: tuple[str, ...]
    over_time: Mapping[str, tuple[int, ...]]
    refusals: Mapping[str, int]
    refusal_seats: Table
    """Reason, who refused, number of refusals."""
    evidence: Table
    """Digest, number of releases, first and last time, and whether it is from development hardware."""
    evidence_documents: int
    policies: Table
    """Version, digest, number of submissions, number of refusals."""
    outcomes: Mapping[str, int]
    ceremonies: Table
    """Kind, number of completed ones, number of cancelled ones."""
    drills: Table
    """Drill, number of passed ones, number of failed ones, the longest duration in milliseconds."""
    alarms: Mapping[str, int]
    telemetry_records: int
    submitted: int
    refused: int
    """Requests for a key that too many custodians refused. They do not count as releases."""
    canaries: tuple[str, ...]
    """The keys of drills. Their leaves count only in ``totals`` and ``in_drills``."""
    in_drills: Mapping[str, int]
    refusals_over_time: Mapping[str, tuple[int, ...]]
    """Each request that got no key counts once, however many custodians refused it."""

    def as_dict(self) -> dict[str, object]:
        """The members of the JSON report. Each row of a table becomes an object."""

        def named(table: Table, *names: str) -> list[dict[str, object]]:
            return [dict(zip(names, row, strict=True)) for row in table]

        def over_time(series: Mapping[str, tuple[int, ...]]) -> list[dict[str, object]]:
            return [
                {"from": label, **{name: values[number] for name, values in series.items()}}
                for number, label in enumerate(self.labels)
            ]

        return {
            "leaves": dict(self.totals),
            "releases": {
                "to_owners": self.to_owners,
                "to_workers": self.to_workers,
                "on_development_hardware": self.development,
                "of_jobs_not_in_the_log": self.unlogged_jobs,
                "per_key": dict(self.per_key),
                "per_classification": dict(self.per_classification),
                "per_region": dict(self.per_region),
                "groups": named(
                    self.groups, "key_id", "classification", "regions", "to_owners", "to_workers", "development"
                ),
                "over_time": over_time(self.over_time),
            },
            "refusals": {
                "requests": self.refused,
                "by_reason": dict(self.refusals),
                "by_seat": named(self.refusal_seats, "reason", "seat", "count"),
                "over_time": over_time(self.refusals_over_time),
            },
            "evidence": {
                "documents": self.evidence_documents,
                "in_use": named(self.evidence, "sha256", "releases", "first", "last", "development"),
            },
            "policies": named(self.policies, "version", "sha256", "submissions", "refusals"),
            "outcomes": dict(self.outcomes),
            "ceremonies": named(self.ceremonies, "kind", "done", "given_up"),
            "drills": named(self.drills, "drill", "passed", "failed", "slowest_ms"),
            "in_drills": {"keys": list(self.canaries), **self.in_drills},
            "alarms": dict(self.alarms),
            "telemetry_records": self.telemetry_records,
        }


def _counts(table: Table) -> dict[str, int]:
    return {str(name): int(count) for name, count in table}


def summarise(facts: AuditFacts, period: tuple[int, int] | None = None) -> AuditSummary:
    """Compute all numbers. Those over time cover the first and last second in ``period``, or else of the leaves."""
    labels, series = _over_time(facts, period)
    released = "FROM leaf LEFT JOIN job USING (job_id) WHERE type = ?"
    to_owners, to_workers, development, unlogged = facts.query(
        "SELECT coalesce(sum(word = 'owner'), 0), coalesce(sum(word = 'worker'), 0), coalesce(sum(development), 0), "
        f"coalesce(sum(job.job_id IS NULL), 0) {released}",
        LEAF_TYPE,
    )[0]
    by_word = "SELECT word, count(*) FROM leaf WHERE type = ? GROUP BY word ORDER BY count(*) DESC, word"
    evidence = "FROM leaf WHERE type = ? AND digest != ?"
    counts = Counter(_counts(facts.query("SELECT type, count(*) FROM leaf GROUP BY type")))
    totals: Counter[str] = Counter()
    for kind, count in counts.items():
        totals[kind.rpartition(":")[2]] += count
    return AuditSummary(
        totals=dict(sorted(totals.items())),
        submitted=counts[JobSubmitted.TYPE],
        refused=counts[REFUSED],
        canaries=facts.canaries,
        in_drills={
            "releases": counts[DRILLED + LEAF_TYPE],
            "refused": counts[DRILLED + REFUSED],
            "ceremonies": counts[DRILLED + Ceremony.TYPE],
        },
        to_owners=int(to_owners),
        to_workers=int(to_workers),
        development=int(development),
        unlogged_jobs=int(unlogged),
        per_key=_counts(facts.query(_RELEASES.format(column="key_id"))),
        per_classification=_counts(facts.query(_RELEASES.format(column=_CLASSIFICATION))),
        per_region=_counts(facts.query(_RELEASES.format(column=_REGIONS))),
        groups=facts.query(_GROUPS),
        labels=labels,
        over_time={name: values for name, values in series.items() if name in _RELEASED},
        refusals_over_time={name: values for name, values in series.items() if name in _REFUSED},
        refusals=_counts(facts.query(by_word, JobDenied.TYPE)),
        refusal_seats=facts.query(
            "SELECT word, seat, count(*) FROM leaf WHERE type = ? GROUP BY word, seat "
            "ORDER BY count(*) DESC, word, seat LIMIT 200",
            JobDenied.TYPE,
        ),
        evidence=facts.query(
            f"SELECT digest, count(*), min(time), max(time), max(development) {evidence} "
            f"GROUP BY digest ORDER BY max(time) DESC, digest LIMIT 200",
            LEAF_TYPE,
            NOTHING,
        ),
        evidence_documents=int(facts.query(f"SELECT count(DISTINCT digest) {evidence}", LEAF_TYPE, NOTHING)[0][0]),
        policies=facts.query(
            "SELECT version, digest, sum(type = ?), sum(type = ?) FROM leaf WHERE type IN (?, ?) AND digest != ? "
            "GROUP BY version, digest ORDER BY version DESC, digest LIMIT 200",
            JobSubmitted.TYPE,
            JobDenied.TYPE,
            JobSubmitted.TYPE,
            JobDenied.TYPE,
            NOTHING,
        ),
        outcomes=_counts(facts.query(by_word, ResultEntry.TYPE)),
        ceremonies=facts.query(
            "SELECT word, sum(passed), sum(1 - passed) FROM leaf WHERE type = ? GROUP BY word ORDER BY word",
            Ceremony.TYPE,
        ),
        drills=facts.query(
            "SELECT word, sum(passed), sum(1 - passed), max(version) FROM leaf WHERE type = ? GROUP BY word "
            "ORDER BY word LIMIT 200",
            DrillEntry.TYPE,
        ),
        alarms=_counts(facts.query(by_word, AlarmEntry.TYPE)),
        # The coordinator chooses these numbers, and sum() fails if they overflow.
        telemetry_records=int(facts.query("SELECT total(version) FROM leaf WHERE type = ?", TelemetryEntry.TYPE)[0][0]),
    )


def _over_time(facts: AuditFacts, period: tuple[int, int] | None) -> tuple[tuple[str, ...], dict[str, tuple[int, ...]]]:
    """The series per hour, day, week or month, depending on the length of the period. Empty intervals are included."""
    first, last = period or facts.query("SELECT min(time), max(time) FROM leaf WHERE type != ?", UNREADABLE)[0]
    if not last:
        return (), {}
    span = int(last) - int(first)
    width = 3600 if span <= 48 * 3600 else 86400 if span <= 62 * 86400 else 7 * 86400
    sums = ", ".join(f"sum({each})" for each in (*_RELEASED.values(), *_REFUSED.values()))
    sums += f" FROM leaf WHERE type IN ('{LEAF_TYPE}', '{REFUSED}', '{JobDenied.TYPE}') GROUP BY 1"
    if span > 400 * 86400:
        labels = _months(int(first), int(last))
        found = facts.query(f"SELECT strftime('%Y-%m', time, 'unixepoch'), {sums}")
        places = {label: number for number, label in enumerate(labels)}
    else:
        form = "%d %b %H:00" if width == 3600 else "%Y-%m-%d"
        begin = int(first) - int(first) % width
        labels = [_utc(start).strftime(form) for start in range(begin, int(last) + 1, width)]
        found = facts.query(f"SELECT (time - ?) / ?, {sums}", begin, width)
        places = {str(number): number for number in range(len(labels))}
    series = {name: [0] * len(labels) for name in (*_RELEASED, *_REFUSED)}
    for place, *counts in found:
        for values, count in zip(series.values(), counts, strict=True):
            values[places[str(place)]] = int(count)
    return tuple(labels), {name: tuple(values) for name, values in series.items()}


def _utc(seconds: int) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)


def _months(first: int, last: int) -> list[str]:
    out, month = [], _utc(first).replace(day=1)
    while (label := month.strftime("%Y-%m")) <= _utc(last).strftime("%Y-%m"):
        out.append(label)
        month = (month + timedelta(days=32)).replace(day=1)
    return out

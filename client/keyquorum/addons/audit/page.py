"""Shows an audit report as one HTML page, without scripts, fonts, images or anything else to load.

The page has a light and a dark style, can be printed, and works with screen readers. All texts from the log are
escaped.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape

from keyquorum.addons.audit import charts
from keyquorum.addons.audit.facts import EntryRow
from keyquorum.addons.audit.summary import AuditSummary
from keyquorum.admin.report_pages import STYLE, table, time_of
from keyquorum_core.ledger.log_trust import QuorumCheckpoint
from keyquorum_core.operators.roster import Roster
from keyquorum_core.times import utc

Proven = Mapping[int, Sequence[str]]
"""The inclusion proof of each leaf, by its index: hashes in base64, the leaf's sibling first."""


class ReportScope:
    """The period of the report, and the log that it was made from. Times are unix seconds."""

    def __init__(
        self,
        roster: Roster,
        latest: QuorumCheckpoint,
        where: str,
        period: tuple[int, int],
        made: int,
        outside: tuple[int, int],
        gap: str,
    ) -> None:
        self.roster, self.latest, self.where = roster, latest, where
        self.begin, self.end = period
        self.before, self.after = outside
        self.made = made
        self.gap = gap


class EntryTable:
    """A table with the latest leaves of one type. ``total`` is the number of all leaves of this type."""

    def __init__(self, title: str, kind: str, rows: Sequence[EntryRow], total: int) -> None:
        self.title, self.kind, self.rows, self.total = title, kind, rows, total


def _digest(value: str) -> str:
    return f'<code title="{escape(value)}">{escape(value[:12])}…</code>' if value else "–"


def _figure(title: str, chart: str, note: str = "", wide: bool = False) -> str:
    body = chart or '<p class="none">None in this period.</p>'
    extra = f'<p class="note">{escape(note)}</p>' if note else ""
    return (
        f'<figure class="card{" wide" if wide else ""}"><figcaption>{escape(title)}</figcaption>{body}{extra}</figure>'
    )


def _tile(value: int, name: str, kind: str = "") -> str:
    return f'<div class="tile {kind}"><dt>{escape(name)}</dt><dd>{value:,}</dd></div>'


def _tiles(found: AuditSummary) -> str:
    ceremonies = sum(int(row[1]) for row in found.ceremonies)
    failed = sum(int(row[2]) for row in found.drills)
    passed = sum(int(row[1]) for row in found.drills)
    refusals, alarms = sum(found.refusals.values()), sum(found.alarms.values())
    tiles = (
        _tile(found.to_workers, "releases to workers"),
        _tile(found.to_owners, "releases to owners"),
        _tile(found.submitted, "jobs submitted"),
        _tile(refusals, f"refusals, {_many(found.refused, 'request')} stopped"),
        _tile(ceremonies, "ceremonies completed"),
        _tile(passed, f"drills passed, {failed:,} failed", "bad" if failed else ""),
        _tile(found.development, "on development hardware", "warn" if found.development else ""),
        _tile(alarms, "alarms", "bad" if alarms else ""),
    )
    drills = found.in_drills
    apart = (
        f'<p class="note">Drills on key {escape(", ".join(found.canaries))} are counted separately: '
        f"{_many(drills['releases'], 'release')}, {_many(drills['refused'], 'refused request')}, "
        f"{_many(drills['ceremonies'], 'ceremony', 'ceremonies')}.</p>"
    )
    return f'<dl class="tiles">{"".join(tiles)}</dl>{apart if any(drills.values()) else ""}'


def _many(count: int, one: str, more: str = "") -> str:
    return f"{count:,} {one if count == 1 else more or one + 's'}"


def _notices(found: AuditSummary, scope: ReportScope) -> str:
    out = []
    if alarms := sum(found.alarms.values()):
        out.append(("bad", f"The log contains {_many(alarms, 'alarm')} in this period. See “Alarms”."))
    if unread := found.totals.get("unreadable", 0):
        out.append(
            (
                "bad",
                f"The log contains {_many(unread, 'unreadable entry', 'unreadable entries')}. Custodians"
                " release no keys for such entries.",
            )
        )
    if found.development:
        out.append((
            "warn",
            f"{_many(found.development, 'release')} to development hardware. Its evidence proves nothing, so its "
            "operator may have read the data.",
        ))  # fmt: skip
    if found.refused:
        out.append((
            "warn",
            f"Custodians refused {_many(found.refused, 'request')} for a key, according to the coordinator. Only the "
            "custodians' own records prove that. See “Refused requests”.",
        ))  # fmt: skip
    if found.unlogged_jobs:
        out.append((
            "warn", f"{_many(found.unlogged_jobs, 'release')} for jobs whose submission is not in the log."
        ))  # fmt: skip
    if scope.gap:
        out.append(("bad", scope.gap))
    if scope.after:
        out.append(
            ("warn", f"{_many(scope.after, 'leaf', 'leaves')} after the end of the period, not included in the report.")
        )
    if not out:
        return '<p class="notice good">No alarms, no releases to development hardware, no unreadable entries.</p>'
    return "".join(f'<p class="notice {kind}">{escape(text)}</p>' for kind, text in out)


def _verified(scope: ReportScope) -> str:
    latest = scope.latest
    cosigned = ", ".join(f"{name} ({utc(when)})" for name, when in sorted(latest.times.items()))
    rows = (
        ("Log", f"<code>{escape(latest.checkpoint.origin)}</code>, read from <code>{escape(scope.where)}</code>"),
        ("Leaves", f"{latest.checkpoint.size:,}. All entries were hashed again and compared with all tiles."),
        ("Root", f"<code>{latest.checkpoint.root.hex()}</code>"),
        ("Signed by the log", f"{utc(latest.signed.signed_at)}, with Ed25519 and ML-DSA-44"),
        ("Cosigned by", f"{escape(cosigned)}. This is a quorum, and each custodian signed with both its keys."),
        (
            "Roster",
            f"{escape(scope.roster.cluster)}, version {scope.roster.version}, <code>{scope.roster.digest}</code>",
        ),
    )
    body = "".join(f"<dt>{name}</dt><dd>{text}</dd>" for name, text in rows)
    return (
        f'<section id="verified"><h2>What was verified</h2><dl class="facts">{body}</dl>'
        f'<p class="note">{escape(_KNOWN)}</p></section>'
    )


_KNOWN = (
    "The log contains only digests, numbers and fixed words. The coordinator copies classifications and regions from "
    "the jobs' manifests, and custodians do not check that. "
    "A region is where a job was allowed to run, not where it ran. For evidence, policies, certificates and "
    "drill reports, the log contains digests, which you can compare with the documents. Times come from the entries. "
    "Custodians release a key only if the entry's time is close to their own. A release is logged before it"
    " happens. If a refusal has the same entry hash, that custodian did not take part in the release."
)


def _charts(found: AuditSummary) -> str:
    legend = '<p class="legend"><span class="k c1"></span>to workers <span class="k c2"></span>to owners</p>'
    timeline = charts.columns("Releases over time", found.labels, found.over_time) if found.labels else ""
    figures = (
        _figure("Releases over time", legend + timeline if timeline else "", wide=True),
        _figure("Releases per key", charts.bars("Releases per key", found.per_key)),
        _figure("Refusals by reason", charts.bars("Refusals by reason", found.refusals, "c4")),
        _figure(
            "Releases per classification", charts.bars("Releases per classification", found.per_classification, "c3")
        ),
        _figure("Releases per allowed region", charts.bars("Releases per allowed region", found.per_region, "c2")),
    )
    return f'<section id="overview"><h2>Overview</h2><div class="grid2">{"".join(figures)}</div></section>'


def _numbers(found: AuditSummary) -> str:
    parts = []
    groups = [
        [
            f"<code>{escape(str(key))}</code>",
            escape(str(kind)),
            escape(str(regions)),
            f"{to_o:,}",
            f"{to_w:,}",
            f"{dev:,}",
        ]
        for key, kind, regions, to_o, to_w, dev in found.groups
    ]
    head = ("Key", "Classification", "Allowed regions", "To owners", "To workers", "Development")
    parts.append(_part("Releases per key, classification and region", table(head, groups, numbers=(3, 4, 5)), groups))
    seats = [[f"<code>{escape(str(a))}</code>", escape(str(b)), f"{c:,}"] for a, b, c in found.refusal_seats]
    parts.append(_part("Refusals by reason", table(("Reason", "Refused by", "Refusals"), seats, numbers=(2,)), seats))
    evidence = [
        [_digest(str(d)), f"{n:,}", time_of(int(a)), time_of(int(b)), "development" if dev else "vendor's hardware"]
        for d, n, a, b, dev in found.evidence
    ]
    more = found.evidence_documents - len(evidence)
    listed = table(("Evidence (SHA-256)", "Releases", "First used", "Last used", "Hardware"), evidence, numbers=(1,))
    parts.append(
        _part(
            "Evidence in use", listed + (f'<p class="note">{more:,} more documents.</p>' if more > 0 else ""), evidence
        )
    )
    policies = [[str(v), _digest(str(d)), f"{s:,}", f"{r:,}"] for v, d, s, r in found.policies]
    columns = ("Policy version", "Digest", "Submissions", "Refusals")
    parts.append(_part("Policies in use", table(columns, policies, numbers=(0, 2, 3)), policies))
    ends = [[escape(name), f"{count:,}"] for name, count in found.outcomes.items()]
    parts.append(_part("How jobs ended", table(("Outcome", "Jobs"), ends, numbers=(1,)), ends))
    drills = [[escape(str(n)), f"{p:,}", f"{f:,}", f"{ms:,} ms"] for n, p, f, ms in found.drills]
    parts.append(_part("Drills", table(("Drill", "Passed", "Failed", "Slowest"), drills, numbers=(1, 2, 3)), drills))
    return f'<section id="numbers"><h2>Numbers</h2>{"".join(parts)}</section>'


def _part(title: str, table: str, rows: Sequence[object]) -> str:
    return f"<h3>{escape(title)}</h3>" + (table if rows else '<p class="none">None in this period.</p>')


def _what(row: EntryRow) -> str:
    """The most important members of a leaf, depending on its type."""
    key = f"key <code>{escape(row.key_id)}</code> epoch {row.epoch}" if row.key_id else ""
    job = f"job <code>{escape(row.job_id)}</code>" if row.job_id else ""
    match row.type.rpartition(":")[2]:
        case "release.intent":
            hardware = ' <strong class="flag">development</strong>' if row.development else ""
            evidence = f", evidence {_digest(row.digest)}" if row.word == "worker" else ""
            parts = [key, job, f"to its {escape(row.word)}{evidence}{hardware}"]
        case "job.denied":
            parts = [f"<code>{escape(row.word)}</code> by {escape(row.seat)}", job, key]
        case "ceremony":
            end = f"certificate {_digest(row.digest)}" if row.passed else f"cancelled: <code>{escape(row.seat)}</code>"
            parts = [f"{escape(row.word)} of {key}", end]
        case "drill":
            parts = [escape(row.word), "passed" if row.passed else '<strong class="flag">failed</strong>',
                     f"in {row.version:,} ms", f"report {_digest(row.digest)}"]  # fmt: skip
        case "alarm":
            parts = [
                f'<strong class="flag">{escape(row.word)}</strong> by {escape(row.seat)}',
                f"evidence {_digest(row.digest)}",
            ]
        case "roster":
            parts = [f"version {row.version}, {escape(row.word)}", _digest(row.digest)]
        case "continuation":
            parts = [f"continues a log after {row.version:,} entries", f"root {_digest(row.digest)}"]
        case "revocation":
            parts = [f"{escape(row.word)} {_digest(row.digest)}", f"document version {row.version}"]
        case "change":
            parts = [escape(row.word), f"topic {_digest(row.digest)}"]
        case _:
            parts = [f"{len(row.data):,} unreadable bytes"]
    return ", ".join(part for part in parts if part)


def _proof(row: EntryRow, proven: Proven) -> str:
    lines = "\n".join(("c2sp.org/tlog-proof@v1", f"index {row.index}", *proven[row.index]))
    leaf = escape(row.data.decode("utf-8", "replace"))
    return (
        f'<details><summary aria-label="Inclusion proof of entry {row.index}">proof</summary>'
        f"<pre>{leaf}</pre><pre>{lines}</pre></details>"
    )


def _listing(listing: EntryTable, proven: Proven) -> str:
    rows = [
        [f"{row.index:,}", time_of(row.time) if row.time else "–", _what(row), _proof(row, proven)]
        for row in listing.rows
    ]
    left = listing.total - len(rows)
    note = (
        f'<p class="note">These are the latest {len(rows):,} of {listing.total:,}. The JSON report contains all.</p>'
        if left
        else ""
    )
    listed = table(("Leaf", "Time (UTC)", "What", "Inclusion"), rows, numbers=(0,))
    body = listed + note if rows else '<p class="none">None in this period.</p>'
    name = escape(listing.kind.replace(".", "-"))
    return f'<section id="{name}"><h2>{escape(listing.title)} <small>{listing.total:,}</small></h2>{body}</section>'


def render(scope: ReportScope, found: AuditSummary, listings: Sequence[EntryTable], proven: Proven) -> str:
    """The report as an HTML page."""
    period = f"{utc(scope.begin)[:16] if scope.begin else 'the first entry'} to {utc(scope.end)[:16]} UTC"
    title = f"Cluster {scope.roster.cluster}"
    jumps = [("overview", "Overview"), ("numbers", "Numbers")]
    jumps += [(each.kind.replace(".", "-"), each.title) for each in listings]
    links = "".join(
        f'<a href="#{escape(name)}">{escape(text)}</a>' for name, text in [*jumps, ("verified", "Verification")]
    )
    note = escape(scope.latest.signed.encode().decode())
    how = (
        "You can verify a single entry. Its proof has two boxes. Copy the second box, add an empty line and this "
        "checkpoint, and save it as a .tlog-proof file (C2SP tlog-proof). The first box is the exact text of the entry."
    )
    return "".join((
        '<!doctype html><html lang="en"><head><meta charset="utf-8">',
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        '<meta name="color-scheme" content="light dark">',
        "<meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'unsafe-inline'\">",
        f'<meta name="referrer" content="no-referrer"><title>{escape(title)}: {escape(period)}</title>',
        f"<style>{STYLE.read_text('utf-8')}</style></head><body>",
        '<a class="skip" href="#overview">Skip to the overview</a>',
        f'<header><p class="brand">keyquorum audit report</p><h1>{escape(title)}</h1>',
        f'<p class="period">{escape(period)}</p>',
        f'<p class="seal"><span aria-hidden="true">✓</span> The whole log was verified: '
        f"{scope.latest.checkpoint.size:,} entries, cosigned by {len(scope.latest.times)} custodians at "
        f"{utc(scope.latest.quorum_time)} UTC</p></header>",
        f'<nav aria-label="Sections">{links}</nav><main>',
        _notices(found, scope),
        _tiles(found),
        _charts(found),
        _numbers(found),
        *(_listing(each, proven) for each in listings),
        _verified(scope),
        f'<section id="checkpoint"><h2>Checkpoint</h2><p class="note">{escape(how)}</p><pre>{note}</pre></section>',
        f"</main><footer>Created by keyquorum audit report at {utc(scope.made)} UTC. All times are UTC.</footer>",
        "</body></html>\n",
    ))  # fmt: skip

"""The view of a cluster's status in a terminal, for 80 columns and more."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby

from rich import box
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.table import Table
from rich.text import Text

from keyquorum.admin.keys.dependents import RetiredEpoch
from keyquorum.admin.status.cluster import ClusterStatus
from keyquorum.admin.status.erasures import needed_by
from keyquorum.admin.status.health import CustodianHealth, KeyHealth
from keyquorum.data.uses import some_of
from keyquorum_core.errors import KeyquorumError, printable
from keyquorum_core.times import span, utc
from keyquorum_runtime.readiness.findings import Finding
from keyquorum_runtime.readiness.verdicts import Prospect
from keyquorum_runtime.terminal.folding import folded_to

_ROWS = 100
_STYLES = {"healthy": "bold green", "degraded": "bold yellow", "failing": "bold red"}
_CALLS = {"closed": "ok", "open": "paused", "half-open": "retrying"}
"""The states of the coordinator's circuit breaker for a custodian."""
_PLURALS = {
    "key": "keys",
    "classification": "classifications",
    "data": "data sets",
    "grant": "grants",
    "service": "services",
}
_SIGNED = "Custodians have just signed their states, keys and verdicts. Facts with a * are unverified."


def view(status: ClusterStatus, *, everything: bool = False) -> RenderableType:
    """The complete status. With ``everything``, each prospect has a row of its own."""
    return _group(*_parts(status, everything=everything))


def away(status: ClusterStatus, error: KeyquorumError, since: int) -> RenderableType:
    """The last known status, below a message that it cannot be updated."""
    news = Text(f"failing: no new status since {utc(since)} UTC: {_inline(error.message)}", style="bold red")
    return _group(news, Text("trying again; this is the last known status:", style="red"), *_parts(status))


def _group(*parts: RenderableType) -> Group:
    # Where a line wraps, the text of the coordinator or a custodian could look like a row of a table.
    return Group(*(_Folded(each) if isinstance(each, Text) else each for each in parts))


@dataclass(frozen=True, slots=True)
class _Folded:
    """A line whose further rows begin with a bar. They have only the style of the whole line."""

    line: Text

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        plain = self.line.plain
        # A line that fits 80 columns must not be folded because its dots could be wide.
        if len(plain) <= options.max_width and plain.replace("·", "", 2).isascii():
            yield self.line
            return
        first, *others = folded_to(plain, options.max_width).split("\n")
        for row in (self.line[: len(first)], *(Text(each, self.line.style) for each in others)):
            row.rstrip()
            yield row


def _parts(status: ClusterStatus, *, everything: bool = False) -> Iterator[RenderableType]:
    star = "*"
    # The coordinator can invent any failure.
    headline = _inline(status.headline) + ("" if status.state == "healthy" else star)
    yield Text(headline, style=_STYLES[status.state])
    yield Text(f"{utc(status.now)} UTC · coordinator {_inline(status.version)}{star}", style="dim")
    roster, ledger = status.roster, status.ledger
    vouched = f"cosigned {span(status.now - ledger.witnessed_at)} ago" if ledger.witnessed_at else "not cosigned"
    yield Text(
        f"roster {roster.version}, expires in {span(roster.expires_at - status.now)} · ledger {ledger.size} entries,"
        f" {vouched}{star}",
        style="dim",
    )
    yield _table(
        ("jurisdiction", "serving", "if it is lost"), [_jurisdiction(status, name) for name in status.jurisdictions]
    )
    yield _table(
        ("custodian", "", "state", f"calls{star}", f"p95{star}", f"skew{star}", "epochs"),
        [_custodian(each, star) for each in status.custodians],
    )
    unsigned = {each.custodian for each in status.custodians if not each.state_is_signed}
    yield _table(
        ("key", "epoch", "state", "age", "rotates", "serving", "can lose"),
        [_key(key, status.now, "" if key.verified else star, unsigned) for key in _shown(status.keys)],
    )
    if len(status.keys) > _ROWS:
        yield Text(f"{len(status.keys) - _ROWS} more epochs, which can lose at least as many: see --json", style="dim")
    yield from _retired(status.retired, status.now, star)
    if exposed := sorted((key for key in status.keys if key.replaced), key=lambda key: -len(key.replaced)):
        yield _table(
            ("key", "epoch", "age", "holders replaced since"), [_replaced(key, status.now) for key in exposed[:_ROWS]]
        )
    if status.prospects and everything:
        verdicts = [_prospect(each, "" if each.verified else star) for each in status.prospects]
        yield _table(("would it work?", "now", "can lose", "stops (UTC), or why not"), verdicts)
    elif status.prospects:
        kinds = groupby(status.prospects, lambda each: each.kind)
        summary = [_prospects(kind, list(alike), status.now) for kind, alike in kinds]
        yield _table(("would it work?", "now", "can lose", "the first stops"), summary)
    if status.ceremonies:
        rows = [
            (
                Text(f"{each.kind} {_inline(each.key_id)} epoch {each.epoch}"),
                Text(_inline(each.step)),
                Text(span(status.now - each.created_at)),
                Text(_inline(", ".join(each.waiting)) or "-"),
            )
            for each in status.ceremonies
        ]
        yield _table((f"running ceremony{star}", "step", "age", "waits for the admins of"), rows)
    if status.worker_counts:
        counts = [f"{count} {_inline(state)}" for state, count in sorted(status.worker_counts.items())]
        yield Text.assemble((f"workers{star}: ", "bold"), ", ".join(counts))
    yield from _backups(status, star)
    if status.drills:
        passed = [
            f"{_inline(drill.kind)} {_ago(status.now, drill.last_passed)}"
            for drill in status.drills
            if drill.last_passed
        ]
        yield Text.assemble((f"last passed drills{star}: ", "bold"), ", ".join(passed) or "none yet")
    for finding in _merged(status):
        mark = Text("!", style="bold red") if finding.critical else Text("·", style="yellow")
        # The star is first, so that a long text cannot push it out of sight.
        yield Text.assemble(
            mark, "" if finding.verified else star, " ", (_inline(finding.about), "bold"), f": {_inline(finding.text)}"
        )
    if status.not_promised:
        yield Text("Some promises do not hold yet:", style="yellow")
        yield from (Text(f"  {each}") for each in status.not_promised)
    yield Group(Text(_SIGNED, style="dim"))  # no bars: it quotes no one


def _retired(epochs: Sequence[RetiredEpoch], now: int, star: str) -> Iterator[RenderableType]:
    """Those that nothing is known to need come first, because the operators can consider destroying them."""
    rows = [
        (
            Text(f"{_inline(epoch.key_id)} epoch {epoch.epoch}"),
            Text(span(now - epoch.retired_at)),
            Text("if destroyed" if epoch.erasable_at is None else f"from {utc(epoch.erasable_at)[:10]}"),
            Text(_inline(needed_by(epoch))),
        )
        for epoch in sorted(epochs, key=lambda epoch: (epoch.dependents != (), epoch.retired_at))[:_ROWS]
    ]
    if rows:
        yield _table(("retired epoch", "retired for", f"erased{star}", f"needed by{star}"), rows)
    if len(epochs) > _ROWS:
        yield Text(f"{len(epochs) - _ROWS} more retired epochs: see --json", style="dim")


def _backups(status: ClusterStatus, star: str) -> Iterator[Text]:
    backups = status.backups
    ages = [f"{name} {'unknown' if at is None else _ago(status.now, at)}" for name, at in backups.made_at.items()]
    own = "" if backups.coordinator is None else f"; coordinator{star} {_ago(status.now, backups.coordinator)}"
    yield Text.assemble((f"backups{'' if backups.verified else star}: ", "bold"), ", ".join(ages) + own)
    if backups.covered:
        yield Text("  The backups of a quorum cover every epoch in use.", style="green")
        return
    epochs = some_of([f"{_inline(key_id)} epoch {epoch}" for key_id, epoch in backups.uncovered])
    yield Text(f"  No quorum has a backup of {epochs}.", style="yellow")


def _merged(status: ClusterStatus) -> Iterator[Finding]:
    """The findings, with one for all custodians that have the same text."""
    custodians = {each.custodian for each in status.custodians}
    alike: dict[Finding, list[str]] = {}
    for each in status.findings:
        alike.setdefault(replace(each, about="") if each.about in custodians else each, []).append(each.about)
    return (replace(each, about=", ".join(dict.fromkeys(names))) for each, names in alike.items())


def _prospects(kind: str, prospects: Sequence[Prospect], now: int) -> Sequence[Text]:
    """One row for all of a kind. The findings name those that need attention."""
    working = [each for each in prospects if each.works]
    failing = any(each.state in ("fails", "unknown") and not each.needs_owner for each in prospects)
    star = "" if all(each.verified for each in prospects) else "*"
    style = "yellow" if any(each.needs_owner for each in prospects) else "green"
    count = Text(f"{len(working)} of {len(prospects)}{star}", style="bold red" if failing else style)
    if not working:
        return Text(_PLURALS[kind]), count, Text("-"), Text("-")
    losses, first = min(each.losses for each in working), min(working, key=lambda each: each.stops_at)
    date = utc(first.stops_at)[:10] + _star_of_date(first)
    stops = f"in {span(first.stops_at - now)}, on {date}: {_inline(first.stops_because)}"
    return Text(_PLURALS[kind]), count, Text(_any(losses), style="green" if losses else "yellow"), Text(stops)


def _prospect(each: Prospect, star: str) -> Sequence[Text]:
    state = Text(each.state, style={"works": "green", "ended": "dim"}.get(each.state, "bold red"))
    stops = f"{utc(each.stops_at)[:16]}{_star_of_date(each)}: {each.stops_because}" if each.works else each.cause + star
    return Text(_inline(each.label)), state, Text(_any(each.losses) if each.works else "-"), Text(_inline(stops))


def _star_of_date(each: Prospect) -> str:
    """The coordinator can make a stop earlier by withholding a statement."""
    return "*" if each.refusals else ""


def _shown(keys: Sequence[KeyHealth]) -> Sequence[KeyHealth]:
    """All epochs, or the most important ones if there are too many."""
    if len(keys) <= _ROWS:
        return keys
    return sorted(keys, key=lambda key: (key.survival.losses if key.survival else -2, not key.active))[:_ROWS]


def _table(
    columns: Sequence[str], rows: Iterator[Sequence[Text]] | Sequence[Sequence[Text]] | map[Sequence[Text]]
) -> Table:
    out = Table(box=box.SIMPLE_HEAD, pad_edge=False, padding=(0, 1))
    for name in columns:
        out.add_column(name, overflow="fold")
    for row in rows:
        out.add_row(*row)
    return out


def _jurisdiction(status: ClusterStatus, name: str) -> Sequence[Text]:
    members = status.jurisdictions[name]
    serving = sum(each.serving for each in members)
    needing = [
        f"{key.key_id} epoch {key.epoch}"
        for key in status.keys
        if key.survival is not None and name in key.survival.indispensable_jurisdictions
    ]
    without = [key for key in status.keys if key.survival is None or not key.survival.quorum]
    lost = f"no quorum left for {', '.join(needing)}" if needing else "every key still has a quorum"
    if without and not needing:
        lost = "every other key still has a quorum"
    star = "*" if not all(each.state_is_signed for each in members) else ""
    return (
        Text(name),
        Text(f"{serving} of {len(members)}{star}", style="" if serving == len(members) else "yellow"),
        Text(_inline(lost), style="yellow" if needing else ""),
    )


def _custodian(each: CustodianHealth, star: str) -> Sequence[Text]:
    state = (_inline(each.why_in_words) or "serving") + ("" if each.state_is_signed else star)
    return (
        Text(each.custodian),
        Text(each.jurisdiction),
        Text(state, style="green" if each.serving else "red"),
        Text(_CALLS.get(each.circuit) or _inline(each.circuit), style="" if each.circuit == "closed" else "yellow"),
        Text(f"{each.latency_p95_ms:.0f} ms" if each.latency_p95_ms else "-"),
        Text(f"{each.clock_skew_ms / 1000:+.1f} s" if each.described_at else "-"),
        Text(f"{len(each.holds)}{'' if each.verified else star}" if each.described_at else "-"),
    )


def _replaced(key: KeyHealth, now: int) -> tuple[Text, ...]:
    holders = 0 if key.record is None else len(key.record.quorum.ids)
    which = f"{len(key.replaced)} of {holders}: {', '.join(key.replaced)}"
    return Text(_inline(key.key_id)), Text(str(key.epoch)), Text(span(now - key.created_at)), Text(which)


def _key(key: KeyHealth, now: int, star: str, unsigned: set[str]) -> Sequence[Text]:
    survival, record = key.survival, key.record
    if survival is None or record is None:
        return (
            Text(_inline(key.key_id)),
            Text(str(key.epoch)),
            Text(_inline(key.state) + star),
            Text("invalid certificate", style="bold red"),
        )
    if not survival.quorum:
        losses = Text("NO QUORUM", style="bold red")
    else:
        style = "green" if survival.losses and survival.jurisdiction_losses else "yellow"
        countries = _any(survival.jurisdiction_losses) if survival.jurisdiction_losses else "no"
        losses = Text(f"{_any(survival.losses)}; {countries} jurisdiction", style=style)
        if survival.jurisdiction_losses > 1:
            losses.append("s")
    serving = f"{len(survival.serving)} of {len(record.quorum.ids)}" + ("*" if unsigned & key.lacking.keys() else "")
    canary = " (canary)" if key.canary else ""
    return (
        Text(_inline(key.key_id) + canary),
        Text(str(key.epoch)),
        Text(_inline(key.state) + star),
        Text(span(now - key.created_at)),
        Text(f"in {span(key.rotates_at - now)}" if key.rotates_at > now else "due" if key.rotates_at else "-"),
        Text(serving, style="" if len(survival.serving) == len(record.quorum.ids) else "yellow"),
        losses,
    )


def _any(count: int) -> str:
    return f"any {count}" if count else "none"


def _ago(now: int, then: int) -> str:
    return f"{span(now - then)} ago" if then else "never"


def _inline(text: str) -> str:
    """With line feeds or wide gaps, the coordinator or a custodian could draw a table of its own."""
    return printable(" ".join(text.split()))

"""``keyquorum audit``: monitors the ledger, and writes reports about a period of it."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.commands.audit import options
from keyquorum.cli.ui import output
from keyquorum.cli.ui.bars import bars
from keyquorum.cli.ui.signals import stop_event
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.terminal.durations import duration_option
from keyquorum_runtime.waiting import set_within

if TYPE_CHECKING:
    from keyquorum.addons.audit.events import MonitorEvent
    from keyquorum.addons.audit.watch import Monitor
    from keyquorum.cluster.ledger.source import LogSource
    from keyquorum_core.ledger.log_trust import LogTrust


_ALARM, _UNCHECKED = 1, 3


def report(
    begin: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="TIME",
            help="Start of the period: ISO 8601, Unix seconds, or a duration before now, such as 30d.",
        ),
    ] = "0",
    end: Annotated[
        str | None, typer.Option("--to", metavar="TIME", help="End of the period (not included). Default: now.")
    ] = None,
    out: Annotated[
        Path, typer.Option(help="Folder for report.html and report.json. It is created if it is missing.")
    ] = Path("audit-report"),
    canary: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY",
            help="A canary key, whose releases are counted separately. Repeatable. Default: the keys that are"
            " certified as canaries if the coordinator answers, and otherwise the key named canary.",
        ),
    ] = None,
    log: options.LogOption = None,
    roster: options.RosterOption = None,
    operators: options.OperatorsOption = None,
    roster_sha256: options.RosterPinOption = None,
    ca: options.CaOption = None,
    wait: options.WaitOption = options.WAIT,
    profile: output.ProfileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Write a report about a period of the ledger.

    Verifies the whole log first. The report lists releases, refusals, evidence, ceremonies, drills and alarms, with an
    inclusion proof for each. It is one HTML page and one JSON file.
    """
    from keyquorum.addons.audit.report import make_report

    now = int(time.time())
    first, last = options.moment(begin, now, "--from"), now + 1 if end is None else options.moment(end, now, "--to")
    if first >= last:
        raise typer.BadParameter("--from must be before --to")
    options.follow_roster(log, profile, roster)
    who = options.auditor_of(profile, roster, operators, roster_sha256)
    canaries = canary or _canaries(profile if roster is None else None)
    with bars() as show:
        made = options.read_log(
            who,
            log,
            ca,
            lambda source: make_report(source, who, out, first, last, canaries=canaries, progress=show, patience=wait),
        )
    found = made.summary
    if made.gap:
        output.note(f"INCOMPLETE: {made.gap}")
    if as_json:
        files = {"html": str(made.html), "json": str(made.json), "rows": made.rows, "gap": made.gap}
        facts = options.checkpoint_facts(made.verified.latest)
        output.emit({**facts, "from": first, "to": last, "summary": found.as_dict(), **files})
        return
    output.table(
        "",
        ("", ""),
        [
            *options.checkpoint_rows(made.verified.latest),
            ("releases", f"{found.to_workers} to workers, {found.to_owners} to owners"),
            ("on development hardware", found.development),
            ("refusals", sum(found.refusals.values())),
            ("refused requests", found.refused),
            ("in drills", ", ".join(f"{count} {what}" for what, count in found.in_drills.items())),
            ("alarms", sum(found.alarms.values())),
            ("written", f"{made.html}, {made.json}"),
        ],
    )


def _canaries(profile: Path | None) -> list[str]:
    from contextlib import suppress

    from keyquorum_core.errors import KeyquorumError

    if profile is not None:
        with suppress(KeyquorumError), output.client_of(profile, None) as client:
            return client.status(patient=False).canaries
    return ["canary"]


def watch(
    state: Annotated[Path, typer.Option(help="File for the last verified checkpoint. It is created if it is missing.")],
    key: Annotated[
        list[str] | None,
        typer.Option("--key", metavar="KEY", help="Raise an alarm when this key is released. Repeatable."),
    ] = None,
    max_age: Annotated[
        int,
        duration_option(
            "--max-age",
            whole=True,
            help="Raise an alarm when no quorum has cosigned the log for this long. 0 means never. Default: 1h.",
        ),
    ] = 3600,
    max_decision_age: Annotated[
        int,
        duration_option(
            "--max-decision-age",
            whole=True,
            help="Raise an alarm when, for this long, too few custodians or witnesses have cosigned the log to rule out"
            " a second history. 0 means never. Default: 1d.",
        ),
    ] = 86400,
    interval: Annotated[
        float, duration_option("--every", least=0.1, help="How often to check the log. Default: 30s.")
    ] = 30.0,
    once: Annotated[bool, typer.Option("--once", help="Check the log once and stop. Use it in cron jobs.")] = False,
    evidence: Annotated[
        Path | None,
        typer.Option(
            help="Folder for checkpoints that contradict each other, as evidence. Default: STATE.evidence.",
            show_default=False,
        ),
    ] = None,
    log: options.LogOption = None,
    roster: options.RosterOption = None,
    operators: options.OperatorsOption = None,
    roster_sha256: options.RosterPinOption = None,
    ca: options.CaOption = None,
    wait: options.WaitOption = options.WAIT,
    profile: output.ProfileOption = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print each event as one line of JSON.")] = False,
) -> None:
    """Monitor the ledger and raise alarms.

    Raises an alarm if the log was forked or rolled back, if a quorum has not cosigned it recently, or if it may have a
    second history. With --key, also raises an alarm when that key is released.

    Exit status: 0 no alarm, 1 an alarm, 2 wrong usage, 3 no alarm but the log could not be checked.
    """
    from keyquorum.addons.audit.watch import Monitor, Watching
    from keyquorum.addons.audit.watch_state import WatchState
    from keyquorum_core.encoding.names import KEY_ID, check

    def trusted() -> LogTrust:
        return options.auditor_of(profile, roster, operators, roster_sha256).trust

    kept = WatchState(state, evidence or state.with_name(state.name + ".evidence"))
    voice = _Voice(as_json, filtered=not once)
    watching = Watching(frozenset(key or ()), max_age, wait, max_decision_age)

    async def follow(source: LogSource) -> None:
        catch_up = partial(options.follow_roster, log, profile, roster)
        await _follow(Monitor(source, trusted, kept, watching), voice, None if once else interval, catch_up)

    try:
        for name in key or ():
            check(KEY_ID, name, "key id")
        options.follow_roster(log, profile, roster)
        who = options.auditor_of(profile, roster, operators, roster_sha256)
        with kept.held():
            options.read_log(who, log, ca, follow)
    except KeyquorumError as error:
        if not as_json:
            raise
        _write({"error": error.as_dict()})
        raise typer.Exit(_ALARM) from None
    raise typer.Exit(voice.status)


def _write(value: object) -> None:
    """Writes one JSON value as a line, without delay."""
    sys.stdout.write(json.dumps(value) + "\n")
    sys.stdout.flush()


class _Voice:
    """Prints events to standard output. If ``filtered``, leaves out standing events that the last round printed."""

    def __init__(self, as_json: bool, *, filtered: bool) -> None:
        self._as_json, self._filtered = as_json, filtered
        self._before: set[tuple[str, str]] = set()
        self._now: set[tuple[str, str]] = set()
        self._alarm = self._unchecked = False

    @property
    def status(self) -> int:
        return _ALARM if self._alarm else _UNCHECKED if self._unchecked else 0

    def begin_round(self) -> None:
        self._before, self._now = self._now, set()
        self._unchecked = False

    def say(self, event: MonitorEvent) -> None:
        self._alarm |= event.alarm
        self._unchecked |= event.kind == "unreachable"
        name = (str(event.kind), event.message)
        if event.standing or event.kind == "verified":
            self._now.add(name)
            if self._filtered and name in self._before:
                return
        if self._as_json:
            _write(event.as_dict())
            return
        mark = f"ALARM {event.kind}: " if event.alarm else f"{event.kind}: " if event.kind != "verified" else ""
        output.line(f"{output.when(event.time)}  {mark}{event.message}")
        if "evidence" in event.details:
            output.line(f"    both checkpoints are stored in {event.details['evidence']}")


async def _follow(monitor: Monitor, voice: _Voice, interval: float | None, catch_up: Callable[[], None]) -> None:
    """Checks the log again and again until a signal stops it. Without an interval, checks it once."""
    from keyquorum.addons.audit.events import EventKind, MonitorEvent

    stop = stop_event()
    first = True
    board: asyncio.Task[None] | None = None
    while not stop.is_set():
        voice.begin_round()
        looking = asyncio.create_task(_look(monitor, voice, first))
        stopping = asyncio.create_task(stop.wait())
        await asyncio.wait((looking, stopping), return_when=asyncio.FIRST_COMPLETED)
        if not looking.done():
            looking.cancel()
            await asyncio.gather(looking, return_exceptions=True)
            if interval is None:  # the log could answer slowly until a scheduler stops the check
                voice.say(MonitorEvent(EventKind.UNREACHABLE, int(time.time()), "stopped before the log was checked"))
            return
        stopping.cancel()
        looking.result()
        if interval is None:
            return
        first = False
        await set_within(stop, interval)
        if not stop.is_set() and (board is None or board.done()):
            if board is not None:
                board.result()
            board = asyncio.create_task(asyncio.to_thread(catch_up))
            await asyncio.wait((board,), timeout=min(interval, 5))  # a slow board must not delay the alarms


async def _look(monitor: Monitor, voice: _Voice, first: bool) -> None:
    from keyquorum.addons.audit.events import EventKind, MonitorEvent

    try:
        if not first:
            await monitor.round(voice.say)
            return
        with bars() as report:  # the first round may read the whole log, later rounds only new leaves
            await monitor.round(voice.say, report)
    except KeyquorumError as error:
        if first:  # so that the command ends with the error
            raise
        message = f"{error.reason}: {error.message}"
        voice.say(MonitorEvent(EventKind.REFUSED, int(time.time()), message, {"error": error.as_dict()}, standing=True))

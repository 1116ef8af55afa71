"""``keyquorum drill``: rehearses failures on a canary key, and shows the signed reports."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output, shorthand
from keyquorum.cli.ui.bars import bars
from keyquorum_core.errors import printable
from keyquorum_runtime.terminal.durations import in_words

if TYPE_CHECKING:
    from keyquorum.admin.drills.running import DrillState, FinishedDrill
    from keyquorum.sync import Client
    from keyquorum_core.drill_report import DrillPart, DrillReport, Moment


_Key = Annotated[str, typer.Option(help="Id of the canary key.")]
_OutFolder = Annotated[
    Path | None,
    typer.Option(
        help="Folder for the signed report (report.json) and an HTML page of it (report.html).", show_default=False
    ),
]
_Prove = Annotated[
    bool, typer.Option("--prove", help="Also verify the ledger, and that it contains this report's digest.")
]


def list_drills(
    before: Annotated[str, typer.Option(metavar="DRILL", help="List the runs that started before this one.")] = "",
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """List the kinds of drill and the latest runs."""
    with output.client_of(profile, passphrase_file) as client:
        state = client.drills(before=before)
    if as_json:
        output.emit(state.as_dict())
    else:
        _show_state(state, int(time.time()))
        if state.more and state.runs:
            output.note(f"Earlier runs: keyquorum drill list --before {state.runs[-1].drill_id}")


def prepare(
    revoke: Annotated[Path, typer.Argument(help="New file for the document that revokes the drill's owner.")],
    lift: Annotated[Path, typer.Argument(help="New file for the document that reinstates that owner.")],
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Sign the two documents of a revocation drill.

    The other operators sign both with `keyquorum sign FILE`. Then give them to `keyquorum drill run --documents`.
    They become invalid if another revocation is made first.
    """
    from keyquorum.cluster.files.keyfiles import write_new

    with output.client_of(profile, passphrase_file) as client:
        for path, document in zip((revoke, lift), client.drill_documents(), strict=True):
            write_new(path, document, private=False)
    if as_json:
        output.emit({"revoke": str(revoke), "lift": str(lift)})
    else:
        output.line(f"Wrote {revoke} and {lift}. The other operators sign both with `keyquorum sign FILE`.")


def run(
    kind: Annotated[
        str, typer.Argument(metavar="KIND", help="A kind from `keyquorum drill list`, or 'full' for all but firmware.")
    ],
    key: _Key = "canary",
    operator_key: Annotated[
        list[Path] | None,
        typer.Option(
            help="Private key file of another operator, if revocations need several signatures. Only for the"
            " kinds 'revocation' and 'full'. Repeatable.",
            show_default=False,
        ),
    ] = None,
    documents: Annotated[
        tuple[Path, Path] | None,
        typer.Option(metavar="REVOKE LIFT", help="The files of `drill prepare`, signed by enough operators."),
    ] = None,
    out: _OutFolder = None,
    prove: _Prove = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Run a drill and show its report.

    Shows the events while the drill runs. If you interrupt this command, the drill continues: stop it with `keyquorum
    drill cancel`. A drill only affects canary keys (`keyquorum key create NAME --canary`). Exit status 1 if it failed.
    """
    from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE
    from keyquorum_runtime.disk.files import read_bytes

    signed = None
    if documents is not None:
        revoke, lift = (read_bytes(path, "revocations", MAX_BULLETIN_ENVELOPE) for path in documents)
        signed = revoke, lift
    with output.client_of(profile, passphrase_file) as client, _timeline(quiet=as_json) as moment:
        finished = client.drill_run(kind, key, operator_keys=operator_key or (), documents=signed, moment=moment)
    _finish(finished, out, prove, profile, as_json)


def show(
    drill: Annotated[str, typer.Argument(metavar="DRILL", help="The drill's id.")],
    timeline: Annotated[bool, typer.Option("--timeline", help="Also show all events of the drill.")] = False,
    out: _OutFolder = None,
    prove: _Prove = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show the signed report of a drill.

    Exit status 1 if the drill failed.
    """
    with output.client_of(profile, passphrase_file) as client:
        finished = client.drill_report(_full_id(client, drill))
    if timeline and not as_json:
        for each in finished.report.timeline:
            output.line(printable(_said(each)))
    _finish(finished, out, prove, profile, as_json)


def cancel(
    drill: Annotated[str, typer.Argument(metavar="DRILL", help="The drill's id.")],
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Stop a running drill.

    All injected faults are removed. The report says that the drill was interrupted.
    """
    with output.client_of(profile, passphrase_file) as client:
        drill = _full_id(client, drill)
        running = client.drill_cancel(drill)
    if as_json:
        output.emit({"drill_id": drill, "running": running})
    else:
        output.line("The drill stops and removes the injected faults." if running else "This drill is not running.")


def _full_id(client: Client, given: str) -> str:
    return shorthand.full_id(given, lambda: [run.drill_id for run in client.drills().runs])


def _finish(finished: FinishedDrill, out: Path | None, prove: bool, profile: Path | None, as_json: bool) -> None:
    report = finished.report
    written = _write(finished, out) if out is not None else []
    index = _prove(report, profile) if prove else None
    if as_json:
        found = {"report": report.as_json(), "report_sha256": report.digest, "written": [str(each) for each in written]}
        output.emit(found if index is None else {**found, "leaf_index": index})
    else:
        _show_report(report)
        if index is not None:
            output.line(f"entry {index} of the ledger contains this report's digest")
        for each in written:
            output.line(f"written: {each}")
    if not report.passed:
        raise typer.Exit(1)


def _prove(report: DrillReport, profile: Path | None) -> int:
    from keyquorum.admin.drills.running import find_in_ledger
    from keyquorum.cluster.ledger.trust import of_profile, open_source

    auditor = of_profile(output.needs_profile(profile))

    async def find(progress: Callable[..., None]) -> int:
        source = open_source(auditor, None)
        try:
            return await find_in_ledger(source, auditor.trust, report, progress=progress)
        finally:
            await source.close()

    with bars() as progress:
        return asyncio.run(find(progress))


def _write(finished: FinishedDrill, out: Path) -> list[Path]:
    from keyquorum.admin.drills.drill_page import render
    from keyquorum_runtime.disk.atomic import replace_file

    out.mkdir(parents=True, exist_ok=True)
    signed, page = out / "report.json", out / "report.html"
    replace_file(signed, finished.envelope)
    replace_file(page, render(finished.report).encode())
    return [signed, page]


@contextmanager
def _timeline(*, quiet: bool) -> Iterator[Callable[[Moment], None]]:
    """Prints each event of a drill to standard error when it happens. A terminal also shows the current step."""
    if quiet:
        yield lambda moment: None
        return
    if not sys.stderr.isatty():
        yield lambda moment: output.note(printable(_said(moment)))
        return
    from rich.console import Console
    from rich.text import Text

    console = Console(stderr=True)
    styles = {"inject": "red", "detect": "yellow", "recover": "green", "check": "dim", "start": "bold", "done": "bold"}
    with console.status("starting the drill") as status:

        def moment(each: Moment) -> None:
            console.print(Text(printable(_said(each)), style=styles.get(each.step, "")))
            status.update(Text(printable(f"{each.kind}: {each.step}")))

        yield moment


def _said(each: Moment) -> str:
    at = f"{each.at_ms / 1000:8.2f} s"
    return f"{at}  {each.kind:<16} {each.step:<8} {each.custodian + '  ' if each.custodian else ''}{each.text}"


def _show_state(state: DrillState, now: int) -> None:
    def age(moment: int) -> str:
        return f"{in_words(max(0, now - moment))} ago" if moment else "never"

    rows = [
        (each.kind, age(each.last_passed), in_words(each.every_seconds) if each.every_seconds else "-", each.about)
        for each in state.kinds
    ]
    output.table("Drills", ("kind", "last passed", "scheduled every", "what it rehearses"), rows)
    if state.running:
        output.line(f"running: {state.running}")
    if state.runs:
        output.table(
            "Latest runs",
            ("drill", "kind", "key", "started", "duration", "outcome"),
            [
                (each.drill_id, each.kind, each.key_id, output.when(each.started_at), _ms(each.duration_ms), each.state)
                for each in state.runs[:20]
            ],
        )


def _show_report(report: DrillReport) -> None:
    output.table(
        "",
        ("", ""),
        [
            ("drill", f"{report.drill_id}, {report.kind}"),
            ("outcome", str(report.outcome).upper()),
            ("key", report.key_id),
            ("started", output.when(report.started_at)),
            ("duration", _ms(report.duration_ms)),
            ("report", f"sha256:{report.digest}"),
        ],
    )
    output.table(
        "Parts",
        ("kind", "outcome", "custodians", "detected after", "recovered after", "passed checks", "error"),
        [_part(each) for each in report.parts],
    )
    for part in report.parts:
        for check in part.checks:
            if not check.passed:
                output.line(
                    printable(f"FAILED {part.kind}: {check.what}: expected {check.expected}, got {check.actual}")
                )


def _part(part: DrillPart) -> tuple[str, ...]:
    good = sum(check.passed for check in part.checks)
    return (
        part.kind,
        str(part.outcome),
        ", ".join(part.custodians) or "-",
        "-" if part.detect_ms is None else _ms(part.detect_ms),
        "-" if part.recover_ms is None else _ms(part.recover_ms),
        f"{good} of {len(part.checks)}",
        " ".join(filter(None, (part.reason, part.cause))) or "-",
    )


def _ms(milliseconds: int) -> str:
    return f"{milliseconds} ms" if milliseconds < 1000 else f"{milliseconds / 1000:.2f} s"

"""``keyquorum job try`` and ``keyquorum service try``."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Annotated

import typer

from keyquorum.cli.ui.bars import bars
from keyquorum_core.errors import Reason, UnavailableError, printable
from keyquorum_core.times import duration
from keyquorum_runtime.extras import needs_extra
from keyquorum_runtime.terminal.durations import duration_option

Data = Annotated[
    list[str] | None,
    typer.Option(metavar="NAME=PATH", help="A sample file or folder in place of a data set. Repeatable."),
]
Trust = Annotated[
    bool,
    typer.Option(
        "--trust",
        help="The folder is yours. It may read your variables and files as secrets, use the network, and let pip"
        " resolve its requirements, which can run its code outside the sandbox.",
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object. The log goes to standard error.")]


def _require_linux() -> None:
    if sys.platform != "linux":
        raise UnavailableError(Reason.UNSUPPORTED, "the sandbox needs Linux", next_step="Use a Linux virtual machine.")


def _note(text: str) -> None:
    typer.echo(printable(text), err=True)


def job_try(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="The folder with job.toml.")],
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="[-- COMMAND...]", help="Run this instead of the entrypoint.", show_default=False),
    ] = None,
    data: Data = None,
    out: Annotated[Path | None, typer.Option(help="Copy the job's output files to this folder.")] = None,
    scratch: Annotated[
        Path | None, typer.Option(help="The folder for the job's files. Default: shared memory.")
    ] = None,
    trust: Trust = False,
    as_json: Json = False,
) -> None:
    """Run a job on this machine, in a worker's sandbox and with its limits, and show its log.

    No cluster is needed. The exit status is 1 unless the job completes.
    """
    _require_linux()
    with needs_extra("local", "a trial run"):
        from keyquorum_local.trial import job_trial

    def show(text: str) -> None:
        typer.echo(text, nl=False, err=as_json)

    end = job_trial(
        folder, data or (), out, scratch, command=command or (), trust=trust, show=show, note=_note, bars=bars
    )
    if as_json:
        typer.echo(json.dumps(end))
    else:
        _note(f"{end['outcome']}: {end['reason']}" if end["reason"] else end["outcome"])
        for name, size in end["files"].items():
            _note(f"  {name}  {size} bytes")
    raise typer.Exit(int(end["outcome"] != "completed"))


def service_try(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="The folder with service.toml.")],
    data: Data = None,
    seconds: Annotated[
        int,
        duration_option(
            "--timeout",
            least=1,
            whole=True,
            help="Stop the command after this time, as if its lease expired. Default: 10m.",
        ),
    ] = 600,
    trust: Trust = False,
    as_json: Json = False,
) -> None:
    """Run a service's command on this machine, confined as by an agent, and show its log.

    No cluster is needed. The exit status is 1 if the command fails.
    """
    _require_linux()
    with needs_extra("local", "a trial run"):
        from keyquorum_local.trial import service_trial

    if not trust:
        _note("The service has no network, and its ports cannot be reached. If you wrote the folder, add --trust.")
    status = service_trial(
        folder,
        data or (),
        seconds,
        trust=trust,
        show=lambda text: typer.echo(text, nl=False, err=as_json),
        note=_note,
        bars=bars,
    )
    if as_json:
        typer.echo(json.dumps({"exit_code": status}))
    else:
        _note(
            f"still running after {duration(seconds)}; stopped"
            if status is None
            else f"the command ended with status {status}"
        )
    raise typer.Exit(int(bool(status)))

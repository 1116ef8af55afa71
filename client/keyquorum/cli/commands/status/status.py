"""``keyquorum status``: shows which custodians serve, how many losses each key survives, and problems."""

from __future__ import annotations

import json
import sys
import time
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum_core.errors import KeyquorumError, UnavailableError, printable
from keyquorum_runtime.terminal.durations import duration_option
from keyquorum_runtime.terminal.wrapping import echo

if TYPE_CHECKING:
    from keyquorum.admin.status.cluster import ClusterStatus
    from keyquorum.sync import Client


def status(
    watch: Annotated[
        bool,
        typer.Option("--watch", help="Update the status until you press Ctrl-C. With --json, print a line each time."),
    ] = False,
    every: Annotated[
        float, duration_option(least=0.5, most=3600, help="How often --watch updates the status. Default: 2s.")
    ] = 2.0,
    max_skew: Annotated[
        float,
        duration_option(least=1, most=3600, help="Warn about clocks that are off by more than this. Default: 5s."),
    ] = 5.0,
    everything: Annotated[
        bool, typer.Option("--all", help="List each key, classification, data set, grant and service.")
    ] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show whether the cluster is healthy, degraded or failing, and why.

    The custodians check each key, classification, stored data set, grant and service in a dry run, which releases no
    keys, and sign their answers. Unverified facts are marked with *. The exit status is 1 if a decryption, a pull or a
    job would fail through a fault of the cluster.
    """
    if watch and not as_json and not sys.stdout.isatty():
        raise typer.BadParameter("--watch needs a terminal; use --watch --json to write to a file or pipe")
    with output.client_of(profile, passphrase_file) as client:
        try:
            found = client.status(max_skew=max_skew)
        except KeyquorumError as error:
            if not as_json:
                echo(printable(" ".join(f"failing: {error.message}".split())))
            raise
        try:
            if watch:
                look = Look(client, found, max_skew)
                (_lines if as_json else _draw)(look, every)
                found = look.found
        except KeyboardInterrupt:
            found = look.found
    if as_json and not watch:
        output.emit(found.as_dict())
    elif not as_json:
        _print(found, everything=everything)
    if not found.healthy:
        raise typer.Exit(1)


class Look:
    """The last known status, and since when it could not be updated."""

    def __init__(self, client: Client, found: ClusterStatus, max_skew: float) -> None:
        self._client = client
        self._max_skew = max_skew
        self.found = found
        self.error: KeyquorumError | None = None
        self.since = 0.0

    def again(self) -> None:
        try:
            self.found = self._client.status(max_skew=self._max_skew, patient=False)
            self.error = None
        except UnavailableError as error:
            if self.error is None:
                self.since = time.time()
            self.error = error


def _lines(look: Look, every: float) -> None:
    while True:
        error = look.error
        value: object = look.found.as_dict() if error is None else {"error": error.as_dict()}
        sys.stdout.write(json.dumps(value) + "\n")
        sys.stdout.flush()
        time.sleep(every)
        look.again()


def _draw(look: Look, every: float) -> None:
    from rich.console import Console
    from rich.live import Live

    from keyquorum.cli.commands.status.view import away, view

    console = Console()
    # The alternate screen is redrawn in place, without flicker. Afterwards the terminal shows its earlier content
    # again.
    with Live(view(look.found), console=console, screen=True, auto_refresh=False) as live:
        live.refresh()
        while True:
            time.sleep(every)
            look.again()
            shown = view(look.found) if look.error is None else away(look.found, look.error, int(look.since))
            live.update(shown, refresh=True)


def _print(found: ClusterStatus, *, everything: bool) -> None:
    from rich.console import Console

    from keyquorum.cli.commands.status.view import view

    Console(width=None if sys.stdout.isatty() else 140).print(view(found, everything=everything))

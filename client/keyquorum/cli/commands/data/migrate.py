"""``keyquorum data migrate``: moves everything that an owner has to the newest epochs."""

from __future__ import annotations

import math
import sys
import time
from typing import Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum_runtime.terminal.durations import duration

_FIRST_PAUSE = 2.0
_LONGEST_PAUSE = 60.0
_SCRIPT_SECONDS = 60


def migrate(
    key: Annotated[str, typer.Option(help="Move only the data under this key. Default: all keys.")] = "",
    wait: Annotated[
        str | None,
        typer.Option(
            "--timeout",
            metavar="DURATION",
            help="How long to wait for a key's renewal and for its backups, such as 2h. Default: no limit in a"
            " terminal, otherwise 1m.",
        ),
    ] = None,
    without_backups: Annotated[
        bool, typer.Option("--without-backups", help="Move the data although no quorum has backed up the new epoch.")
    ] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Move all your data to the newest key versions (epochs).

    Run this after a rotation or a change of custodians. It moves stored data sets and services, and the encrypted
    files, token mappings and exported sealing keys that this profile knows about. If the custodians take backups, it
    first waits until a quorum has backed up the new epoch. It is safe to run again, or from a timer. The exit status is
    1 if anything is left to move.
    """
    from dataclasses import replace

    from keyquorum_runtime.rpc.retry import Backoff

    patience = duration(wait) if wait else math.inf if sys.stdin.isatty() else _SCRIPT_SECONDS
    deadline, moved, announced = time.monotonic() + patience, [], set()
    backoff = Backoff(first=_FIRST_PAUSE, factor=1.2, longest=_LONGEST_PAUSE)
    with output.client_of(profile, passphrase_file) as client:
        while True:
            outcome = client.data_migrate(key or None, require_backups=not without_backups)
            moved += outcome.moved
            for item in () if as_json else outcome.moved:
                output.line(str(item))
            if not outcome.blocked or time.monotonic() >= deadline:
                break
            for item in outcome.blocked:
                if item not in announced:
                    output.note(f"Waiting for {item}.")
            announced = set(outcome.blocked)
            time.sleep(max(0.0, min(backoff.next_pause(), deadline - time.monotonic())))
    if as_json:
        output.emit(replace(outcome, moved=moved).as_dict())
    else:
        not_moved = [*outcome.blocked, *outcome.left]
        for label, items in (("Only waiting", outcome.waiting), ("Staying", outcome.staying), ("NOT MOVED", not_moved)):
            for item in items:
                output.line(f"{label}: {item}")
        if any(item.kind == "file" for item in moved):
            output.note("Replace your backups of the moved files, because those copies still need the earlier epoch.")
        if outcome.complete:
            output.line("You have nothing left to move." if moved else "Nothing had to be moved.")
    if not outcome.complete:
        raise typer.Exit(1)

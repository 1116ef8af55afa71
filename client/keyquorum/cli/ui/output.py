"""Common options, passphrases and output of the commands: tables for people, JSON for scripts, errors for both."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import tables
from keyquorum.cluster.files.profiles import ENVIRONMENT, FINISH_JOINING, default_profile, find_profile, has_joined
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, printable
from keyquorum_core.times import utc
from keyquorum_runtime.terminal.refusals import show_refusal
from keyquorum_runtime.terminal.wrapping import echo

if TYPE_CHECKING:
    from keyquorum.cluster.files.keyfiles import PassphraseSource
    from keyquorum.sync import Client

__all__ = [
    "Command",
    "JsonOption",
    "PassphraseFileOption",
    "ProfileOption",
    "client_of",
    "detail",
    "emit",
    "has_joined",
    "is_passphrase_given",
    "line",
    "needs_profile",
    "new_passphrase",
    "note",
    "passphrase_source",
    "show_error",
    "table",
    "take_process",
    "when",
]

Command = Callable[..., None]
PASSPHRASE = "KEYQUORUM_PASSPHRASE"  # noqa: S105 - the name of a variable
_ROSTER_SECONDS = 20


def _profile_file(given: Path | None) -> Path | None:
    return find_profile(given) if given is not None or os.path.isfile(default_profile()) else None


def _follow_board(profile: Path) -> None:
    """Pins the newest roster in a profile that has joined. Without the board, the pinned roster stays in use."""
    if has_joined(profile):
        from keyquorum.admin.proposals.joining import catch_up

        try:
            if catch_up(profile):
                note("The board lacked the newest roster, so it was sent again.")
                _await_roster(profile)
        except KeyquorumError as error:
            note(f"WARNING: could not exchange rosters with the board: {error.message}")


def _await_roster(profile: Path) -> None:
    """Gives the custodians time to install it, so that the command does not meet their restart."""
    from keyquorum.admin.proposals.completion import Completion
    from keyquorum.admin.proposals.inbox import Inbox
    from keyquorum_runtime.joining.dialogue import wait_for

    with suppress(KeyquorumError):  # the command itself says what is wrong
        wait_for(Completion(Inbox(profile), ()).documents, _ROSTER_SECONDS)


ProfileOption = Annotated[
    Path | None,
    typer.Option(
        "--profile",
        envvar=ENVIRONMENT,
        callback=_profile_file,
        help="Your profile: a TOML file or a name. Default: ~/.config/keyquorum/profile.toml.",
        show_default=False,
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON, for scripts.")]
PassphraseFileOption = Annotated[
    Path | None,
    typer.Option(
        "--passphrase-file",
        help=f"File with the passphrase in its first line. Default: {PASSPHRASE}, or a prompt.",
    ),
]


def emit(value: object) -> None:
    """Prints one JSON value to standard output."""
    sys.stdout.write(json.dumps(value, indent=2) + "\n")


def line(text: str) -> None:
    """Prints a line to standard output."""
    echo(printable(text))


def note(text: str) -> None:
    """Prints a line for people to standard error."""
    echo(printable(text), err=True)


def detail(text: str, *, colour: str | None = None, err: bool = False) -> None:
    """Prints a line of something that a person may sign. No part of it can look like a line of its own."""
    from keyquorum_runtime.terminal.folding import folded

    typer.secho(folded(text, sys.stderr if err else sys.stdout), fg=colour, err=err)


def table(title: str, columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Prints a table to standard output."""
    cells = [[printable(str(cell)) for cell in row] for row in rows]
    if sys.stdout.isatty():
        tables.on_terminal(title, columns, cells)
    else:
        typer.echo(tables.for_pipe(title, columns, cells), nl=False)


def when(seconds: int) -> str:
    """Formats Unix seconds as a time in UTC, and 0 as ``-``."""
    return f"{utc(seconds)} UTC" if seconds else "-"


def show_error(error: KeyquorumError, *, as_json: bool) -> None:
    """Prints an error: as one JSON object to standard output, or as text to standard error."""
    if as_json:
        emit({"error": error.as_dict()})
        return
    show_refusal(error, as_json=False)


_own_process = False


def take_process() -> None:
    """Declares that this process runs only the command. A program that calls :func:`run` itself does not call this."""
    global _own_process
    _own_process = True


def _harden() -> None:
    """Turns off core dumps and protects this process's memory, before it reads a passphrase or unlocks a private key.

    Only on Linux, and only if the process is the command's own. Other systems protect processes from each other
    themselves.
    """
    if _own_process and sys.platform == "linux":
        from keyquorum_runtime.system.process import harden

        harden()


def passphrase_source(file: Path | None) -> PassphraseSource:
    """Returns a function that finds a key file's passphrase: in the given file, in the environment, or by a prompt."""
    from keyquorum.cluster.files.keyfiles import Prompt

    _harden()

    def ask(key_file: Path) -> str:
        return _given_passphrase(file) or _prompt(f"Passphrase for {key_file.name}: ")

    return Prompt(ask) if file is None else ask


def new_passphrase(file: Path | None, what: str) -> str:
    """Returns a passphrase to encrypt new keys with. At a prompt, the user types it twice."""
    _harden()
    given = _given_passphrase(file)
    if given:
        return given
    first = _prompt(f"New passphrase for {what}: ")
    if _prompt("Repeat the passphrase: ") != first:
        raise RefusedError(Reason.PASSPHRASE, "the two passphrases differ", next_step="Try again")
    return first


def is_passphrase_given(file: Path | None) -> bool:
    """Whether the passphrase needs no prompt. The caller may then be a script, even in a terminal."""
    return file is not None or bool(os.environ.get(PASSPHRASE))


def _given_passphrase(file: Path | None) -> str:
    if file is not None:
        from keyquorum_runtime.disk.files import read_bytes

        lines = read_bytes(file, "passphrase file", max_bytes=4096).decode("utf-8", "replace").splitlines()
        return lines[0] if lines else ""
    return os.environ.get(PASSPHRASE, "")


def _prompt(text: str) -> str:
    import getpass

    typed = getpass.getpass(text) if sys.stdin is not None and sys.stdin.isatty() else ""
    if not typed:
        raise RefusedError(
            Reason.PASSPHRASE,
            "a passphrase is needed",
            expected=f"{PASSPHRASE}, --passphrase-file, or a terminal for the prompt",
            actual="none of them",
            next_step="On Linux, `keyquorum unlock` in a terminal lets commands run without one for a time.",
        )
    return typed


def needs_profile(profile: Path | None) -> Path:
    """Returns the profile's path. Without one, the command ends as wrong usage (exit status 2)."""
    if profile is None and has_joined(default_profile()):  # others may have completed the admission since `join`
        _follow_board(default_profile())
        if not os.path.isfile(default_profile()):
            raise typer.BadParameter(f"no profile yet. {FINISH_JOINING}")
        return default_profile()
    if profile is None:
        raise typer.BadParameter(
            "no profile.\n"
            "Join a cluster with `keyquorum join`, or start a local one with `keyquorum up`.\n"
            f"If you have a profile, give it with --profile FILE or in {ENVIRONMENT}."
        )
    _follow_board(profile)
    return profile


@contextmanager
def client_of(profile: Path | None, passphrase_file: Path | None) -> Iterator[Client]:
    """Opens a connected client. Without a profile, the command ends as wrong usage (exit status 2)."""
    path = needs_profile(profile)
    from keyquorum.cluster.profile import load_profile
    from keyquorum.sync import connect
    from keyquorum_runtime.tls.expiry import warnings

    with connect(load_profile(path), passphrase=passphrase_source(passphrase_file)) as client:
        yield client
    for text in warnings(client.profile.own_expiries(), int(time.time())):
        note(f"WARNING: {text}")

"""``backup``, ``backup verify``, ``restore`` and ``take-over``."""

from __future__ import annotations

import json
import os
import re
import sys
import time
from pathlib import Path
from typing import Annotated, BinaryIO

import typer

from keyquorum_coordinator.cli.options import DIRECTORY_OPTION, Directory, Json
from keyquorum_core.errors import MalformedError, Reason, RefusedError, printable
from keyquorum_core.times import moment
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.terminal.refusals import refusals
from keyquorum_runtime.terminal.wrapping import echo

_VARIABLE = "KEYQUORUM_PASSPHRASE"
_SHOWN_PROBLEMS = 20
_PassphraseFile = Annotated[
    Path | None, typer.Option(help=f"A file with the backup's passphrase. Default: {_VARIABLE}, or a prompt.")
]


def backup(
    context: typer.Context,
    directory: Annotated[Path | None, DIRECTORY_OPTION] = None,
    out: Annotated[Path | None, typer.Option(help="The new file.")] = None,
    passphrase_file: _PassphraseFile = None,
    as_json: Json = False,
) -> None:
    """Back up the coordinator's keys, configuration and databases to one encrypted file.

    The coordinator can keep running. Data sets and results stay in the store. Together with that store, a backup of any
    age restores the current state.
    """
    if context.invoked_subcommand is not None:
        return
    if directory is None or out is None:
        raise typer.BadParameter("is required", param_hint="--dir" if directory is None else "--out")
    from keyquorum_coordinator.backup.create import create_backup
    from keyquorum_coordinator.config import load_config

    with refusals(as_json):
        config = load_config(directory)
        made = create_backup(config, out, _passphrase(passphrase_file, is_new=True), int(time.time()))
        if as_json:
            facts = {"file": str(out), "size": made.size, "made_at": made.about.made_at, "warnings": made.warnings}
            typer.echo(json.dumps(facts))
            return
        echo(f"Wrote {out}: coordinator {config.name} of {config.cluster}, {made.size} bytes.")
        echo("Keep it on another machine, and its passphrase in a different place.")
        for warning in made.warnings:
            echo(printable(f"warning: {warning}"), err=True)


def verify(
    file: Annotated[Path, typer.Argument(help="A file that `backup` wrote.")],
    store: Annotated[
        str, typer.Option(help="The URL or folder of the store's copy. It is only read. Default: as in the backup.")
    ] = "",
    quick: Annotated[
        bool, typer.Option("--quick", help="Check only the sizes of data sets and results, instead of reading them.")
    ] = False,
    passphrase_file: _PassphraseFile = None,
    as_json: Json = False,
) -> None:
    """Prove that a backup and a copy of the store are usable, without touching the cluster.

    The command restores the backup into a temporary folder, and compares it with the store's records. It checks the
    keys, the ledger, and every data set and result, and names what it does not cover. It contacts no custodian and no
    live database. The exit status is 1 if a restore would fail or lose anything.
    """
    from keyquorum_coordinator.backup.verify import verify_backup

    with refusals(as_json), _opened(file) as source:
        place, passphrase = _store(store), _passphrase(passphrase_file, is_new=False)
        verified = verify_backup(source, passphrase, place, now=int(time.time()), reads_ciphertext=not quick)
    about, problems = verified.about, verified.problems
    counts = {name: verified.counts[name] for name in ("records", "data_sets", "results")}
    if as_json:
        facts = {"usable": not problems, "name": about.name, "cluster": about.cluster, "made_at": about.made_at}
        facts |= {"ledger_size": verified.ledger_size, **counts}
        typer.echo(json.dumps(facts | {"problems": problems, "not_covered": verified.not_covered}))
    else:
        verdict = "A restore would lose data:" if problems else "The backup and the store are usable."
        lines = [verdict, *(f"  {problem}" for problem in problems[:_SHOWN_PROBLEMS])]
        if len(problems) > _SHOWN_PROBLEMS:
            lines.append(f"  and {len(problems) - _SHOWN_PROBLEMS:,} more, which --json lists")
        lines += [
            f"backup: coordinator {about.name} of {about.cluster}, from {moment(about.made_at)}",
            f"ledger: {verified.ledger_size:,} entries. Custodians supply the later ones",
            "store:  " + ", ".join(f"{name.replace('_', ' ')}: {count:,}" for name, count in counts.items()),
            "This rehearsal does not cover:",
            *(f"  {text}" for text in verified.not_covered),
        ]
        echo("\n".join(map(printable, lines)))
    if problems:
        raise typer.Exit(1)


def restore(
    file: Annotated[Path, typer.Argument(help="A file that `backup` wrote.")],
    directory: Directory,
    store: Annotated[
        str,
        typer.Option(
            help="The URL or folder where the store is now. It becomes the live store, so do not give your only copy."
            " Default: as in the backup."
        ),
    ] = "",
    database: Annotated[
        str, typer.Option(help="postgresql+psycopg://USER@HOST/NAME for jobs and ledger. Default: as in the backup.")
    ] = "",
    anyway: Annotated[bool, typer.Option("--anyway", help="Restore although the store is lost.")] = False,
    passphrase_file: _PassphraseFile = None,
    as_json: Json = False,
) -> None:
    """Restore a coordinator's folder and databases from a backup. Then start it with `serve`.

    Any data that has survived is kept. The coordinator fetches everything newer than the backup from its store and from
    the custodians. It takes over from the old coordinator, unless that one is still running. The command is safe to run
    again.
    """
    from keyquorum_coordinator.backup.restore import Places, restore_backup
    from keyquorum_coordinator.server.lock import lock_new_folder

    with refusals(as_json):
        places = Places(_store(store), _place(database, "--database"))
        with _opened(file) as source:
            passphrase = _passphrase(passphrase_file, is_new=False)
            with lock_new_folder(directory):
                done = restore_backup(source, passphrase, directory.absolute(), places, anyway=anyway)
        about = done.about
        if as_json:
            facts = {"name": about.name, "cluster": about.cluster, "made_at": about.made_at}
            typer.echo(json.dumps(facts | {"folder_at": done.folder_at, "restored": done.restored, "kept": done.kept}))
            return
        echo(printable(f"Restored coordinator {about.name} of {about.cluster}, from {moment(about.made_at)}."))
        if done.folder_at > about.made_at:
            echo(f"Its keys, roster and board are those of {moment(done.folder_at)}, from the store.")
        if done.folder_at:
            echo(f"If you withdrew TLS certificates after {moment(done.folder_at)}, withdraw them again.")
        if done.kept:
            echo(f"These have survived, and were kept: {', '.join(done.kept)}.")
        if places.store:
            echo(printable(f"{places.store} is now its live store, which it changes. Keep another copy."))
        echo("Make sure that the old coordinator is off, and that its address leads here. Then run:")
        echo(f"  keyquorum-coordinator serve --dir {directory}")


def take_over(directory: Directory, as_json: Json = False) -> None:
    """Make this coordinator replace the one that the custodians serve, even if that one is running.

    Use it if `status` says `standby`, and this is the coordinator that should run. It takes over as soon as it runs and
    reaches enough custodians. They refuse every coordinator with other databases from then on.
    """
    from keyquorum_coordinator.config import load_config
    from keyquorum_coordinator.ledger.restoring.takeover_request import TakeoverRequest, request_takeover

    with refusals(as_json):
        config = load_config(directory)
        request_takeover(config.directory, TakeoverRequest.ORDERED)
        if as_json:
            typer.echo(json.dumps({"name": config.name, "cluster": config.cluster}))
            return
        echo(f"Coordinator {config.name} takes over as soon as it runs and reaches enough custodians. Check with:")
        echo(f"  keyquorum-coordinator status --dir {directory}")


def _opened(file: Path) -> BinaryIO:
    try:
        return file.open("rb")
    except OSError as error:
        raise RefusedError(Reason.NOT_FOUND, f"can't read {file}", actual=error.strerror) from None


def _store(text: str) -> str:
    from keyquorum_coordinator.cli.store_option import existing_store

    return existing_store(_place(text, "--store", may_be_path=True))


def _place(text: str, option: str, *, may_be_path: bool = False) -> str:
    if text and may_be_path and "://" not in text:
        text = str(Path(text).absolute())
    elif text and "://" not in text:
        raise MalformedError(Reason.MALFORMED, f"bad {option}", expected="a URL")
    if re.search(r'["\\\x00-\x1f\x7f]', text):
        raise MalformedError(Reason.MALFORMED, f"bad {option}", expected="no quotes or backslashes")
    return text


def _passphrase(file: Path | None, *, is_new: bool) -> str:
    if file is not None:
        return read_bytes(file, "the passphrase", 4096).decode(errors="replace").removesuffix("\n")
    if _VARIABLE in os.environ:
        return os.environ[_VARIABLE]
    if not sys.stdin.isatty():
        step = f"Give --passphrase-file, or set {_VARIABLE}."
        raise RefusedError(Reason.PASSPHRASE, "the backup's passphrase is missing", next_step=step)
    return str(typer.prompt("The backup's passphrase", hide_input=True, confirmation_prompt=is_new, err=True))

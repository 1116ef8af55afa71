"""``keyquorum-coordinator ledger``: creates a log, shows its status, verifies it, restores and continues it."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum_coordinator.cli.options import Directory, Json
from keyquorum_core.times import moment
from keyquorum_runtime.terminal.refusals import refusals
from keyquorum_runtime.terminal.wrapping import echo

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

    from keyquorum_core.ledger.log_keys import SignedCheckpoint


def init(directory: Directory, as_json: Json = False) -> None:
    """Create an empty log where coordinator.toml says, with the keys in log_key. Refused if a log exists."""
    from keyquorum_coordinator.config import load_config
    from keyquorum_coordinator.ledger.setup import create_ledger
    from keyquorum_coordinator.ledger.signing_key import load_log_key

    with refusals(as_json):
        config = load_config(directory)
        signer = load_log_key(config.path(config.log_key))
        create_ledger(config, signer, now=int(time.time()))
        made = {"origin": signer.origin, "log_key": signer.keys.encode()}
        typer.echo(json.dumps(made) if as_json else f"created empty log {made['origin']}\n  {made['log_key']}")


def status(directory: Directory, as_json: Json = False) -> None:
    """Show the latest checkpoints, how many leaves are not yet in tiles, and what is missing. Works while the
    coordinator runs."""
    from keyquorum_coordinator.config import load_config
    from keyquorum_coordinator.ledger.restoring.newest_file import read_newest
    from keyquorum_coordinator.ledger.setup import open_log

    with refusals(as_json):
        config = load_config(directory)
        log = open_log(config, unconfirmed=True)
        latest, witnessed, unsealed, gap = log.latest, log.witnessed, log.unsealed, log.gap
        newest = read_newest(config.directory, log.keys)
        missing = newest.checkpoint.size - log.size if newest is not None and not log.agrees(newest) else 0
        log.close()
        found = {
            "origin": latest.checkpoint.origin,
            "size": latest.checkpoint.size,
            "root": latest.checkpoint.root.hex(),
            "signed_at": latest.signed_at,
            "witnessed_size": witnessed.checkpoint.size if witnessed is not None else None,
            "witnessed_by": _cosigners(witnessed),
            "waiting_for_tiles": unsealed,
            "problem": gap.as_dict() if gap is not None else None,
            "newest_size": newest.checkpoint.size if newest is not None else latest.checkpoint.size,
            "newest_by": _cosigners(newest),
        }
        if as_json:
            typer.echo(json.dumps(found))
            return
        echo(f"log {found['origin']}: {found['size']} entries, root {found['root']}")
        echo(f"  signed at {moment(latest.signed_at)}; {unsealed} entries are not in tiles yet")
        if witnessed is None:
            echo("  not cosigned yet")
        else:
            echo(f"  cosigned: {found['witnessed_size']} entries, by {', '.join(_cosigners(witnessed))}")
        if newest is not None:
            what = f"{missing} entries are missing" if missing > 0 else "the histories differ"
            accepted = f"accepted {newest.checkpoint.size} entries"
            echo(f"  THIS LOG IS NOT THE NEWEST: {', '.join(_cosigners(newest)) or 'custodians'} {accepted}; {what}")
        if gap is not None:
            echo(f"  {gap}")
        if newest is not None or gap is not None:
            echo("  The coordinator writes nothing. Follow docs/guides/coordinator/ledger.md.")


def _cosigners(signed: SignedCheckpoint | None) -> list[str]:
    by = {line.name for line in signed.note.signatures} - {signed.checkpoint.origin} if signed is not None else set()
    return sorted(by)


def verify(directory: Directory, as_json: Json = False) -> None:
    """Hash all stored leaves again, and compare all tiles and the latest root. Works while the coordinator runs."""
    from rich.console import Console
    from rich.progress import Progress

    from keyquorum_coordinator.config import load_config
    from keyquorum_coordinator.ledger.setup import verify_log

    with refusals(as_json), Progress(console=Console(stderr=True), disable=as_json, transient=True) as bar:
        task = bar.add_task("entries", total=None)
        signed = verify_log(
            load_config(directory), lambda done, total: bar.update(task, completed=done, total=max(total, 1))
        )
        size, root = signed.checkpoint.size, signed.checkpoint.root.hex()
        if as_json:
            typer.echo(json.dumps({"verified": True, "size": size, "root": root}))
        else:
            echo(f"verified: all {size} entries and their tiles match the latest checkpoint, root {root}")


def contents(
    directory: Directory,
    out: Annotated[Path, typer.Option(help="Folder for the documents. It is created if it is missing.")],
    as_json: Json = False,
) -> None:
    """Copy the signed documents of all changes into a folder, for an auditor. Works while the coordinator runs.

    They hold no keys, but they are not public: they name owners, data sets and grants.
    """
    from sqlalchemy import select

    from keyquorum_coordinator.config import load_config
    from keyquorum_coordinator.storage.change_table import ChangeRow
    from keyquorum_coordinator.storage.database import Database
    from keyquorum_coordinator.storage.engine import make_engine
    from keyquorum_core.errors import Reason, UnavailableError

    def copy(session: Session) -> int:
        count = 0
        for row in session.scalars(select(ChangeRow).execution_options(yield_per=16)):
            path = out / f"{row.content_sha256}.json"
            path.touch(mode=0o600)
            path.write_bytes(row.content)
            count += 1
        return count

    with refusals(as_json):
        database = Database(make_engine(load_config(directory).database_url))
        try:
            out.mkdir(mode=0o700, parents=True, exist_ok=True)
            count = database.run_read(copy)
        except OSError as error:
            raise UnavailableError(Reason.STORAGE, f"{out} can't be written", actual=error.strerror or "") from error
        finally:
            database.close()
        typer.echo(json.dumps({"documents": count}) if as_json else f"wrote {count} documents to {out}")


def restore(
    directory: Directory,
    checkpoint: Annotated[
        Path | None,
        typer.Option(
            help="The newest signed checkpoint that any client or custodian has, for a lost ledger_checkpoint."
        ),
    ] = None,
    copy: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="COPY",
            help="An auditor's copy with the missing entries: a folder that `keyquorum ledger export` wrote, or the URL"
            " of a log.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Restore a lost checkpoint or missing ledger entries.

    They must be signed by this ledger and match the stored entries. --from also works while the coordinator is running
    and waiting for the entries.
    """
    from keyquorum_coordinator.config import load_config
    from keyquorum_coordinator.ledger.outbox import find_request_ids
    from keyquorum_coordinator.ledger.setup import restore_checkpoint, restore_entries
    from keyquorum_coordinator.storage.database import Database
    from keyquorum_coordinator.storage.engine import make_engine
    from keyquorum_core.ledger.notes import MAX_NOTE
    from keyquorum_runtime.disk.files import read_bytes

    if (checkpoint is None) == (copy is None):
        raise typer.BadParameter("give either --checkpoint or --from")
    with refusals(as_json):
        config, added = load_config(directory), 0
        if copy is not None:
            jobs = Database(make_engine(config.database_url))
            try:
                signed, added = restore_entries(config, copy, lambda leaves: find_request_ids(jobs, leaves))
            finally:
                jobs.close()
        elif checkpoint is not None:
            signed = restore_checkpoint(config, read_bytes(checkpoint, "the checkpoint", MAX_NOTE))
        size, root = signed.checkpoint.size, signed.checkpoint.root.hex()
        if as_json:
            typer.echo(json.dumps({"size": size, "root": root, "added": added}))
        else:
            echo(f"checkpoint of {size} entries, root {root}; added {added} entries")


def continue_(
    directory: Directory,
    origin: Annotated[
        str, typer.Option(help="The new log's name. Empty: the old one with the next number.", show_default=False)
    ] = "",
    database: Annotated[
        str,
        typer.Option(help="URL of an empty database for the new log. Needed if ledger_database is a URL."),
    ] = "",
    checkpoint: Annotated[
        Path | None, typer.Option(help="The old log's newest checkpoint, if you have a newer one than the custodians.")
    ] = None,
    anyway: Annotated[bool, typer.Option("--anyway", help="Continue even if the old log has lost no entries.")] = False,
    from_custodians: Annotated[
        bool,
        typer.Option(
            "--from-custodians",
            help="Take all changes from the custodians, because this log is forked or they refuse it.",
        ),
    ] = False,
    as_json: Json = False,
) -> None:
    """Create a successor ledger after entries were lost permanently. Stop the coordinator first.

    The old ledger's files are not changed. The custodians accept the successor once the operators have signed a roster
    that names it.
    """
    from keyquorum_coordinator import migrations
    from keyquorum_coordinator.config import load_config
    from keyquorum_coordinator.ledger.restoring.successor_ledger import continue_log
    from keyquorum_coordinator.ledger.signing_key import LOG_VKEY
    from keyquorum_coordinator.server import lock_folder
    from keyquorum_coordinator.storage.database import Database
    from keyquorum_coordinator.storage.engine import make_engine
    from keyquorum_core.ledger.notes import MAX_NOTE
    from keyquorum_runtime.disk.files import read_bytes

    with refusals(as_json):
        config = load_config(directory)
        note = read_bytes(checkpoint, "the checkpoint", MAX_NOTE) if checkpoint is not None else b""
        with lock_folder(config.directory):
            jobs = Database(make_engine(config.database_url))
            try:
                # The database can be empty, or from a backup that an older release made.
                migrations.upgrade(jobs.engine)
                made = continue_log(
                    config,
                    jobs,
                    now=int(time.time()),
                    origin=origin,
                    database=database,
                    checkpoint=note,
                    anyway=anyway,
                    from_custodians=from_custodians,
                )
            finally:
                jobs.close()
        vkey = config.path(LOG_VKEY)
        if as_json:
            facts = {
                "origin": made.keys.origin,
                "log_key": made.keys.encode(),
                "log_vkey": str(vkey),
                "size": made.leaves,
                "continues": made.last.checkpoint.origin,
                "continues_at": made.last.checkpoint.size,
            }
            typer.echo(json.dumps(facts))
            return
        echo(f"log {made.keys.origin} continues {made.last.checkpoint.origin} after its")
        echo(f"  {made.last.checkpoint.size} entries, root {made.last.checkpoint.root.hex()}")
        echo("Now the operators sign a roster that names it:")
        echo(f"  keyquorum roster change roster.json --log-key {vkey} --operator-key … --out next.json")
        echo("Install it at the custodians and here, then start the coordinator.")

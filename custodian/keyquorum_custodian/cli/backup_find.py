"""``keyquorum-custodian backup find`` and ``backup deleted``."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keyquorum_core.errors import printable
from keyquorum_core.times import iso
from keyquorum_custodian.cli.options import Directory, Json
from keyquorum_runtime.terminal.refusals import refusals

if TYPE_CHECKING:
    from keyquorum_core.backup.file import BackupStatement


def find_backup(
    places: Annotated[
        list[Path] | None, typer.Argument(metavar="[FOLDER]...", help="Folders with backups, or single backup files.")
    ] = None,
    key: Annotated[str, typer.Option(help="Find only backups that contain seeds of this key.")] = "",
    epoch: Annotated[int, typer.Option(min=0, help="With --key: find only this epoch. 0 means all epochs.")] = 0,
    directory: Annotated[
        Path | None,
        typer.Option(
            "--dir",
            help="The custodian's folder. With it, the running custodian's own record of backups is searched, too.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Find the backups that contain an epoch's seeds, so that you can delete them after the epoch is destroyed.

    With --dir and without --key, the command finds the backups with seeds of
    destroyed epochs. You need no recipient's key. The exit status is 1 if a
    backup cannot be read, because it may contain any epoch. Make a new backup
    before you delete any.
    """
    import asyncio

    from keyquorum_custodian.operator.find_backups import Recorded, fetch_record, find_backups

    if not places and directory is None:
        raise typer.BadParameter("name a folder, or use --dir", param_hint="FOLDER")
    if epoch and not key:
        raise typer.BadParameter("can only be used with --key", param_hint="--epoch")
    with refusals(as_json):
        record = asyncio.run(fetch_record(directory)) if directory is not None else Recorded()

        def wanted(epochs: Iterable[tuple[str, int]]) -> list[dict[str, Any]]:
            return [
                {"key_id": name, "epoch": number}
                for name, number in epochs
                if (name == key and epoch in (0, number))
                or (not key and (directory is None or (name, number) in record.destroyed))
            ]

        found, problems = find_backups(places or (), record.backups)
        here = {each.statement.backup_id for each in found}
        files = [{"file": str(each.path), **about(each.statement), "epochs": wanted(each.epochs)} for each in found]
        elsewhere = [
            {
                "backup_id": each.backup_id,
                "sequence": each.sequence,
                "created_at": each.made_at,
                "epochs": wanted(each.epochs),
            }
            for each in record.backups
            if each.backup_id not in here
        ]
        out = {
            "files": [each for each in files if each["epochs"]],
            "elsewhere": [each for each in elsewhere if each["epochs"]],
            "unlisted": record.unlisted,
            "unreadable": [{"file": str(path), "problem": problem} for path, problem in problems.items()],
        }
        typer.echo(json.dumps(out) if as_json else printable(_found_text(out)))
    if problems:
        raise typer.Exit(1)


def backup_deleted(
    directory: Directory,
    backup_ids: Annotated[
        list[str] | None, typer.Argument(metavar="[ID]...", help="IDs of backups whose copies are all deleted.")
    ] = None,
    up_to: Annotated[int, typer.Option(min=0, help="Also report all backups up to this number as deleted.")] = 0,
    as_json: Json = False,
) -> None:
    """Tell the running custodian that you deleted all copies of some backups. It then stops warning about them."""
    import asyncio

    from keyquorum_custodian.operator.find_backups import forget

    if not backup_ids and not up_to:
        raise typer.BadParameter("name backups, or use --up-to", param_hint="ID")
    with refusals(as_json):
        forgotten = asyncio.run(forget(directory, backup_ids or [], up_to))
        typer.echo(
            json.dumps({"forgotten": forgotten})
            if as_json
            else f"Backups removed from the custodian's record: {forgotten}"
        )


def about(statement: BackupStatement) -> dict[str, Any]:
    """The members that identify a backup in ``--json`` output."""
    return {
        "backup_id": statement.backup_id,
        "sequence": statement.sequence,
        "cluster": statement.cluster,
        "custodian": statement.custodian,
        "created_at": statement.created_at,
    }


def _found_text(found: dict[str, Any]) -> str:
    lines = []
    for each in [*found["files"], *found["elsewhere"]]:
        made = iso(each["created_at"])
        whose = f" of {each['custodian']} in {each['cluster']}" if "custodian" in each else ""
        lines.append(each.get("file", "recorded, but not in these folders"))
        lines.append(f"  backup {each['backup_id']}, number {each['sequence']}{whose}, made {made}")
        lines += [f"  contains the seeds of {epoch['key_id']} epoch {epoch['epoch']}" for epoch in each["epochs"]]
    lines = lines or ["None of the backups found contains these seeds."]
    if found["files"] or found["elsewhere"]:
        lines.append("Before you delete these, make a new backup: they may be the only ones with the epochs in use.")
    if found["unlisted"]:
        lines.append(
            f"The custodian has no record of the backups up to number {found['unlisted']}."
            " Search all places where you keep backups."
        )
    lines += [
        f"{each['file']}\n  cannot be read, so it may contain any epoch: {each['problem']}"
        for each in found["unreadable"]
    ]
    return "\n".join(lines)

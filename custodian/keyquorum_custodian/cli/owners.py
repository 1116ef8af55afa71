"""``keyquorum-custodian owner``: the owners whose jobs this custodian accepts."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from keyquorum_core.errors import printable
from keyquorum_custodian.cli.options import Directory, Json
from keyquorum_runtime.terminal.refusals import refusals
from keyquorum_runtime.terminal.wrapping import echo


def owner_add(
    file: Annotated[Path, typer.Argument(help="The owner's public identity, NAME.pub.json.")],
    directory: Directory,
    canary: Annotated[
        bool, typer.Option("--canary", help="This owner is for drills. It gets canary keys and no others.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Accept an owner's manifests. A running custodian reads the new list without a restart."""
    from keyquorum_core.joining.documents import MEMBERS, listed_owners
    from keyquorum_custodian.config import load_config
    from keyquorum_custodian.trust.holders import RequestIdentities
    from keyquorum_custodian.trust.owners import add_owner
    from keyquorum_custodian.trust.review import DocumentReview
    from keyquorum_runtime.disk.files import read_bytes

    with refusals(as_json):
        config = load_config(directory)
        public = read_bytes(file, "the owner's public identity")
        name, identity = add_owner(config.path(config.owners), public, canary=canary)
        notes = RequestIdentities(config.directory)
        if (members := DocumentReview(config).installed(MEMBERS)) is not None:
            listed = dict(listed_owners(members.body)).get(name, "")
            notes.note_added(name, members.digest, listed, identity.fingerprint)
        notes.announce(name, identity.fingerprint)
        if as_json:
            typer.echo(json.dumps({"owner": name, "fingerprint": identity.fingerprint, "canary": canary}))
        else:
            drills = ", for drills only" if canary else ""
            echo(f"Added owner {name} with fingerprint {identity.fingerprint}{drills}")


def owner_list(directory: Directory, as_json: Json = False) -> None:
    """List the owners whose manifests this custodian accepts.

    The running custodian says which owners were removed, revoked or transferred. They are listed separately.
    """
    import asyncio

    from keyquorum_custodian.config import load_config
    from keyquorum_custodian.operator.client import fetch_refused_owners
    from keyquorum_custodian.trust.owners import OwnerFolder

    with refusals(as_json):
        config = load_config(directory)
        files = OwnerFolder(config.path(config.owners))
        rows = [
            {"owner": name, "fingerprint": identity.fingerprint, "canary": files.for_drills(name)}
            for name, identity in sorted(files.in_files().items())
        ]
    reasons = asyncio.run(fetch_refused_owners(directory))
    refused = reasons or {}
    accepted = [row for row in rows if row["owner"] not in refused]
    former = [row | {"reason": refused[str(row["owner"])]} for row in rows if row["owner"] in refused]
    if as_json:
        typer.echo(json.dumps({"owners": accepted, "former_owners": former, "checked": reasons is not None}))
        return
    for row in accepted:
        echo(f"{row['owner']}  {row['fingerprint']}{'  for drills only' if row['canary'] else ''}")
    if former:
        echo("\nNo longer accepted:")
    for row in former:
        echo(f"{row['owner']}  {row['fingerprint']}  {printable(str(row['reason']))}")
    if reasons is None:
        echo("The custodian is not running or is sealed, so this list may include former owners.", err=True)

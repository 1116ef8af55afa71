"""``keyquorum-custodian owner``: the owners whose jobs this custodian accepts."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from keyquorum_custodian.cli.options import Directory, Json
from keyquorum_runtime.terminal.refusals import refusals

__all__ = ["owner_add", "owner_list"]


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
            typer.echo(f"Added owner {name} with fingerprint {identity.fingerprint}{drills}")


def owner_list(directory: Directory, as_json: Json = False) -> None:
    """List the owners whose manifests this custodian accepts."""
    from keyquorum_custodian.config import load_config
    from keyquorum_custodian.trust.owners import Owners

    with refusals(as_json):
        config = load_config(directory)
        known = Owners(config.path(config.owners))
        owners = known.all()
        if as_json:
            listed = [
                {"owner": name, "fingerprint": owners[name].fingerprint, "canary": known.for_drills(name)}
                for name in sorted(owners)
            ]
            typer.echo(json.dumps({"owners": listed}))
        for name in () if as_json else sorted(owners):
            drills = "  for drills only" if known.for_drills(name) else ""
            typer.echo(f"{name}  {owners[name].fingerprint}{drills}")

"""The option ``--dry-run`` of the commands that send a folder."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output

if TYPE_CHECKING:
    from keyquorum.cluster.files.own_keys import ProfileKeys
    from keyquorum.jobs.folders.selection.select import FileSelection

DryRunOption = Annotated[
    bool, typer.Option("--dry-run", help="Only list the files that would be sent, and those that would be left out.")
]


def own_keys_of(profile: Path | None) -> ProfileKeys:
    """A dry run needs no profile, no passphrase and no network."""
    from keyquorum.cluster.files.own_keys import ProfileKeys
    from keyquorum.cluster.profile import load_profile

    return ProfileKeys() if profile is None else ProfileKeys.of(load_profile(profile, expired=True))


def show_job(folder: Path, own_keys: ProfileKeys, *, as_json: bool) -> None:
    from keyquorum.jobs.folders.folder import select_job_files

    show(select_job_files(folder, own_keys)[1], as_json=as_json)


def show_service(folder: Path, own_keys: ProfileKeys, *, as_json: bool) -> None:
    from keyquorum.services.folder import select_service_files

    show(select_service_files(folder, own_keys), as_json=as_json)


def show(selection: FileSelection, *, as_json: bool) -> None:
    if as_json:
        sent = [{"name": file.name, "size": file.size} for file in selection.sent]
        left_out = [{"name": entry.name, "reason": entry.reason} for entry in selection.left_out]
        output.emit({"sent": sent, "left_out": left_out})
        return
    for file in selection.sent:
        output.detail(f"send       {file.name} ({file.size:,} bytes)")
    for entry in selection.left_out:
        output.detail(f"leave out  {entry.name} ({entry.reason})")

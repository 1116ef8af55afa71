"""``keyquorum data push | list | pull | remove``: sealed data sets in the coordinator's store."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum.cli.ui.bars import bars
from keyquorum.cli.ui.lists import words
from keyquorum.data.concurrency import in_threads
from keyquorum_core.encoding.names import SHA256_HEX
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError

if TYPE_CHECKING:
    from keyquorum.cluster.progress import ProgressCallback
    from keyquorum.data.store import DataSet
    from keyquorum.sync import Client


_Name = Annotated[str, typer.Argument(metavar="NAME", help="The data set's name, NAME@N or digest.")]
_Connections = Annotated[int, typer.Option(min=1, max=64, help="How many blocks of 8 MiB to move at the same time.")]


def push(
    file: Annotated[
        Path,
        typer.Argument(
            help="A file that `keyquorum seal` made. With --name, a plain file, a folder or hf://OWNER/MODEL@REVISION."
        ),
    ],
    more: Annotated[list[Path] | None, typer.Argument(metavar="[FILE]...", help="Further sealed files.")] = None,
    name: Annotated[
        str | None, typer.Option(help="Encrypt FILE while uploading it, as the data set with this name.")
    ] = None,
    new_version: Annotated[
        bool, typer.Option("--new-version", help="If the name is in use, add a version, and keep the earlier ones.")
    ] = False,
    key: Annotated[str | None, typer.Option(help="With --name: id of the cluster's key.")] = None,
    classification: Annotated[str | None, typer.Option(help="With --name: classification of the data.")] = None,
    regions: Annotated[
        list[str] | None, typer.Option("--region", help="With --name: where workers may decrypt it.")
    ] = None,
    purposes: Annotated[
        list[str] | None, typer.Option("--purpose", help="With --name: the purposes that jobs may have.")
    ] = None,
    export_control: Annotated[str | None, typer.Option(help="With --name: export control class of the data.")] = None,
    include: Annotated[
        list[str] | None, typer.Option(metavar="GLOB", help="With hf://: download only these files. Repeatable.")
    ] = None,
    verify: Annotated[
        bool, typer.Option("--verify", help="Also read every block back, and replace blocks that differ in the store.")
    ] = False,
    connections: _Connections = 8,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Upload encrypted data sets, so that jobs can use them.

    With --name, a plain file or a folder is encrypted on the way, with no copy on disk. A new name needs --key and
    --classification, and has no limits on regions and purposes unless you set them. A new version takes the labels that
    you leave out from the newest one.

    If an upload is interrupted, run the command again. It sends only the missing parts, and makes no second version.

    With --json, one file gives the data set's object, and several files give the lists `pushed` and `failed`.

    If a restored ledger has lost an earlier push, give the stored data set's digest instead of the file.
    """
    if more and name is not None:
        raise typer.BadParameter("a data set is one file or one folder", param_hint="--name")
    with output.client_of(profile, passphrase_file) as client, bars() as report:
        upload = partial(
            client.data_push,
            name=name,
            key=key,
            classification=classification,
            export_control=export_control,
            regions=words(regions) if regions else None,
            purposes=words(purposes) if purposes else None,
            include=include,
            new_version=new_version,
            connections=connections,
            verify=verify,
        )
        if more:
            outcomes = _push_several(upload, [file, *more], report)
        else:
            found = upload(file, progress=report)
    if more:
        _show_pushes(outcomes, as_json)
    else:
        show_data_set(found, as_json)


def _push_several(
    upload: Callable[..., DataSet], files: Sequence[Path], report: ProgressCallback
) -> dict[Path, DataSet | KeyquorumError]:
    """Small files share their round trips. A large one fills the link by itself, so those take turns."""
    from keyquorum_core.datasets.body import BLOCK_BYTES

    large_upload = threading.Lock()
    unlock_failures: list[KeyquorumError] = []

    def upload_unless_locked(path: Path, **options: ProgressCallback) -> DataSet:
        if unlock_failures:  # another attempt would ask for the passphrase again
            raise unlock_failures[0]
        try:
            return upload(path, **options)
        except KeyquorumError as error:
            if error.reason is Reason.PASSPHRASE:
                unlock_failures.append(error)
            raise

    def push_one(path: Path) -> DataSet:
        if not os.path.isfile(path) or os.path.getsize(path) <= BLOCK_BYTES:
            return upload_unless_locked(path)
        with large_upload:
            return upload_unless_locked(path, progress=lambda progress: report(replace(progress, part=path.name)))

    outcomes = dict(in_threads(push_one, list(dict.fromkeys(files))))
    if unlock_failures and all(isinstance(outcome, KeyquorumError) for outcome in outcomes.values()):
        raise unlock_failures[0]
    return outcomes


def _show_pushes(outcomes: Mapping[Path, DataSet | KeyquorumError], as_json: bool) -> None:
    failed = {path: outcome for path, outcome in outcomes.items() if isinstance(outcome, KeyquorumError)}
    pushed = {path: outcome for path, outcome in outcomes.items() if not isinstance(outcome, KeyquorumError)}
    if as_json:
        output.emit(
            {
                "pushed": [stored.as_dict() | {"file": str(path)} for path, stored in pushed.items()],
                "failed": [{"file": str(path), "error": error.as_dict()} for path, error in failed.items()],
            }
        )
    else:
        if pushed:
            _show_list(list(pushed.values()), as_json=False)
        for path, error in failed.items():
            output.note(f"{path} was not pushed: {error.for_people()}")
    if failed:
        raise typer.Exit(1)


def list_data_sets(
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """List your stored data sets, with all their versions."""
    with output.client_of(profile, passphrase_file) as client:
        _show_list(client.data_sets(), as_json)


def pull(
    name: _Name,
    out: Annotated[Path, typer.Argument(help="The sealed file to write. It must not exist yet.")],
    connections: _Connections = 8,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Download a stored data set, which stays encrypted.

    If the download is interrupted, run the command again, and it continues where it stopped.
    """
    with output.client_of(profile, passphrase_file) as client, bars() as report:
        found = client.data_pull(name, out, connections=connections, progress=report)
    show_data_set(found, as_json)


def remove(
    name: _Name,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Delete it although others need it. They will fail.")] = False,
    all_versions: Annotated[bool, typer.Option("--all-versions", help="Delete every version of NAME.")] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Delete a data set from the store.

    If the name has several versions, give NAME@N or --all-versions.

    Without --force, this is refused while a service, an unfinished job or a grant needs it.
    """
    if not yes:
        if not sys.stdin.isatty():
            raise RefusedError(
                Reason.APPROVAL, "there is no terminal to ask for confirmation", next_step="Use --yes to confirm"
            )
        output.note("Without a sealed file of your own, the data is lost. Keep that file's epoch with `data register`.")
        typer.confirm(f"Delete {'all versions of ' * all_versions}{name} from the store?", abort=True, err=True)
    with output.client_of(profile, passphrase_file) as client:
        found = client.data_remove(name, force=force, end_grants=force, all_versions=all_versions)
    if as_json:
        output.emit({"removed": found.as_dict()})
    else:
        output.line(f"Removed {found.reference if found.version else found.name}.")


def is_stored(argument: Path, profile: Path | None) -> bool:
    """Whether an argument names a stored data set instead of a file. Data sets are often named after their folders."""
    if profile is None or len(argument.parts) != 1 or argument.suffix in (".kqs", ".kqd"):
        return False
    return not argument.is_file()


def rewrap_stored(client: Client, key: str, epoch: int, to_epoch: int | None, as_json: bool) -> None:
    """Rewraps the stored data sets under one epoch of a key, or with ``epoch`` 0 under all earlier ones."""
    from keyquorum.data.formats.epochs import warn_of_earlier_rule
    from keyquorum.data.store import labels_of

    record = client.key(key, to_epoch)
    record.require_confirmed()
    warn_of_earlier_rule(record, client.profile.quorum)
    target = record.epoch
    all_keys = client.data_sets()
    labels = labels_of(all_keys)
    listed = [each for each in all_keys if each.key_id == key and not each.earlier_identity]
    due = [stored for stored in listed if stored.epoch < target and epoch in (0, stored.epoch)]

    def rewrap(stored: DataSet) -> tuple[str, DataSet]:
        return _confirmed_name(client, stored, labels[stored.digest]), client.data_rewrap(
            stored.digest, to_epoch=target
        )

    done, failed = [], []
    for stored, outcome in in_threads(rewrap, due):
        if isinstance(outcome, KeyquorumError):
            failed.append({"name": stored.name, "error": outcome.as_dict()})
            output.note(f"{labels[stored.digest]}: {outcome.for_people()}")
        else:
            what, moved = outcome
            done.append({**moved.as_dict(), "complete": stored.complete, "version": stored.version})
            output.note(f"{what} is now under epoch {target}")
    if as_json:
        output.emit({"rewrapped": done, "failed": failed, "listed_by_coordinator": [each.name for each in listed]})
    else:
        output.line(f"Stored data sets: {len(done)} rewrapped, {len(failed)} failed.")
        output.line(f"The coordinator lists {len(listed)} under key {key}. It can leave some out.")
    if failed:
        raise typer.Exit(1)


def _confirmed_name(client: Client, listed: DataSet, label: str) -> str:
    """What to call a listed data set. It has its name only if a quorum confirms that. Raises ``DIGEST``."""
    if not listed.complete:
        return f"the unfinished upload {listed.digest}"
    if SHA256_HEX.fullmatch(listed.name):  # it would be looked up as a digest
        return f"data set {listed.digest}"
    meant = client.data_set(label)
    # The coordinator could list a removed data set, and leave the present one under a stolen epoch.
    if not meant.complete or meant.digest != listed.digest:
        raise RefusedError(
            Reason.DIGEST,
            "the coordinator lists a data set that does not have this name",
            actual=listed.digest,
            next_step=f"Run `keyquorum data rewrap {label}`. If you no longer need the listed data set, run"
            f" `keyquorum data remove {listed.digest}`. To keep it, first pull it by that digest and rewrap the file.",
        )
    return label


def show_data_set(found: DataSet, as_json: bool) -> None:
    """Prints one data set, for scripts or people."""
    if as_json:
        output.emit(found.as_dict())
        return
    rows = (
        ("name", found.name),
        *([("version", found.version)] if found.version else []),
        ("digest", found.digest),
        ("sealed to", f"{found.key_id} epoch {found.epoch}"),
        ("size", f"{found.size:,} bytes"),
        ("classification", ", ".join(filter(None, (found.classification, found.export_control)))),
        ("regions", ", ".join(found.regions) or "any"),
        ("purposes", ", ".join(found.purposes) or "any"),
        *([("prepared", "yes, with a signed statement")] if found.prepared else []),
        *([("made by job", found.job)] if found.job else []),
        ("pushed", _pushed(found)),
    )
    output.table("", ("", ""), rows)


def _show_list(found: Sequence[DataSet], as_json: bool) -> None:
    from rich.filesize import decimal

    if as_json:
        output.emit({"data_sets": [each.as_dict() for each in found]})
    elif found:
        rows = [
            (
                each.name,
                each.version or "-",
                decimal(each.size),
                each.key_id,
                each.epoch,
                each.classification,
                _pushed(each),
            )
            for each in found
        ]
        output.table("", ("name", "version", "size", "key", "epoch", "classification", "pushed"), rows)
        for each in (each for each in found if each.earlier_identity):
            output.note(
                f"{each.name} is of the earlier identity {each.earlier_identity[:16]}, so you cannot decrypt it."
                f" To delete it: keyquorum data remove {each.digest}"
            )
    else:
        output.line("No data sets.")


def _pushed(found: DataSet) -> str:
    if found.earlier_identity:
        return "by an earlier identity"
    return output.when(found.created_at) if found.complete else "INCOMPLETE: push it again"

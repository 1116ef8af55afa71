"""``keyquorum data``: encrypts files for storage. Only a quorum of custodians can release their keys."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.commands.data import store
from keyquorum.cli.ui import output, pipes, shorthand
from keyquorum.cli.ui.bars import bars
from keyquorum_core.errors import KeyquorumError

if TYPE_CHECKING:
    from keyquorum.data.file import DataFile


OutArgument = Annotated[Path, typer.Argument(metavar="OUT", help="A new file to write, or - for standard output.")]
DataArgument = Annotated[Path, typer.Argument(metavar="FILE", help="A data set from 'seal' or 'data encrypt'.")]


def encrypt(
    source: Annotated[Path, typer.Argument(metavar="INPUT", help="The file to encrypt, or - for standard input.")],
    out: OutArgument,
    classification: Annotated[
        str, typer.Option(help="Classification of the data. The custodians' policies use it to decide.")
    ],
    key: shorthand.DefaultKeyOption = None,
    export_control: Annotated[str, typer.Option(help="Export control class of the data, if it has one.")] = "",
    name: Annotated[
        str, typer.Option(help="Name of the data set. With --data-key, also the name of that key.")
    ] = "files",
    data_key: Annotated[
        bool,
        typer.Option("--data-key", help="Use a data key, which works while a custodian is offline for a long time."),
    ] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Encrypt the file INPUT as the data set OUT.

    The command uses the key's newest epoch. If some custodians do not answer, a data key may remain unconfirmed. In
    that case, keep INPUT until `keyquorum data confirm OUT` succeeds.

    The command fails if too few custodians are online to register OUT. OUT is complete all the same, so run
    `keyquorum data register OUT` when they are back.
    """
    with output.client_of(profile, passphrase_file) as client, bars() as report:
        made = client.encrypt(
            shorthand.key_or_default(client, key),
            pipes.source(source),
            pipes.sink(out),
            classification=classification,
            export_control=export_control,
            name=name,
            data_key=data_key,
            progress=report,
        )
    _show(made, as_json, output=str(out))


def decrypt(
    source: DataArgument,
    out: OutArgument,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Decrypt the data set FILE into OUT.

    OUT is written only if all of FILE can be decrypted. Standard output may already have received part of the plaintext
    when an error occurs, so check the exit status.
    """
    with output.client_of(profile, passphrase_file) as client, bars() as report:
        found = client.decrypt(source, pipes.sink(out), progress=report)
    _show(found, as_json, output=str(out))


def rewrap(
    source: Annotated[Path | None, typer.Argument(metavar="FILE", help="A file, or a stored data set's name.")] = None,
    everything: Annotated[bool, typer.Option("--all", help="All your stored data sets under --key.")] = False,
    key: Annotated[str, typer.Option(help="With --all: id of the cluster's key.")] = "",
    epoch: Annotated[int, typer.Option(min=0, help="With --all: only those under this epoch.")] = 0,
    to_epoch: Annotated[
        int | None, typer.Option(min=1, help="The new epoch. It must be later than FILE's. Default: the newest.")
    ] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Move FILE to a later epoch of its key.

    FILE is an encrypted file or a token mapping. Do this before the old epoch is destroyed.
    """
    if (everything or key or epoch) if source else not (everything and key):
        raise typer.BadParameter("give FILE, or --all with --key. `keyquorum data migrate` moves everything")
    with output.client_of(profile, passphrase_file) as client:
        if source is None:
            store.rewrap_stored(client, key, epoch, to_epoch, as_json)
        elif store.is_stored(source, profile):
            store.show_data_set(client.data_rewrap(str(source), to_epoch=to_epoch), as_json)
        else:
            with bars() as report:
                made = client.rewrap(source, to_epoch=to_epoch, progress=report)
            _show(made, as_json, output=str(source))


def confirm(
    sources: Annotated[list[Path], typer.Argument(metavar="FILE...", help="Files that 'data encrypt' made.")],
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Confirm the data keys of files.

    A data key is not confirmed if custodians were missing when the file was encrypted. This command asks them again.
    Exit status 1 if a FILE is still not confirmed.
    """
    failed = []
    done = []
    with output.client_of(profile, passphrase_file) as client:
        for source in sources:
            try:
                with bars() as report:
                    found = client.confirm(source, progress=report)
            except KeyquorumError as error:
                failed.append({"file": str(source), "error": error.as_dict()})
                if not as_json:
                    output.note(f"{source}:")
                    output.show_error(error, as_json=False)
            else:
                done.append(found.as_dict() | {"file": str(source)})
                if not as_json:
                    output.line(f"{source} is confirmed")
    if as_json:
        output.emit({"confirmed": done, "failed": failed})
    if failed:
        raise typer.Exit(1)


def show(
    source: DataArgument,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show the header of FILE, or of the stored data set with this name.

    For a file, the command works offline, and does not verify the header.
    """
    from keyquorum.data.encryption import read_header

    if store.is_stored(source, profile):
        with output.client_of(profile, passphrase_file) as client:
            store.show_data_set(client.data_set(str(source)), as_json)
    else:
        _show(read_header(source), as_json, verified=False)


def _show(found: DataFile, as_json: bool, **more: object) -> None:
    facts = found.as_dict() | more
    if as_json:
        output.emit(facts)
        return
    facts["rewrap_before"] = output.when(found.rewrap_before)
    facts["confirmed"] = "yes" if found.confirmed else "no"
    facts["missing"] = ", ".join(found.missing) or "-"
    if found.sealed is not None:
        about = found.sealed.description
        facts |= {"regions": ", ".join(about.regions) or "any", "purposes": ", ".join(about.purposes) or "any"}
        del facts["file_id"], facts["key_check"], facts["missing"], facts["confirmed"]
    output.table("", ("", ""), list(facts.items()))
    if not found.confirmed:
        why = f": {found.doubt}" if found.doubt else ""
        output.note(
            f"warning: the data key is not confirmed{why}. If custodians gave wrong answers, this file cannot be "
            "decrypted later. Keep the original until this command succeeds: keyquorum data confirm FILE"
        )
    if found.rewrap_before:
        output.note(
            f"Epoch {found.epoch} is retired. From {output.when(found.rewrap_before)} on it can be destroyed. "
            "Before then, run: keyquorum data rewrap FILE"
        )

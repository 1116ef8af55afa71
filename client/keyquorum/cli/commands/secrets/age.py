"""``keyquorum age``: recipients and identities for age and SOPS."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from keyquorum.cli.commands.secrets.secret import ClassificationOption, ExportOption
from keyquorum.cli.ui import output, shorthand


def recipient(
    classification: ClassificationOption,
    key: shorthand.DefaultKeyOption = None,
    export_control: ExportOption = "",
    until: Annotated[
        str | None,
        typer.Option(
            "--expires",
            metavar="TIME",
            help="When it expires: a date, or a duration up to 366d. Default: with the sealing key.",
        ),
    ] = None,
    folder: Annotated[
        Path | None, typer.Option("--dir", help="Where to write its public file. Default: where the plugin finds it.")
    ] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Print an age recipient, to which anyone can encrypt offline.

    Senders also need the recipient's public file. Until the recipient expires, it encrypts to the current epoch, even
    after a rotation.
    """
    with output.client_of(profile, passphrase_file) as client:
        key = shorthand.key_or_default(client, key)
        made = client.age_recipient(key, classification=classification, export_control=export_control, until=until)
    path = made.save(folder)
    if as_json:
        facts = {each: getattr(made, each) for each in ("key_id", "epoch", "not_after", "digest", "id")}
        output.emit({"recipient": made.text, "file": str(path), **facts})
        return
    output.note(f"wrote {path}: key {key} epoch {made.epoch}, expires {output.when(made.not_after)}")
    output.line(made.text)


def identity(profile: output.ProfileOption = None, as_json: output.JsonOption = False) -> None:
    """Print an age identity that decrypts through the custodians.

    The identity only names your profile, and contains no secret.
    """
    from keyquorum.secrets.age.plugin import identity_of

    text = identity_of("" if profile is None else str(profile.absolute()))
    if as_json:
        output.emit({"identity": text})
    else:
        output.line(text)

"""Options that several commands share, and the prompt for a passphrase."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from keyquorum_core.errors import Reason, RefusedError

Directory = Annotated[Path, typer.Option("--dir", help="The custodian's folder.")]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object, for scripts.")]
Offline = Annotated[bool, typer.Option(help="For a stopped custodian: unlock its keystore directly.")]
PassphraseFile = Annotated[
    Path | None,
    typer.Option(
        help="A file whose first line is the keystore's passphrase or PIN. Default: the variable KEYQUORUM_PASSPHRASE,"
        " then a prompt."
    ),
]
RecipientKeyFile = Annotated[Path, typer.Option(help="A recipient's private key file from `backup keygen`.")]
RecipientPassphraseFile = Annotated[
    Path | None,
    typer.Option(
        help="A file whose first line is the recipient key's passphrase. Default: the variable"
        " KEYQUORUM_RECIPIENT_PASSPHRASE, then a prompt."
    ),
]


def passphrase_from(path: Path | None, *, confirm: bool = False) -> str:
    """Read the passphrase, or a token's PIN. Raises ``PASSPHRASE`` if none is given and there is no terminal."""
    if path is not None:
        from keyquorum_runtime.disk.files import read_bytes

        lines = read_bytes(path, "the passphrase file", 4096).decode("utf-8", "replace").splitlines()
        return lines[0] if lines else ""
    # Removed from the environment, so that child processes do not inherit it.
    found = os.environ.pop("KEYQUORUM_PASSPHRASE", None)
    if found is not None:
        return found
    if sys.stdin.isatty():
        return str(typer.prompt("Passphrase", hide_input=True, confirmation_prompt=confirm, err=True))
    raise RefusedError(
        Reason.PASSPHRASE,
        "no passphrase was given",
        next_step="Use --passphrase-file, set KEYQUORUM_PASSPHRASE, or run the command in a terminal.",
    )


def recipient_passphrase(path: Path | None, *, confirm: bool = False) -> str:
    """As :func:`passphrase_from`, for the key of a backup's recipient."""
    if path is not None:
        return passphrase_from(path)
    found = os.environ.pop("KEYQUORUM_RECIPIENT_PASSPHRASE", None)
    if found is not None:
        return found
    if sys.stdin.isatty():
        return str(
            typer.prompt("Passphrase of the recipient's key", hide_input=True, confirmation_prompt=confirm, err=True)
        )
    raise RefusedError(
        Reason.PASSPHRASE,
        "no passphrase was given for the recipient's key",
        next_step="Use --recipient-passphrase-file, set KEYQUORUM_RECIPIENT_PASSPHRASE, or run the command in a"
        " terminal.",
    )

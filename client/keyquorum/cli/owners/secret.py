"""``keyquorum secret``: encrypts small secrets, and manages the epochs that they depend on."""

from __future__ import annotations

import base64
import binascii
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output, pipes
from keyquorum_core.errors import MalformedError, Reason

if TYPE_CHECKING:
    from keyquorum.data.small.blocking import Cipher

__all__ = ["data_key", "decrypt", "encrypt", "epochs", "oldest", "release", "rewrap"]

_NAME = "secrets"
_MAX_INPUT = 2 << 20  # more than the largest ciphertext in base64
_Source = Annotated[Path, typer.Argument(metavar="INPUT", help="The file to read, or - for standard input.")]
_Out = Annotated[Path, typer.Argument(metavar="OUT", help="A new file to write, or - for standard output.")]
KeyOption = Annotated[str, typer.Option(help="Id of the cluster's key.")]
_Name = Annotated[str, typer.Option(help="Your name for a group of secrets.")]
ClassificationOption = Annotated[str, typer.Option(help="Classification of the data, for the custodians' policies.")]
ExportOption = Annotated[str, typer.Option(help="Export control class of the data, if it has one.")]
_Associated = Annotated[str, typer.Option(help="A text that is not stored, and that decrypting needs again.")]
_Base64 = Annotated[bool, typer.Option("--base64", help="Write the ciphertext as text. A terminal always gets text.")]


def encrypt(
    key: KeyOption,
    classification: ClassificationOption,
    source: _Source = pipes.DASH,
    out: _Out = pipes.DASH,
    name: _Name = _NAME,
    export_control: ExportOption = "",
    associated_data: _Associated = "",
    as_text: _Base64 = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Encrypt up to 1 MiB.

    The ciphertext is 77 bytes longer. Decrypting needs the same key, name, classification and export class.
    """
    plaintext = _read(source)
    with _cipher(profile, passphrase_file, key, name, classification, export_control) as cipher:
        made = cipher.encrypt(plaintext, os.fsencode(associated_data))
    _write_ciphertext(made, out, as_text=as_text, as_json=as_json)


def decrypt(
    key: KeyOption,
    classification: ClassificationOption,
    source: _Source = pipes.DASH,
    out: _Out = pipes.DASH,
    name: _Name = _NAME,
    export_control: ExportOption = "",
    associated_data: _Associated = "",
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Decrypt a ciphertext, in bytes or in base64."""
    ciphertext, _ = _read_ciphertext(source)
    with _cipher(profile, passphrase_file, key, name, classification, export_control) as cipher:
        plaintext = cipher.decrypt(ciphertext, os.fsencode(associated_data))
    if as_json and out == pipes.DASH:
        output.emit({"plaintext": _text(plaintext)})
        return
    _write(plaintext, out)
    if as_json:
        output.emit({"output": str(out)})


def rewrap(
    key: KeyOption,
    classification: ClassificationOption,
    source: _Source = pipes.DASH,
    out: _Out = pipes.DASH,
    name: _Name = _NAME,
    export_control: ExportOption = "",
    associated_data: _Associated = "",
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Encrypt a ciphertext's content again, under the newest epoch.

    The result is in base64 if INPUT is.
    """
    ciphertext, as_text = _read_ciphertext(source)
    with _cipher(profile, passphrase_file, key, name, classification, export_control) as cipher:
        made = cipher.rewrap(ciphertext, os.fsencode(associated_data))
    _write_ciphertext(made, out, as_text=as_text, as_json=as_json)


def data_key(
    key: KeyOption,
    classification: ClassificationOption,
    bits: Annotated[int, typer.Option(help="128, 256 or 512.")] = 256,
    name: _Name = _NAME,
    export_control: ExportOption = "",
    associated_data: _Associated = "",
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Make a random key, and print it with its ciphertext.

    Both are in base64. Store only the ciphertext: `secret decrypt` gives the key back.
    """
    with _cipher(profile, passphrase_file, key, name, classification, export_control) as cipher:
        made = cipher.data_key(bits, os.fsencode(associated_data))
    if as_json:
        output.emit({"plaintext": _text(made.plaintext), **_facts(made.ciphertext)})
    else:
        output.line(f"plaintext   {_text(made.plaintext)}")
        output.line(f"ciphertext  {_text(made.ciphertext)}")


def epochs(
    key: KeyOption,
    name: _Name = _NAME,
    uses: Annotated[
        bool, typer.Option("--uses", help="Also read the whole ledger, for the requests of all owners and names.")
    ] = False,
    log: Annotated[str | None, typer.Option(help="With --uses: the ledger's URL or folder.")] = None,
    ca: Annotated[Path | None, typer.Option(help="PEM file with the authorities of the ledger's server.")] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show which epochs your secrets depend on, and which may decrypt."""
    with _cipher(profile, passphrase_file, key, name) as cipher:
        state = cipher.state()
        asked = {each.epoch: each for each in cipher.uses(log=log, ca=ca)} if uses else {}
    if as_json:
        output.emit(state.as_dict() | ({"uses": [asdict(each) for each in asked.values()]} if uses else {}))
        return
    rows = []
    for each in state.epochs:
        opens = each.epoch >= state.oldest and each.state != "destroyed"
        kept = "yes" if each.kept else "no"
        if each.release_at is not None:
            kept = f"until {output.when(each.release_at)}" if each.release_at else "until its release has waited"
        row: list[object] = [each.epoch, each.state, "yes" if opens else "no", kept]
        if uses:
            use = asked.get(each.epoch)
            row += (0, "-") if use is None else (use.slots, output.when(use.last_at))
        rows.append(row)
    more = ("slots asked for", "last request") if uses else ()
    output.table("", ("epoch", "state", "may decrypt", f"kept for {name}", *more), rows)


def oldest(
    epoch: Annotated[int, typer.Argument(metavar="EPOCH", min=1, help="The oldest epoch that may decrypt.")],
    key: KeyOption,
    name: _Name = _NAME,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Make the custodians refuse ciphertexts of earlier epochs.

    A lower number allows them again, until their epoch is erased.
    """
    with _cipher(profile, passphrase_file, key, name) as cipher:
        cipher.set_oldest(epoch)
    if as_json:
        output.emit({"key_id": key, "name": name, "oldest": epoch})
    else:
        output.line(f"The oldest epoch of key {key} that may decrypt {name} is now {epoch}.")


def release(
    key: KeyOption,
    name: _Name = _NAME,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Give up the epochs that may no longer decrypt.

    After a public waiting period, the key's schedule can erase them, and their ciphertexts are lost. Run
    `secret oldest` first. With a lower number, it also cancels this.
    """
    if not yes:
        question = f"Ciphertexts of {name} before the oldest allowed epoch will be lost permanently. Continue?"
        typer.confirm(question, abort=True, err=True)
    with _cipher(profile, passphrase_file, key, name) as cipher:
        released = cipher.release_epochs()
    if as_json:
        output.emit({"key_id": key, "name": name, "released": list(released)})
    elif released:
        output.line(
            f"The release of epoch {', '.join(map(str, released))} waits. `keyquorum secret epochs` shows its date."
        )
    else:
        output.line("No kept epoch is before the oldest one that may decrypt. See `keyquorum secret oldest`.")


@contextmanager
def _cipher(
    profile: Path | None,
    passphrase_file: Path | None,
    key: str,
    name: str,
    classification: str = "any",  # the epochs of a name do not depend on it
    export_control: str = "",
) -> Iterator[Cipher]:
    with output.client_of(profile, passphrase_file) as client:
        yield client.cipher(key, name=name, classification=classification, export_control=export_control)


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _facts(ciphertext: bytes) -> dict[str, object]:
    from keyquorum_core.release.ciphertext import epoch_of

    return {"ciphertext": _text(ciphertext), "epoch": epoch_of(ciphertext)}


def _read(source: Path) -> bytes:
    from keyquorum.cluster.files.streams import reading
    from keyquorum_core.encoding.streams import fill

    view = memoryview(bytearray(_MAX_INPUT + 1))
    with reading(pipes.source(source)) as opened:
        size = fill(opened, view)
    if size > _MAX_INPUT:
        raise MalformedError(
            Reason.TOO_LARGE,
            "the input is too large for a small secret",
            expected="at most 1 MiB",
            next_step="Use `keyquorum data encrypt` and `keyquorum data decrypt` for files.",
        )
    return bytes(view[:size])


def _read_ciphertext(source: Path) -> tuple[bytes, bool]:
    """The ciphertext, and whether it came in base64."""
    data = _read(source)
    try:
        return base64.b64decode(b"".join(data.split()), validate=True), True
    except binascii.Error:
        return data, False


def _write(data: bytes, out: Path) -> None:
    from keyquorum.cluster.files.streams import writing
    from keyquorum_core.encoding.streams import write_all

    with writing(pipes.sink(out)) as opened:
        write_all(opened, memoryview(data))
    sys.stdout.flush()


def _write_ciphertext(ciphertext: bytes, out: Path, *, as_text: bool, as_json: bool) -> None:
    if out != pipes.DASH or not as_json:
        as_text = as_text or (out == pipes.DASH and sys.stdout.isatty())
        _write(f"{_text(ciphertext)}\n".encode() if as_text else ciphertext, out)
    if as_json:
        output.emit(_facts(ciphertext))

"""``keyquorum secret``: encrypts small secrets, and manages the epochs that they depend on."""

from __future__ import annotations

import base64
import binascii
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output, pipes, shorthand
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason

if TYPE_CHECKING:
    from keyquorum.cluster.ledger.data_uses import EpochUse
    from keyquorum.secrets.blocking import Cipher
    from keyquorum.secrets.epochs import CipherState
    from keyquorum.sync import Client

_NAME = "secrets"
_MAX_INPUT = 2 << 20  # more than the largest ciphertext in base64
_Form = Callable[[bytes], str] | None
"""Writes a ciphertext as text. None stands for its bytes."""
_Source = Annotated[Path, typer.Argument(metavar="INPUT", help="The file to read, or - for standard input.")]
_Out = Annotated[Path, typer.Argument(metavar="OUT", help="A new file to write, or - for standard output.")]
KeyOption = Annotated[str, typer.Option(help="Id of the cluster's key.")]
_Name = Annotated[str, typer.Option(help="Your name for a group of secrets. For a gateway, the name of its key.")]
_AllNames = Annotated[
    bool, typer.Option("--all-names", help="Include every other name that prevents the erasure of an epoch.")
]
ClassificationOption = Annotated[str, typer.Option(help="Classification of the data, for the custodians' policies.")]
ExportOption = Annotated[str, typer.Option(help="Export control class of the data, if it has one.")]
_Associated = Annotated[
    str, typer.Option(help="Associated data: a string that is not stored, and must be given again to decrypt.")
]
_Base64 = Annotated[bool, typer.Option("--base64", help="Write the ciphertext as text. A terminal always gets text.")]


def encrypt(
    classification: ClassificationOption,
    key: shorthand.DefaultKeyOption = None,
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
    """Encrypt a secret of up to 1 MiB.

    The ciphertext is 77 bytes longer than the plaintext. To decrypt it, give the same key, name, classification and
    export class.
    """
    plaintext = _read(source)
    with _cipher(profile, passphrase_file, key, name, classification, export_control) as cipher:
        made = cipher.encrypt(plaintext, os.fsencode(associated_data))
    _write_ciphertext(made, out, _text if as_text else None, as_json=as_json)


def decrypt(
    classification: ClassificationOption,
    key: shorthand.DefaultKeyOption = None,
    source: _Source = pipes.DASH,
    out: _Out = pipes.DASH,
    name: _Name = _NAME,
    export_control: ExportOption = "",
    associated_data: _Associated = "",
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Decrypt a secret. The ciphertext can be binary, base64, or in the gateway's format."""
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
    classification: ClassificationOption,
    key: shorthand.DefaultKeyOption = None,
    source: _Source = pipes.DASH,
    out: _Out = pipes.DASH,
    name: _Name = _NAME,
    export_control: ExportOption = "",
    associated_data: _Associated = "",
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Re-encrypt a secret under the key's newest epoch.

    The result has the same format as INPUT: binary, base64, or the gateway's.
    """
    from keyquorum.cli.commands.keys.key import backups_of

    ciphertext, form = _read_ciphertext(source)
    with output.client_of(profile, passphrase_file) as client:
        key = shorthand.key_or_default(client, key)
        cipher = client.cipher(key, name=name, classification=classification, export_control=export_control)
        if (cover := backups_of(client, key)) is not None and cover.is_awaited:
            output.note(f"warning: {cover}. Keep the old ciphertext until then.")
        made = cipher.rewrap(ciphertext, os.fsencode(associated_data))
    _write_ciphertext(made, out, form, as_json=as_json)


def data_key(
    classification: ClassificationOption,
    key: shorthand.DefaultKeyOption = None,
    bits: Annotated[int, typer.Option(help="The key's length in bits: 128, 256 or 512.")] = 256,
    name: _Name = _NAME,
    export_control: ExportOption = "",
    associated_data: _Associated = "",
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Generate a random data key, and print it with its ciphertext.

    Both are in base64. Store only the ciphertext, from which `secret decrypt` recovers the key.
    """
    with _cipher(profile, passphrase_file, key, name, classification, export_control) as cipher:
        made = cipher.data_key(bits, os.fsencode(associated_data))
    if as_json:
        output.emit({"plaintext": _text(made.plaintext), **_facts(made.ciphertext)})
    else:
        output.line(f"plaintext   {_text(made.plaintext)}")
        output.line(f"ciphertext  {_text(made.ciphertext)}")


def epochs(
    key: shorthand.DefaultKeyOption = None,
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
    """Show which epochs your secrets depend on, and which can still be decrypted.

    The list covers --name, and every other name that prevents an epoch's erasure. A gateway uses the names of its keys.
    """
    with output.client_of(profile, passphrase_file) as client:
        key = shorthand.key_or_default(client, key)
        cipher = _of_epochs(client, key, name)
        state = cipher.state()
        names = _find_names(client, key)
        asked = {each.epoch: each for each in cipher.uses(log=log, ca=ca)} if uses else None
    others = [each for each in names.states.values() if each.name != name]
    names.warn_of_unknown()
    if as_json:
        more = {"other_names": [each.as_dict() for each in others], "unknown_names": names.unknown}
        if asked is not None:
            more["uses"] = [asdict(each) for each in asked.values()]
        output.emit(state.as_dict() | more)
        return
    for each in (state, *others):
        _show_epochs(each, asked)


def _show_epochs(state: CipherState, asked: Mapping[int, EpochUse] | None) -> None:
    rows = []
    for each in state.epochs:
        opens = each.epoch >= state.oldest and each.state != "destroyed"
        kept = "yes" if each.kept else "no"
        if each.release_at is not None:
            kept = f"until {output.when(each.release_at)}" if each.release_at else "until its release has waited"
        row: list[object] = [each.epoch, each.state, "yes" if opens else "no", kept]
        if asked is not None:
            use = asked.get(each.epoch)
            row += (0, "-") if use is None else (use.slots, output.when(use.last_at))
        rows.append(row)
    more = () if asked is None else ("slots asked for", "last request")
    output.table("", ("epoch", "state", "may decrypt", f"kept for {state.name}", *more), rows)


def oldest(
    epoch: Annotated[
        int, typer.Argument(metavar="EPOCH", min=1, help="The oldest epoch whose secrets can be decrypted.")
    ],
    key: KeyOption,
    name: _Name = _NAME,
    all_names: _AllNames = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Set the oldest epoch whose secrets can be decrypted.

    The custodians then refuse ciphertexts of earlier epochs. A lower number allows them again, as long as their epoch
    has not been erased.
    """
    with output.client_of(profile, passphrase_file) as client:
        names = _find_names(client, key)
        chosen = names.choose(name, all_names=all_names)
        for each in chosen:
            _of_epochs(client, key, each).set_oldest(epoch)
            if each != name and epoch < (before := names.states[each].oldest):
                output.note(f"warning: this has lowered the oldest epoch of {each} from {before}.")
            if not as_json:
                output.line(f"The oldest epoch of key {key} that may decrypt {each} is now {epoch}.")
    if as_json:
        output.emit({"key_id": key, "name": name, "oldest": epoch, **names.covered(chosen)})
    names.report_left_out(chosen, all_names=all_names)


def release(
    key: KeyOption,
    name: _Name = _NAME,
    all_names: _AllNames = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Allow the erasure of the epochs that `secret oldest` has disabled.

    After a public waiting period, the key's schedule can erase these epochs, and their ciphertexts are lost. To cancel,
    run `secret oldest` with a lower number.
    """
    with output.client_of(profile, passphrase_file) as client:
        names = _find_names(client, key)
        chosen = names.choose(name, all_names=all_names)
        if not yes:
            lost = f"Ciphertexts of {', '.join(chosen)} before the oldest allowed epoch will be lost permanently."
            typer.confirm(f"{lost} Continue?", abort=True, err=True)
        released = sorted({epoch for each in chosen for epoch in _of_epochs(client, key, each).release_epochs()})
    if as_json:
        output.emit({"key_id": key, "name": name, "released": released, **names.covered(chosen)})
    elif released:
        numbers = ", ".join(map(str, released))
        output.line(f"The release of epoch {numbers} waits. `keyquorum secret epochs --key {key}` shows its date.")
    else:
        output.line("No kept epoch is before the oldest one that may decrypt. See `keyquorum secret oldest`.")
    names.report_left_out(chosen, all_names=all_names)


@dataclass(frozen=True, slots=True)
class _Names:
    """An owner's names that keep an epoch of one key."""

    states: Mapping[str, CipherState]
    unknown: int | None
    """How many more the custodians count. None if the coordinator cannot say."""

    def choose(self, name: str, *, all_names: bool) -> list[str]:
        return sorted({name, *self.states}) if all_names else [name]

    def covered(self, chosen: Sequence[str]) -> dict[str, object]:
        return {"names": chosen, "left_out": self._left_out(chosen), "unknown_names": self.unknown}

    def _left_out(self, chosen: Sequence[str]) -> list[str]:
        return [each for each in self.states if each not in chosen]

    def warn_of_unknown(self) -> None:
        if self.unknown is None:
            output.note("warning: the coordinator cannot say whether you have further names. Give each with --name.")
        elif self.unknown:
            output.note(
                f"warning: {self.unknown} more of your names keep an epoch, but the coordinator does not know them."
                " Give each with --name. A gateway's names are in its gateway.toml."
            )

    def report_left_out(self, chosen: Sequence[str], *, all_names: bool) -> None:
        """A command for all names fails if it may have missed one."""
        if left_out := self._left_out(chosen):
            output.note(f"warning: this leaves out {', '.join(left_out)}. Repeat it with --name, or with --all-names.")
        self.warn_of_unknown()
        if all_names and self.unknown != 0:
            raise typer.Exit(1)


def _find_names(client: Client, key: str) -> _Names:
    """Custodians know only digests of names. So the coordinator suggests names, and a quorum confirms each."""
    owner = client.profile.principal("owner").name
    try:
        own = [each for each in client.key_dependents(key) if each.owner == owner]
        suggested = {_NAME, key, *(name for each in own for name in each.known_names)} if own else set()
        states = [_of_epochs(client, key, name).state() for name in sorted(suggested)]
    except KeyquorumError:  # that must not stop a command for one name
        return _Names({}, None)
    kept = Counter(each.epoch for state in states for each in state.epochs if each.kept)
    unknown: int | None = max([0, *(each.secrets - kept[each.epoch] for each in own)])
    return _Names({state.name: state for state in states if any(each.kept for each in state.epochs)}, unknown)


def _of_epochs(client: Client, key: str, name: str) -> Cipher:
    return client.cipher(key, name=name, classification="any")  # the epochs of a name do not depend on its labels


@contextmanager
def _cipher(
    profile: Path | None,
    passphrase_file: Path | None,
    key: str | None,
    name: str,
    classification: str,
    export_control: str,
) -> Iterator[Cipher]:
    with output.client_of(profile, passphrase_file) as client:
        key = shorthand.key_or_default(client, key)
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


def _read_ciphertext(source: Path) -> tuple[bytes, _Form]:
    """The ciphertext, and the form in which it came."""
    from keyquorum.secrets.vault_form import ciphertext_text, read_ciphertext

    data = _read(source)
    joined = b"".join(data.split())
    if joined.startswith(b"vault:"):
        return read_ciphertext(joined.decode("ascii", "replace")), ciphertext_text
    try:
        return base64.b64decode(joined, validate=True), _text
    except binascii.Error:
        return data, None


def _write(data: bytes, out: Path) -> None:
    from keyquorum.cluster.files.streams import writing
    from keyquorum_core.encoding.streams import write_all

    with writing(pipes.sink(out)) as opened:
        write_all(opened, memoryview(data))
    sys.stdout.flush()


def _write_ciphertext(ciphertext: bytes, out: Path, form: _Form, *, as_json: bool) -> None:
    if out != pipes.DASH or not as_json:
        if form is None and out == pipes.DASH and sys.stdout.isatty():
            form = _text
        _write(ciphertext if form is None else f"{form(ciphertext)}\n".encode(), out)
    if as_json:
        output.emit(_facts(ciphertext))

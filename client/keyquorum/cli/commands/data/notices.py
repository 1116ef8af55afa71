"""``keyquorum data register | deregister | postpone``: keeps an epoch while an owner's files depend on it."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.terminal.durations import seconds_until

if TYPE_CHECKING:
    from keyquorum.sync import Client

_Files = Annotated[
    list[Path] | None,
    typer.Argument(metavar="[FILE]...", help="Encrypted files, token mappings, or .kqage files.", show_default=False),
]
_Digests = Annotated[
    list[str] | None,
    typer.Option(help="The id or SHA-256 of a file on another machine. Needs --key and --epoch. Repeatable."),
]
_DataKeys = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME", help="A key from data_key, or from derive_key for data. Needs --key and --epoch. Repeatable."
    ),
]
_TokenKeys = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME",
        help="The key of a pipeline, or from derive_key for tokens. Needs --key and --epoch. Repeatable.",
    ),
]
_Key = Annotated[str, typer.Option(help="Id of the cluster's key.", show_default=False)]
_Epoch = Annotated[int, typer.Option(min=0, help="The key's epoch.", show_default=False)]


def register(
    files: _Files = None,
    digest: _Digests = None,
    data_key: _DataKeys = None,
    token_key: _TokenKeys = None,
    key: _Key = "",
    epoch: _Epoch = 0,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Tell the custodians that files or derived keys depend on an epoch.

    The epoch is then not erased on schedule; only the operators can destroy it. `data encrypt`, `data rewrap` and
    `prepare run` register their files themselves, and the library registers the keys that it derives.
    """
    grouped = _named(files, _with_keys(digest, data_key, token_key), key, epoch)
    with output.client_of(profile, passphrase_file) as client:
        counts = _add_files(client, files, grouped, ending=False)
        for where, ids in grouped.items():
            client.data_register(*where, ids)
    _show("registered", grouped, counts, as_json)


def deregister(
    files: _Files = None,
    digest: _Digests = None,
    data_key: _DataKeys = None,
    token_key: _TokenKeys = None,
    everything: Annotated[
        bool,
        typer.Option(
            "--all",
            help="All files and derived keys under your name, --key and --epoch, also those of earlier identities."
            " Not small secrets.",
        ),
    ] = False,
    key: _Key = "",
    epoch: _Epoch = 0,
    yes: Annotated[bool, typer.Option("--yes", help="With --all: do not ask in a terminal.")] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Tell the custodians that you no longer need files or derived keys.

    If their key has a schedule, the epoch's retention time starts again, and the epoch can be erased after that. Each
    FILE is verified first. All copies of a file count as one.
    """
    digest = _with_keys(digest, data_key, token_key)
    if everything and (files or digest or not (key and epoch)):
        raise typer.BadParameter("--all needs --key and --epoch, and no files")
    grouped = {(key, epoch): []} if everything else _named(files, digest, key, epoch)
    with output.client_of(profile, passphrase_file) as client:
        counts = _add_files(client, files, grouped, ending=True)
        for where in grouped:
            _warn_of_erasure(client, *where, everything=everything, asks=everything and not yes and sys.stdin.isatty())
        for where, ids in grouped.items():
            client.data_deregister(*where, None if everything else ids)
        if everything:
            _note_secrets(client, key, epoch)
    _show("deregistered", grouped, counts, as_json)


def postpone(
    key: _Key,
    epoch: _Epoch,
    keep: Annotated[
        str,
        typer.Option(
            "--expires",
            metavar="TIME",
            help="When the postponement expires: a time, or a duration up to 366d. 0 withdraws it.",
        ),
    ],
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Postpone the erasure of an epoch.

    Until then, only the operators can destroy it.
    """
    seconds = seconds_until(keep)
    until = int(time.time()) + seconds if seconds else 0
    with output.client_of(profile, passphrase_file) as client:
        client.data_postpone(key, epoch, until)
    if as_json:
        output.emit({"key_id": key, "epoch": epoch, "until": until})
    else:
        said = f"is kept at least until {output.when(until)}" if until else "is no longer postponed by you"
        output.line(f"Key {key} epoch {epoch} {said}.")


def _warn_of_erasure(client: Client, key: str, epoch: int, *, everything: bool, asks: bool) -> None:
    """Says when a retired epoch can be erased once it is not needed. With ``asks``, the user must agree."""
    try:
        record = client.key(key, epoch)
    except KeyquorumError:  # the notice reports a bad argument, or a cluster that is away
        return
    if record.state != "retired":
        return
    if (due := record.policy.erasable_at(int(time.time()))) is None:
        when = "if the operators order it"
    else:
        when = f"from {output.when(due)} on" if record.policy.retain_seconds else "at once"
    lost = "your files, derived keys, stored data sets and services" if everything else "all copies of this data"
    output.note(f"warning: key {key} epoch {epoch} can then be erased {when}. That loses {lost} under it.")
    if asks:
        typer.confirm("Deregister them?", abort=True, err=True)


def _note_secrets(client: Client, key: str, epoch: int) -> None:
    owner = client.profile.principal("owner").name
    with suppress(KeyquorumError):  # the files are deregistered all the same
        if any(each.secrets and (each.owner, each.epoch) == (owner, epoch) for each in client.key_dependents(key)):
            output.note(f"Small secrets are left out, and keep the epoch. See `keyquorum secret epochs --key {key}`.")


def _with_keys(digests: list[str] | None, data_keys: list[str] | None, token_keys: list[str] | None) -> list[str]:
    from keyquorum_core.job.data_notice import derived_key_id

    names = {"data": data_keys or (), "tokenize": token_keys or ()}
    return [*(digests or ()), *(derived_key_id(purpose, name) for purpose in names for name in names[purpose])]


def _named(
    files: list[Path] | None, digests: list[str] | None, key: str, epoch: int
) -> dict[tuple[str, int], list[str]]:
    if not (files or digests) or len({bool(digests), bool(key), bool(epoch)}) > 1:
        raise typer.BadParameter(
            "give files, or --digest with --key and --epoch. --data-key and --token-key need those too"
        )
    return {(key, epoch): [each.removeprefix("sha256:").lower() for each in digests]} if digests else {}


def _add_files(
    client: Client, files: list[Path] | None, grouped: dict[tuple[str, int], list[str]], *, ending: bool
) -> dict[tuple[str, int], int]:
    """Returns how many files each epoch has now. A file can have two ids."""
    counts = {where: len(ids) for where, ids in grouped.items()}
    for path in files or ():
        for where, ids in client.data_ids(path, ending=ending).items():
            grouped.setdefault(where, []).extend(ids)
            counts[where] = counts.get(where, 0) + 1
    return counts


def _show(
    done: str, grouped: dict[tuple[str, int], list[str]], counts: dict[tuple[str, int], int], as_json: bool
) -> None:
    if as_json:
        output.emit({done: [{"key_id": key, "epoch": epoch, "files": ids} for (key, epoch), ids in grouped.items()]})
        return
    for (key, epoch), count in counts.items():
        output.line(f"Key {key} epoch {epoch}: {count or 'all'} file{'s' if count != 1 else ''} {done}.")

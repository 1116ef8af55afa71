"""``keyquorum identity create``, ``backup`` and ``restore``: make key files, and keep them from being lost."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, Literal

import typer

from keyquorum.cli.commands.proposals.inbox import ProfileOption, RecoveryCopyOption, profile_path
from keyquorum.cli.ui import output
from keyquorum.cluster.files.profiles import FINISH_JOINING
from keyquorum_core.errors import KeyquorumError, Reason


def create(
    name: Annotated[str, typer.Argument(help="Name of the owner or operator: a-z, 0-9 and hyphens.")],
    role: Annotated[str, typer.Option(help="owner or operator.")] = "owner",
    out: Annotated[Path, typer.Option(help="Folder for NAME.key.json and NAME.pub.json.")] = Path(),
    suite: Annotated[
        str, typer.Option(help="Sealing suite. It must be that of a cluster key only if that key has a nested suite.")
    ] = "MLKEM768_X25519",
    recovery_copy: RecoveryCopyOption = "",
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Create signing and sealing keys, and a recovery copy of them.

    A passphrase encrypts the private keys. Existing files are never replaced. If you give the passphrase in a file or
    a variable, the command asks nothing, and the copy is NAME.kqrecovery beside the key file.
    """
    from keyquorum.admin.recovery_copies.writing import CopyWriter
    from keyquorum.cli.commands.recovery_dialogue import has_terminal, offer_copy
    from keyquorum.cluster.files.keyfiles import create_keys

    key_file = out / f"{name}.key.json"
    passphrase = output.new_passphrase(passphrase_file, key_file.name)
    keys = create_keys(out, name, role, passphrase, suite=suite)
    made = {
        "name": keys.name,
        "role": keys.role,
        "fingerprint": keys.identity.fingerprint,
        "key_file": str(key_file),
        "public_file": str(out / f"{name}.pub.json"),
    }
    if not as_json:
        output.table("", ("", ""), list(made.items()))
    writer = CopyWriter(key_file, passphrase, None)
    may_ask = has_terminal() and not (as_json or output.is_passphrase_given(passphrase_file))
    try:
        copy = offer_copy(writer, recovery_copy, writer.unused_path(out, name), may_ask=may_ask)
    except KeyquorumError as error:
        error.next_step = f"The keys exist. For their copy, run `keyquorum identity backup FILE --key-file {key_file}`."
        raise
    if as_json:
        output.emit(made | {"recovery_copy": str(copy or "")})


def backup(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The copy, or a folder for it.")],
    role: Annotated[
        Literal["owner", "operator"] | None,
        typer.Option(help="Whose keys to copy, if the profile has both. Default: the owner's."),
    ] = None,
    key_file: Annotated[Path | None, typer.Option(help="Copy only this key file, and no profile.")] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Write an encrypted recovery copy of your keys and your profile, and verify it.

    Your passphrase opens the copy. In a terminal, the command also shows a recovery code, which opens the copy if you
    forget the passphrase. It replaces only an earlier copy of the same keys, whose code stays valid.
    """
    from keyquorum.admin.recovery_copies.writing import CopyWriter
    from keyquorum.cli.commands.recovery_dialogue import has_terminal, make_copy
    from keyquorum.cluster.files.keyfiles import passphrase_for
    from keyquorum.cluster.profile import load_profile

    if key_file is not None and role is not None:
        raise typer.BadParameter("a key file has only one role", param_hint="--role")
    loaded = None
    if key_file is None:
        loaded = load_profile(profile or output.needs_profile(None), expired=True)
        key_file = loaded.principal(role or ("owner" if loaded.owner else "operator")).stored_key()
        if role is None and loaded.owner and loaded.operator:
            output.note("This copy has only the owner's keys. Make another one with --role operator.")
    passphrase = passphrase_for(key_file, output.passphrase_source(passphrase_file))
    writer = CopyWriter(key_file, passphrase, loaded.path if loaded else None)
    stem = f"{writer.public.name}-{loaded.cluster}" if loaded else writer.public.name
    path = make_copy(writer, file, stem, with_code=has_terminal() and not as_json)
    if as_json:
        output.emit({"recovery_copy": str(path), "has_recovery_code": writer.has_code(path)})


def restore(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The recovery copy.")],
    code: Annotated[
        bool,
        typer.Option(
            "--code",
            help="Open the copy with its recovery code, from a prompt or standard input. Set a new passphrase.",
        ),
    ] = False,
    profile: ProfileOption = "",
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Restore your keys and your profile from a recovery copy.

    The command replaces no file. It fetches the newest roster from the coordinator, and a new TLS certificate if the
    copy's has expired. The profile gets its own reserve of key slots, so the old machine may go on working.
    """
    import getpass

    from keyquorum.admin.recovery_copies.restoring import ProfileRestore
    from keyquorum.cluster.files.keyfiles import passphrase_for
    from keyquorum_core.crypto.recovery_copy import MAX_COPY, RecoveryCopy
    from keyquorum_runtime.disk.files import read_bytes

    ask = output.passphrase_source(passphrase_file)
    copy, path = RecoveryCopy.parse(read_bytes(file, "recovery copy", MAX_COPY)), profile_path(profile)
    if code:
        keys = copy.keys_by_code(getpass.getpass("Recovery code: ") if sys.stdin.isatty() else sys.stdin.readline())
    else:
        keys = copy.keys_by_passphrase(passphrase_for(file, ask))
    restoration = ProfileRestore(copy, keys, path)
    restoration.write(output.new_passphrase(passphrase_file, restoration.key_file.name) if code else "")
    who = f"{restoration.keys.role} {restoration.keys.name}"
    try:
        restoration.bring_up_to_date()
    except KeyquorumError as error:
        output.note(
            f"The keys of {who} are restored in {path.parent}, but the profile is not up to date. If the coordinator"
            " has moved or was replaced, repeat `keyquorum join` with its new link."
        )
        if error.reason not in (Reason.UNAVAILABLE, Reason.TIMEOUT):  # each later command asks the board again
            raise
        output.note(f"WARNING: {error.message}")
    if as_json:
        facts = {"name": restoration.keys.name, "role": restoration.keys.role, "key_file": str(restoration.key_file)}
        output.emit(facts | {"profile": str(path) if path.exists() else ""})
    elif path.exists():
        output.line(f"Restored {who}. Your profile is {path}")
    else:
        step = FINISH_JOINING if output.has_joined(path) else "`keyquorum join` uses it, or name it in a profile."
        output.line(f"Restored the key file of {who}, which has no profile yet: {restoration.key_file}\n{step}")
    if code:
        output.note("The copy still has the old passphrase. `keyquorum identity backup` gives it the new one.")

"""``keyquorum recover``: opens an owner's data from the custodians' backups, without a cluster."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.commands.data.seal import IdentityOption
from keyquorum.cli.ui import output
from keyquorum_core.encoding.names import read_aloud
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, StateError

if TYPE_CHECKING:
    from keyquorum.addons.recovery.folder import RecoveryFolder
    from keyquorum.addons.recovery.locked_items import Locked
    from keyquorum.addons.recovery.small_secrets import Labels
    from keyquorum_core.crypto.keywrap import LoadedKeys


def recover(
    folder: Annotated[Path, typer.Option("--dir", help="The folder for the request, its key, and the decrypted data.")],
    files: Annotated[
        list[Path] | None,
        typer.Argument(metavar="[FILE]...", help="Data sets, small secrets, files of age, or mappings of tokens."),
    ] = None,
    store: Annotated[
        Path | None, typer.Option(help="A copy of the coordinator's store: asks for your data sets and results.")
    ] = None,
    only: Annotated[
        list[str] | None, typer.Option(metavar="PATTERN", help="With --store: only these, such as data/NAME or jobs/*.")
    ] = None,
    derived: Annotated[
        list[str] | None, typer.Option(metavar="KEY:EPOCH:PURPOSE:NAME[:CHECK]", help="A derived key. Repeatable.")
    ] = None,
    answers: Annotated[
        list[Path] | None, typer.Option("--answer", help="An admin's answer. Repeat it for a quorum of custodians.")
    ] = None,
    key: Annotated[str, typer.Option(help="For small secrets: id of the cluster's key.")] = "",
    classification: Annotated[str, typer.Option(help="For small secrets: their classification.")] = "",
    name: Annotated[str, typer.Option(help="For small secrets: their name, or that in gateway.toml.")] = "secrets",
    export_control: Annotated[str, typer.Option(help="For small secrets: their export control class.")] = "",
    associated_data: Annotated[
        str, typer.Option(help="For small secrets: the associated data that they were encrypted with.")
    ] = "",
    context: Annotated[str, typer.Option(help="For a derived key of the gateway: the context, not in base64.")] = "",
    trust_signer: Annotated[
        list[str] | None,
        typer.Option(metavar="FINGERPRINT", help="Accept data from this member, whom the backups lack. Repeatable."),
    ] = None,
    identity: IdentityOption = None,
    owner: Annotated[str, typer.Option(metavar="NAME", help="A name that you have inherited. Default: yours.")] = "",
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Decrypt your data from the custodians' backups, without a cluster.

    Without --answer, the command writes a request. Each custodian's admin answers it with `keyquorum-custodian backup
    answer`. Then run the command again with the answers of a quorum. The exit status is 1 if anything could not be
    decrypted.
    """
    from keyquorum.addons.recovery.folder import RecoveryFolder
    from keyquorum.addons.recovery.locked_items import vouched_for
    from keyquorum.addons.recovery.small_secrets import Labels
    from keyquorum_core.encoding.names import SHA256_HEX

    if not (files or store or derived):
        raise typer.BadParameter("give FILE, --store or --derived")
    if only and store is None:
        raise typer.BadParameter("--only needs --store")
    trusted = {fingerprint.lower() for fingerprint in trust_signer or ()}
    if not all(map(SHA256_HEX.fullmatch, trusted)):
        raise typer.BadParameter("give the whole fingerprint, 64 hex digits", param_hint="--trust-signer")
    me = _owner(identity, owner, profile, passphrase_file)
    labels = Labels(key, name, classification, export_control, os.fsencode(associated_data), os.fsencode(context))
    wanted = _named(files or (), derived or (), me, labels)
    damaged: dict[str, KeyquorumError] = {}
    if store is not None:
        stored, damaged = _stored(store, only or ["*"], me)
        wanted += stored
    _require_distinct(wanted)
    wanted = [vouched_for(locked, trusted, me.identity) for locked in wanted]
    if answers:
        _open(RecoveryFolder(folder, me), wanted, answers, damaged, as_json)
    else:
        _ask(RecoveryFolder(folder, me), wanted, damaged, as_json)


def _owner(identity: Path | None, name: str, profile: Path | None, passphrase_file: Path | None) -> LoadedKeys:
    from keyquorum.cluster.files.keyfiles import unlock
    from keyquorum.cluster.profile import load_profile

    if identity is None:
        if profile is None:
            raise typer.BadParameter("give your key file, or a profile", param_hint="--identity")
        principal = load_profile(profile, expired=True).principal("owner")
        identity = principal.stored_key()
        name = name or principal.name
    keys = unlock(identity, "owner", None, output.passphrase_source(passphrase_file))
    return replace(keys, name=name or keys.name)


def _named(files: Sequence[Path], derived: Sequence[str], me: LoadedKeys, labels: Labels) -> list[Locked]:
    from keyquorum.addons.recovery.derived import locked_key
    from keyquorum.addons.recovery.files import locked_file

    wanted = list(map(locked_key, derived))
    for path in files:
        try:
            wanted.append(locked_file(path, me, labels))
        except KeyquorumError as error:
            error.message = f"{path}: {error.message}"
            raise
    return wanted


def _stored(store: Path, patterns: Sequence[str], me: LoadedKeys) -> tuple[list[Locked], dict[str, KeyquorumError]]:
    from fnmatch import fnmatchcase

    from keyquorum.addons.recovery.store import locked_in_store

    stored, damaged = locked_in_store(store, me)
    for path, error in damaged.items():
        output.note(f"warning: {path} in {store} is left out: {error.message}")

    def matches(locked: Locked, pattern: str) -> bool:
        return fnmatchcase(locked.name, pattern) or fnmatchcase(locked.stored_as or locked.name, pattern)

    for pattern in patterns:
        if not any(matches(locked, pattern) for locked in stored):
            raise StateError(Reason.NOT_FOUND, f"{store} has no data set or result of {me.name}", expected=pattern)
    return [locked for locked in stored if any(matches(locked, pattern) for pattern in patterns)], damaged


def _require_distinct(wanted: Sequence[Locked]) -> None:
    names = Counter(locked.name.casefold() for locked in wanted)  # some file systems ignore the case
    folders = {name.partition("/")[0] for name in names if "/" in name}
    for name, count in names.items():
        if count > 1 or name in folders:
            step = "Rename one of the files."
            raise MalformedError(Reason.EXISTS, f"two outputs would have the name {name}", next_step=step)


def _ask(
    folder: RecoveryFolder, wanted: Sequence[Locked], damaged: Mapping[str, KeyquorumError], as_json: bool
) -> None:
    cover = folder.ask(wanted)
    epochs = sorted({(item.key_id, item.epoch) for locked in wanted for item in locked.items})
    if as_json:
        facts = {"request": str(folder.request_file), "digest": cover.spoken.replace(" ", ""), "owner": cover.owner}
        output.emit({**facts, "asked": [locked.name for locked in wanted], "left_out": list(damaged)})
        return
    output.line(f"wrote {folder.request_file} for {len(wanted)} output{'s' * (len(wanted) > 1)} of {cover.owner}")
    output.line(f"needs        {', '.join(f'key {key_id} epoch {epoch}' for key_id, epoch in epochs)}")
    output.line(f"fingerprint  {read_aloud(cover.owner_identity.fingerprint)}")
    output.line(f"digest       {cover.spoken}")
    output.note("Send the request to the custodians' admins. Tell each of them the digest by telephone, not with it.")
    output.note("Then repeat this command with --answer FILE for each answer.")


def _open(
    folder: RecoveryFolder,
    wanted: Sequence[Locked],
    answer_files: Sequence[Path],
    damaged: Mapping[str, KeyquorumError],
    as_json: bool,
) -> None:
    from keyquorum_core.recovery.answer import RecoveryAnswer
    from keyquorum_core.recovery.combining import Keys
    from keyquorum_core.recovery.file import MAX_FILE
    from keyquorum_runtime.disk.files import read_bytes

    request = folder.request()
    answers = []
    for path in answer_files:
        try:
            answers.append(RecoveryAnswer(read_bytes(path, "an answer", MAX_FILE), request))
        except KeyquorumError as error:
            error.message = f"{path}: {error.message}"
            raise
        head = answers[-1].head
        output.note(f"{path}: {head.custodian} of {head.cluster}, from a backup of {output.when(head.backed_up_at)}")
    keys = Keys(request, folder.one_time_key(request), answers)
    outcomes = []
    for outcome in folder.open(wanted, keys):
        outcomes.append(outcome)
        if as_json:
            continue
        if outcome.error is not None:
            output.note(f"{outcome.locked.name} stays closed:")
            output.show_error(outcome.error, as_json=False)
        else:
            state = "opened" if outcome.is_final else "UNCONFIRMED"
            output.line("; ".join([f"{state} {outcome.out}", *outcome.remarks]))
    if keys.doubted:
        output.note(f"warning: answers in the name of {', '.join(sorted(keys.doubted))} have shares that do not fit")
    omitted = folder.omitted(wanted)
    is_finished = folder.finish(request, outcomes)
    failed = {outcome.locked.name: outcome.error.as_dict() for outcome in outcomes if outcome.error is not None}
    if as_json:
        opened = [
            {"output": str(outcome.out), "confirmed": outcome.is_final, "remarks": list(outcome.remarks)}
            for outcome in outcomes
            if outcome.error is None
        ]
        facts = {"doubted": sorted(keys.doubted), "left_out": list(damaged), "finished": is_finished}
        output.emit({"opened": opened, "failed": failed, "omitted": omitted, **facts})
    else:
        for name in omitted:
            output.note(f"{name} stays closed: you have asked for it, but this command does not find it")
        output.note(_last_words(folder, len(damaged), is_finished))
    if failed or omitted or damaged:
        raise typer.Exit(1)


def _last_words(folder: RecoveryFolder, damaged: int, is_finished: bool) -> str:
    if not is_finished:
        return f"You can repeat this command with other answers. When you are done, delete {folder.key_file}."
    deleted = "The one-time key is deleted, so the answers can no longer decrypt anything."
    if damaged:
        return f"Keep the store: {damaged} of its records could not be read, and may be yours. {deleted}"
    return f"Everything is decrypted. {deleted}"

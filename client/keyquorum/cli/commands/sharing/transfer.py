"""``keyquorum identity show``, ``transfer``, ``accept``, ``cancel`` and ``send``: pass an owner's name to an heir."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum_core.errors import Reason, RefusedError

if TYPE_CHECKING:
    from keyquorum.sharing.transfers import TransferRecord
    from keyquorum.sync import Client

_Owner = Annotated[
    str | None,
    typer.Option(metavar="NAME", help="For operators: the owner who has left. Default: yourself.", show_default=False),
]
_Old = Annotated[
    str | None,
    typer.Option(
        help="With --owner: whole fingerprint or public key file of its identity, if that is removed or replaced.",
        show_default=False,
    ),
]
_Keys = Annotated[
    list[Path] | None,
    typer.Option("--operator-key", help="With --owner: key file of another operator who signs.", show_default=False),
]
_Out = Annotated[
    Path | None,
    typer.Option(help="With --owner: only write the order to this new file, for others to sign.", show_default=False),
]


def show(
    name: Annotated[str | None, typer.Argument(help="The owner's name. Default: yours.", show_default=False)] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show who controls an owner's name, and any pending transfers."""
    with output.client_of(profile, passphrase_file) as client:
        found = client.owner(name)
    if as_json:
        output.emit(found.as_dict())
        return
    rows = [("name", found.name), ("controlled by", found.controller)]
    why = "a transfer is ending" if any(each.ending for each in found.transfers) else "it is revoked or removed"
    output.table("", ("", ""), [*rows, ("fingerprint", found.fingerprint or f"none: {why}")])
    for each in found.transfers:
        output.line(_in_words(each))
        _ask_the_new_owner(each)


def transfer(
    to: Annotated[str, typer.Option(metavar="NAME", help="The new owner, who receives everything.")],
    identity: Annotated[
        Path | None,
        typer.Option(
            help="The new owner's public key file. Default: the key that the custodians confirm.", show_default=False
        ),
    ] = None,
    owner: _Owner = None,
    old_identity: _Old = None,
    operator_key: _Keys = None,
    out: _Out = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Transfer a name, with its data, grants and services, to a new owner.

    The transfer takes effect after a public waiting period, 7 days by default, and only if the new owner accepts it.
    The previous owner's keys then stop working permanently.

    With --owner, a threshold of operators transfers the name of an owner who has left. The new owner can then decrypt
    only data under keys that were created with --recoverable. The command lists the other keys, whose data no one can
    decrypt afterwards.
    """
    _require_owner(owner, old_identity or operator_key or out)
    asks = not yes and out is None
    if asks:
        _require_terminal()
    if owner is None:
        output.note("The results of your jobs are not passed on, and no one can fetch them afterwards. Save them now.")
    if asks and owner is None:
        _confirm(f"Hand everything of yours to {to}?")
    with output.client_of(profile, passphrase_file) as client:
        if owner is None:
            _show(client.transfer(to, identity=identity), as_json)
            return
        keys = operator_key or ()
        order = client.order_transfer(owner, to, identity=identity, old_identity=old_identity, operator_keys=keys)
        if asks:  # only now, because signing has named what will be lost
            _confirm(f"Hand everything of {owner} to {to}?")
        _deliver(client, order, 1 + len(keys), out, as_json)


def accept(
    name: Annotated[str, typer.Argument(help="The owner whose name you take over.")],
    old_identity: Annotated[
        str | None,
        typer.Option(
            help="Whole fingerprint or public key file of its identity, if that is revoked, removed or replaced.",
            show_default=False,
        ),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Accept a pending transfer as the new owner.

    No transfer takes effect until you accept it, and you cannot withdraw your acceptance. The previous owner's grants
    and services become yours, including any that it inherited. `keyquorum status` lists those that could not be
    transferred.
    """
    if not yes:
        if old_identity is not None:
            output.note(f"Compare the identity of {name} with your own records: the coordinator can name a false one.")
        _confirm(f"Take over everything of {name}, and answer for its grants and services?")
    with output.client_of(profile, passphrase_file) as client:
        found = client.transfer_accept(name, old_identity=old_identity)
    _show(found, as_json)
    if not as_json:
        acting = "" if found.heir == found.owner else f"KEYQUORUM_FOR={found.owner} "
        output.note(f"When the transfer is done, run: {acting}keyquorum status")
        output.note("It names the grants and services that were not passed on. Create again those that you still want.")


def cancel(
    owner: _Owner = None,
    old_identity: _Old = None,
    operator_key: _Keys = None,
    out: _Out = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Cancel a pending transfer of a name."""
    _require_owner(owner, old_identity or operator_key or out)
    with output.client_of(profile, passphrase_file) as client:
        if owner is None:
            _show(client.transfer_cancel(), as_json)
            return
        keys = operator_key or ()
        _deliver(
            client,
            client.order_transfer(owner, None, old_identity=old_identity, operator_keys=keys),
            1 + len(keys),
            out,
            as_json,
        )


def send(
    file: Annotated[Path, typer.Argument(help="A transfer or a cancellation that enough operators signed.")],
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Send the operators' transfer to the cluster."""
    from keyquorum_runtime.disk.files import read_bytes

    order = read_bytes(file, "transfer", max_bytes=1 << 20)
    with output.client_of(profile, passphrase_file) as client:
        _show(client.transfer_send(order), as_json)


def _confirm(question: str) -> None:
    _require_terminal()
    typer.confirm(question, abort=True, err=True)


def _require_terminal() -> None:
    if not sys.stdin.isatty():
        raise RefusedError(
            Reason.APPROVAL, "there is no terminal to ask for confirmation", next_step="Use --yes to confirm"
        )


def _require_owner(owner: str | None, others: object) -> None:
    if others and owner is None:
        raise typer.BadParameter("--old-identity, --operator-key and --out need --owner")


def _deliver(client: Client, order: bytes, signed: int, out: Path | None, as_json: bool) -> None:
    from keyquorum.cluster.files.keyfiles import write_new
    from keyquorum_core.changes.transfers import OwnerTransfer
    from keyquorum_core.operators.bulletin import peek_bulletin

    needed = client.profile.roster.operator_threshold
    if out is None and signed < needed:
        raise RefusedError(
            Reason.SIGNATURE_MISSING,
            "the roster needs the signatures of more operators",
            expected=f"{needed} operators",
            actual=signed,
            next_step="Give --operator-key for the others, or write the order with --out FILE.",
        )
    if out is None:
        _show(client.transfer_send(order), as_json)
        return
    write_new(out, order, private=False)
    change = peek_bulletin(order)
    if as_json:
        output.emit({"file": str(out), "sha256": change.digest, "sent": False, "missing": max(0, needed - signed)})
        return
    output.line(f"{out} has {OwnerTransfer.read(change).words()}.")
    output.note(f"Nothing has changed yet. Other operators run: keyquorum sign {out} --operator-key KEY")
    output.note(f"When {needed} have signed: keyquorum identity send {out}")


def _show(found: TransferRecord, as_json: bool) -> None:
    if as_json:
        output.emit(found.as_dict())
        return
    output.line(_in_words(found))
    _ask_the_new_owner(found)
    if found.state == "waiting" and found.heir != found.owner:
        output.note(f"After that, {found.heir} acts for {found.owner} with KEYQUORUM_FOR={found.owner}.")
    if found.state == "waiting" and not found.by_operators:
        output.note(f"Revoking {found.owner} before that cancels the transfer.")


def _ask_the_new_owner(found: TransferRecord) -> None:
    if found.state == "waiting" and not found.accepted:
        old = f" --old-identity {found.fingerprint}" if found.by_operators or found.heir == found.owner else ""
        output.note(f"To accept it, {found.heir} runs: keyquorum identity accept {found.owner}{old}")


def _in_words(found: TransferRecord) -> str:
    if not found.heir:
        return f"No transfer of {found.owner} ({found.fingerprint[:16]}) waits any more."
    what = f"{found.owner} ({found.fingerprint[:16]}) to {found.heir} ({found.heir_fingerprint[:16]})"
    what = f"The {'operators' if found.by_operators else 'owner'} signed a transfer of {what}."
    if found.state != "waiting":
        return f"{what} It is {found.state}."
    if found.ending:
        return f"{what} Its period is over, but that is NOT COMMITTED yet. Do not revoke either identity before then."
    what += f" {found.heir} has {'accepted it' if found.accepted else 'NOT ACCEPTED it yet'}."
    if not found.earliest:
        return f"{what} Too few custodians count its waiting period; `keyquorum status` says why."
    return f"{what} It WAITS until {output.when(found.earliest)}{'' if found.accepted else ' at least'}."

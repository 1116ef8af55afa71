"""``keyquorum key rotate | repair | destroy | send | ceremonies | cancel``: the ceremonies for an existing key."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.commands.documents.bulletin import show_order
from keyquorum.cli.commands.keys.key import (
    KeyArgument,
    backups_of,
    dependents_of,
    erasures_under_way,
    retention,
    show_ceremonies,
    show_record,
    warn_of_erasure,
)
from keyquorum.cli.commands.proposals.inbox import inbox_of
from keyquorum.cli.ui import output, shorthand
from keyquorum.cli.ui.bars import bars
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_runtime.terminal.durations import duration

if TYPE_CHECKING:
    from keyquorum.admin.keys.ceremonies import Ended
    from keyquorum.sync import Client
    from keyquorum_core.ceremony.key_policy import KeyPolicy

_OperatorKeys = Annotated[
    list[Path] | None,
    typer.Option(
        help="Private key file of another operator who signs on this machine. Repeatable. For others, use --out.",
        show_default=False,
    ),
]
_Out = Annotated[
    Path | None,
    typer.Option(
        help="Only sign the order and write it to this new file. Others sign it with `keyquorum sign FILE`; then"
        " `key send` runs it.",
        show_default=False,
    ),
]
_Inbox = Annotated[
    bool, typer.Option("--inbox", help="Put the order into the operators' inboxes. It runs when enough have signed.")
]
_Yes = Annotated[bool, typer.Option("--yes", help="Do not ask before an epoch is destroyed.")]
_Force = Annotated[bool, typer.Option("--force", help="Destroy an epoch although data, services or results need it.")]
_Change = Annotated[
    str | None,
    typer.Option(metavar="DURATION", help="New value, as in `key create`. Default: no change.", show_default=False),
]


def rotate(
    key: KeyArgument,
    renew: Annotated[
        bool,
        typer.Option(
            "--fresh",
            help="Generate the epoch from new random values, for the current roster's committee and quorum rule,"
            " instead of deriving it from the current epoch. The admin of each custodian must approve it.",
        ),
    ] = False,
    suite: Annotated[
        str | None,
        typer.Option(
            help="Move to another sealing suite, such as MLKEM1024_P384. Owners keep their key files.",
            show_default=False,
        ),
    ] = None,
    lease: _Change = None,
    reattest: _Change = None,
    rotate_after: _Change = None,
    retain: _Change = None,
    absent_at_most: Annotated[
        int | None,
        typer.Option(min=0, max=64, help="New value, as in `key create`. Default: no change.", show_default=False),
    ] = None,
    recoverable: Annotated[
        bool | None,
        typer.Option(help="As in `key create`, for the new epoch only. Default: no change.", show_default=False),
    ] = None,
    epoch: Annotated[int, typer.Option(min=0, help="With --out: the new epoch's number. 0 means the next one.")] = 0,
    out: _Out = None,
    inbox: _Inbox = False,
    operator_key: _OperatorKeys = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Rotate a key, which gives it a new version (epoch).

    Running jobs keep the epoch that they started with. If some custodians are offline, the rotation continues without
    them, provided that the others form a commit quorum and the key's policy allows it. They receive their seeds when
    they return.

    The options also change the key's policy. Some changes need as many operators' signatures as a new roster: longer
    leases, rarer rotation, a first or shorter retention time, more absent custodians, --recoverable, --no-recoverable
    and --suite. --retain applies to the new epoch, once a later rotation has retired it.
    """
    from keyquorum_core.agreement import confirms

    if epoch and out is None and not inbox:
        raise typer.BadParameter("--epoch needs --out")
    with output.client_of(profile, passphrase_file) as client:
        changes = {
            "lease_seconds": lease,
            "reattest_seconds": reattest,
            "rotate_after_seconds": rotate_after,
        }
        given: dict[str, int | None] = {name: duration(text) for name, text in changes.items() if text is not None}
        if retain is not None:
            given["retain_seconds"] = retention(retain)
        if absent_at_most is not None:
            given["absent_at_most"] = absent_at_most
        if recoverable is not None:
            given["recoverable"] = recoverable
        before = client.key(key)
        policy = _changed(before.policy, given) if given else None
        # The coordinator could hide an epoch from only this reading, so that the older policy replaces the newer one.
        after = before if given else None
        if out is not None or inbox:
            _write(
                client,
                client.order_rotation(key, policy=policy, renew=renew, epoch=epoch, suite=suite, after=after),
                out,
                inbox,
                operator_key,
                as_json,
            )
            return
        with bars() as report:
            record = client.key_rotate(
                key,
                policy=policy,
                renew=renew,
                suite=suite,
                after=after,
                operator_keys=operator_key or (),
                progress=report,
            )
        if not as_json:
            output.line(f"Rotated key {key} to epoch {record.epoch}. Existing data can still be decrypted.")
        show_record(record, as_json)
        if record.absent and not confirms(record.quorum, record.quorum.mask(record.custodians)):
            output.note(
                f"warning: no one can encrypt small secrets with {key} until {', '.join(record.absent)} is back and"
                " repaired. Decrypting continues."
            )
        warn_of_erasure(client, before)


def _write(
    client: Client, order: bytes, out: Path | None, inbox: bool, operator_keys: list[Path] | None, as_json: bool
) -> None:
    from keyquorum.cluster.files.keyfiles import write_new

    if operator_keys:
        raise typer.BadParameter("--out signs with your own key only; add others with `keyquorum sign FILE`")
    if out is not None:
        write_new(out, order, private=False)
    if inbox:
        inbox_of(client.profile.path or "", None).add(order)
    show_order(order, [client.profile.principal("operator").name], as_json)
    if inbox:
        output.note(
            "It runs when enough operators have signed it with `keyquorum sign`. See `keyquorum key ceremonies`."
        )
        return
    output.note(f"Nothing has changed yet. The next operator runs: keyquorum sign {out} --operator-key KEY")
    output.note("with --out SIGNED. When enough have signed: keyquorum key send SIGNED")


def _changed(policy: KeyPolicy, given: dict[str, int | None]) -> KeyPolicy:
    from dataclasses import replace

    # Evidence is never older than a lease, so a shorter lease shortens that age too.
    fitting = {"reattest_seconds": min(policy.reattest_seconds, given.get("lease_seconds") or policy.lease_seconds)}
    return replace(policy, **(fitting | given))  # type: ignore[arg-type]


def repair(
    key: KeyArgument,
    custodian: Annotated[str, typer.Option(help="Id of the custodian that lacks its seeds.")],
    epoch: Annotated[int, typer.Option(min=0, help="The epoch. 0 means the newest.")] = 0,
    replace: Annotated[
        bool,
        typer.Option(
            "--replace",
            help="This custodian replaces the one that the epoch was certified with. The admin of each custodian"
            " must approve it.",
        ),
    ] = False,
    out: _Out = None,
    inbox: _Inbox = False,
    operator_key: _OperatorKeys = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Restore the missing seeds of a custodian.

    The custodian gets them from the other custodians that hold them, and checks each against the epoch's certificate.
    """
    with output.client_of(profile, passphrase_file) as client:
        if out is not None or inbox:
            _write(
                client,
                client.order_repair(key, custodian, epoch=epoch, replace=replace),
                out,
                inbox,
                operator_key,
                as_json,
            )
            return
        with bars() as report:
            ended = client.key_repair(
                key, custodian, epoch=epoch, replace=replace, operator_keys=operator_key or (), progress=report
            )
    _show_ended(ended, as_json)


def destroy(
    key: KeyArgument,
    epoch: Annotated[int, typer.Option(min=1, help="The epoch to destroy.")],
    operator_key: _OperatorKeys = None,
    out: _Out = None,
    inbox: _Inbox = False,
    yes: _Yes = False,
    force: _Force = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Destroy an epoch of a key permanently.

    Every custodian erases its seeds, after its admin has approved. Data that was encrypted with this epoch can never
    be decrypted again. The command first lists what is known to need the epoch, and the owners who have used it.
    """
    with output.client_of(profile, passphrase_file) as client:
        _confirm(client, key, epoch, ask=not yes and (out is None or inbox), force=force or not (out is None or inbox))
        if out is not None or inbox:
            _write(client, client.order_destruction(key, epoch), out, inbox, operator_key, as_json)
            for text in erasures_under_way(client, key, [epoch], ()) if inbox else ():
                output.note(f"{text} Then each custodian's admin approves it.")
            return
        with bars() as report:
            ended = client.key_destroy(key, epoch, operator_keys=operator_key or (), progress=report)
    _show_ended(ended, as_json)


def _confirm(client: Client, key: str, epoch: int, *, ask: bool, force: bool) -> None:
    """Says what is lost with an epoch, and asks whether to destroy it."""
    from keyquorum.admin.keys.dependents import next_steps

    if ask and not sys.stdin.isatty():
        raise RefusedError(
            Reason.APPROVAL, "there is no terminal to ask for confirmation", next_step="Use --yes to confirm"
        )
    dependents = dependents_of(client, key)
    needed = [each for each in dependents or () if each.epoch == epoch]
    for each in needed:
        output.note(f"WARNING: still under this epoch: {each}")
    _show_users(client, key, epoch)
    if (cover := backups_of(client, key)) is not None and cover.epoch > epoch and not cover.covered:
        output.note(f"WARNING: {cover}.")
    if needed and not force:
        raise RefusedError(
            Reason.STATE,
            f"epoch {epoch} of key {key} is still needed, so nothing was ordered",
            next_step=f"{next_steps(needed)}. With --force, everything that is still under the epoch is lost.",
        )
    if dependents is None:
        output.note("The cluster cannot say what depends on this epoch.")
    elif not needed:
        output.note("Nothing known needs this epoch. Owners may have backups, or files that they sealed offline.")
    if ask:
        typer.confirm(
            f"Data encrypted with {key} epoch {epoch} can never be decrypted again. Destroy the epoch?",
            abort=True,
            err=True,
        )


def _show_users(client: Client, key: str, epoch: int) -> None:
    try:
        users = client.key_users(key, epoch)
    except KeyquorumError as error:
        output.note(f"WARNING: the cluster cannot say who has used this epoch: {error.message}.")
        return
    if users:
        listed = "; ".join(f"{user.owner}, last on {output.when(user.last_at)}" for user in users)
        output.note(f"These owners have used the epoch, so ask them first: {listed}.")
    else:
        output.note("The custodians have released no key under this epoch.")


def send(
    file: Annotated[Path, typer.Argument(help="An order from --out that enough operators have signed.")],
    yes: _Yes = False,
    force: _Force = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Run the ceremony of a signed order.

    If you interrupt this command, the ceremony continues. Run it again to follow it.
    """
    from keyquorum.admin.keys.ceremonies import Ended
    from keyquorum.admin.keys.orders import peek_order
    from keyquorum_runtime.disk.files import read_bytes

    order = read_bytes(file, "order")
    plan = peek_order(order)
    with output.client_of(profile, passphrase_file) as client:
        if plan.kind == "destroy":
            _confirm(client, plan.key_id, plan.epoch, ask=not yes, force=force)
        with bars() as report:
            outcome = client.order_send(order, progress=report)
        if isinstance(outcome, Ended):
            _show_ended(outcome, as_json)
            return
        show_record(outcome, as_json)
        for before in client.key_epochs(plan.key_id)[1:2]:
            warn_of_erasure(client, before)


def ceremonies(
    key: Annotated[
        str, typer.Argument(metavar="[KEY]", help="Only show ceremonies of this key.", show_default=False)
    ] = "",
    limit: Annotated[int, typer.Option(min=0, help="How many of the latest to show. 0 shows all.")] = 1000,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """List key ceremonies and their state.

    For each ceremony, the list shows its current step, the custodians whose admins still have to approve it, and any
    error that stopped it.
    """
    with output.client_of(profile, passphrase_file) as client:
        records = client.ceremonies(key, limit=limit)
    if as_json:
        output.emit({"ceremonies": [each.as_dict() for each in records]})
    elif records:
        show_ceremonies(records)
    else:
        output.line("There are no ceremonies yet.")


def cancel(
    ceremony: Annotated[str, typer.Argument(metavar="CEREMONY", help="The ceremony's id.")],
    why: Annotated[str, typer.Option("--reason", help="Reason, which the custodians' admins can read.")] = "",
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Cancel a ceremony.

    The key stays as it was before the ceremony.
    """
    with output.client_of(profile, passphrase_file) as client:
        ceremony = shorthand.full_id(ceremony, lambda: [listed.ceremony_id for listed in client.ceremonies()])
        record = client.ceremony_cancel(ceremony, why)
    if as_json:
        output.emit(record.as_dict())
    else:
        show_ceremonies([record])


def _show_ended(ended: Ended, as_json: bool) -> None:
    if as_json:
        output.emit(ended.as_dict())
        return
    rows: list[tuple[str, object]] = [
        ("ceremony", f"{ended.ceremony_id}, to {ended.kind}"),
        ("key", f"{ended.key_id} epoch {ended.epoch}"),
        ("receipts from", ", ".join(ended.receipts)),
    ]
    rows += [("WRONG SEEDS", f"{name} sent {count} wrong seeds") for name, count in sorted(ended.wrong.items())]
    if ended.note:
        rows.append(("note", ended.note))
    output.table("", ("", ""), rows)

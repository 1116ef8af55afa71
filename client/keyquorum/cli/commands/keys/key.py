"""``keyquorum key``: creates, lists and shows the cluster's keys, which the custodians generate together."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum.cli.ui.bars import bars
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.terminal.durations import duration, in_words

if TYPE_CHECKING:
    from collections.abc import Sequence

    from keyquorum.admin.keys.ceremonies import CeremonyRecord
    from keyquorum.admin.keys.dependents import Dependent, RetiredEpoch
    from keyquorum.cluster.backup_cover import BackupCover
    from keyquorum.cluster.keys import KeyRecord
    from keyquorum.sync import Client
    from keyquorum_core.ceremony.key_policy import KeyPolicy
    from keyquorum_core.quorum import Quorum


_LEASE = "1h"
_REATTEST = "30m"
_FOREVER = "forever"

KeyArgument = Annotated[str, typer.Argument(metavar="KEY", help="The key's id.")]


def create(
    key: KeyArgument,
    suite: Annotated[
        str, typer.Option(help="Sealing suite: MLKEM768_X25519 or MLKEM1024_P384, with an optional +KEM.")
    ] = "MLKEM768_X25519",
    lease: Annotated[
        str,
        typer.Option(
            metavar="DURATION",
            help="How long a worker may keep a released key before it must renew its lease: 5s to 7d.",
        ),
    ] = _LEASE,
    reattest: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="Maximum age of the worker's evidence when it renews a lease. At most as long as the lease."
            f" Default: {_REATTEST}, or the lease if that is shorter.",
        ),
    ] = None,
    rotate_after: Annotated[
        str,
        typer.Option(
            metavar="DURATION", help="Rotate the key automatically when its epoch is this old: never, or at least 60s."
        ),
    ] = "never",
    retain: Annotated[
        str,
        typer.Option(
            metavar="DURATION",
            help="Erase a retired epoch automatically when nothing known has needed it for this long. With forever, it"
            " stays until the operators destroy it.",
        ),
    ] = _FOREVER,
    absent_at_most: Annotated[
        int, typer.Option(min=0, max=64, help="How many custodians may be absent when the key is rotated.")
    ] = 1,
    canary: Annotated[
        bool, typer.Option("--canary", help="Make a key for drills only. Drills can inject faults into its use.")
    ] = False,
    recoverable: Annotated[
        bool,
        typer.Option(
            "--recoverable",
            help="Let a threshold of operators transfer an owner's data under this key, if that owner leaves.",
        ),
    ] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Create a threshold key.

    The custodians generate the key together in a ceremony, so no machine ever holds all of it. You need an operator's
    profile.
    """
    from keyquorum_core.ceremony.key_policy import KeyPolicy

    policy = KeyPolicy(
        lease_seconds=duration(lease),
        reattest_seconds=min(duration(_REATTEST), duration(lease)) if reattest is None else duration(reattest),
        rotate_after_seconds=duration(rotate_after),
        retain_seconds=retention(retain),
        absent_at_most=absent_at_most,
        canary=canary,
        recoverable=recoverable,
    )
    with output.client_of(profile, passphrase_file) as client, bars() as report:
        record = client.key_create(key, suite=suite, policy=policy, progress=report)
    if not as_json:
        output.line(f"Created key {key}. Its shares are held by {', '.join(record.custodians)}.")
    show_record(record, as_json)


def retention(text: str) -> int | None:
    """The value of ``--retain`` in seconds, or None for no schedule."""
    if text == "never":  # it could mean "never erase" as well as "never retain"
        raise typer.BadParameter(f"write {_FOREVER} to keep retired epochs, or 0s to erase them", param_hint="--retain")
    return None if text == _FOREVER else duration(text)


def list_keys(
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """List the cluster's keys.

    The command verifies the certificate of each key's newest version (epoch).
    """
    with output.client_of(profile, passphrase_file) as client:
        records = client.keys()
    if as_json:
        output.emit({"keys": [record.as_dict() for record in records]})
        return
    output.table(
        "",
        ("key", "epoch", "state", "suite", "created", "seeds", "stale"),
        [
            (r.key_id, r.epoch, r.state, r.suite, output.when(r.created_at), r.seed_count, ", ".join(r.stale) or "-")
            for r in records
        ],
    )


def show(
    key: KeyArgument,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show a key and its versions (epochs).

    The output says who certified each epoch, which custodians lack their seeds, and what still needs each retired
    epoch. Operators also see running and failed ceremonies.
    """
    from keyquorum.data.uses import some_of

    with output.client_of(profile, passphrase_file) as client:
        epochs = client.key_epochs(key)
        dependents = dependents_of(client, key) or ()
        operator = client.profile.operator is not None
        ceremonies = [each for each in client.ceremonies(key) if each.step != "done"] if operator else []
        has_retired = any(each.state == "retired" and not each.policy.canary for each in epochs)
        retired = client.key_retired(key) if has_retired else ()
        numbers = [] if as_json else [epoch.epoch for epoch in retired]
        cover = backups_of(client, key) if numbers else None
        orders = erasures_under_way(client, key, numbers, ceremonies) if operator and numbers else []
    if as_json:
        listed = {"epochs": [each.as_dict() for each in epochs], "ceremonies": [each.as_dict() for each in ceremonies]}
        listed["retired"] = [epoch.as_dict() for epoch in retired]
        output.emit(epochs[0].as_dict() | listed | {"dependents": [each.as_dict() for each in dependents]})
        return
    show_epoch(epochs[0])
    output.table(
        "Epochs",
        ("epoch", "state", "created", "retired", "destroyed", "certified by", "absent", "stale"),
        [
            (
                each.epoch,
                each.state,
                output.when(each.created_at),
                output.when(each.retired_at),
                output.when(each.ended_at),
                ", ".join(each.custodians),
                ", ".join(each.absent) or "-",
                ", ".join(each.stale) or "-",
            )
            for each in epochs
        ],
    )
    show_ceremonies(ceremonies)
    for epoch in retired:
        _show_retired(epoch, with_age=True)
    for each in epochs:
        if each.state == "active" and (needs := [str(one) for one in dependents if one.epoch == each.epoch]):
            output.detail(f"Under epoch {each.epoch}: {some_of(needs)}.")
    if cover is not None and cover.is_awaited:
        output.note(f"`keyquorum data migrate` waits, because {cover}.")
    for text in orders:
        output.note(text)


def backups_of(client: Client, key: str) -> BackupCover | None:
    """The backups of the key's newest epoch, or None if the cluster cannot report them."""
    try:
        return client.key_backups(key)
    except KeyquorumError:
        return None


def erasures_under_way(
    client: Client, key: str, epochs: Sequence[int], ceremonies: Sequence[CeremonyRecord]
) -> list[str]:
    """For each of these epochs whose erasure is ordered: the operators or admins for whom that waits."""
    from keyquorum.admin.keys.ceremonies import approval_step
    from keyquorum.admin.proposals import Inbox

    awaited = {
        record.epoch: approval_step(record.ceremony_id, record.waiting)
        for record in ceremonies
        if record.kind == "destroy" and record.epoch in epochs and record.waiting and record.step != "cancelled"
    }
    with suppress(KeyquorumError):  # a cluster that was set up by hand has no inboxes
        view = Inbox(client.profile.path or "", None).view()
        for epoch in epochs:
            order = view.pending(f"order to destroy {key} epoch {epoch}")
            if order is not None and (item := view.item(order)).missing:
                others = [
                    operator.name for operator in client.profile.roster.operators if operator.name not in item.signed_by
                ]
                awaited.setdefault(
                    epoch, f"waits for {item.missing} of these operators to run `keyquorum sign`: {', '.join(others)}"
                )
    return [f"The erasure of epoch {epoch} {text}." for epoch, text in sorted(awaited.items())]


def dependents_of(client: Client, key: str) -> tuple[Dependent, ...] | None:
    """What depends on the key's epochs, or None if the cluster cannot say it."""
    try:
        return client.key_dependents(key)
    except KeyquorumError:
        return None


def warn_of_erasure(client: Client, record: KeyRecord) -> None:
    """For an epoch that a rotation has just retired, prints whether it is erased, and what depends on it."""
    for retired in () if record.policy.canary else client.key_retired(record.key_id):
        if retired.epoch == record.epoch:
            _show_retired(retired, with_age=False)


def _show_retired(retired: RetiredEpoch, *, with_age: bool) -> None:
    from keyquorum.admin.status.erasures import erasure_warning
    from keyquorum_core.times import span

    now = int(time.time())
    age = f", retired {span(now - retired.retired_at)} ago," if with_age else ""
    output.note(f"Epoch {retired.epoch}{age} {erasure_warning(retired, now, most=None)}.")


def show_ceremonies(ceremonies: Sequence[CeremonyRecord]) -> None:
    """Prints the state of ceremonies, and what stopped them."""
    if ceremonies:
        output.table(
            "Ceremonies",
            ("ceremony", "kind", "key", "epoch", "step", "updated", "waits for", "error"),
            [
                (
                    each.ceremony_id,
                    each.kind,
                    each.key_id,
                    each.epoch,
                    each.step,
                    output.when(each.updated_at),
                    ", ".join(each.waiting) or "-",
                    f"{each.error.reason}: {each.error.message}" if each.error is not None else "-",
                )
                for each in ceremonies
            ],
        )


def show_record(record: KeyRecord, as_json: bool) -> None:
    """Prints one epoch, for scripts or people."""
    if as_json:
        output.emit(record.as_dict())
    else:
        show_epoch(record)


def show_epoch(record: KeyRecord) -> None:
    """Prints one epoch, for people."""
    rows = [
        ("key", record.key_id),
        ("epoch", record.epoch),
        ("state", record.state),
        ("suite", record.suite),
        ("quorum", record.quorum.words()),
        ("ceremony", record.ceremony_id),
        ("created", output.when(record.created_at)),
        ("seeds", record.seed_count),
        *policy_rows(record.policy, record.quorum),
        ("certified by", ", ".join(record.custodians)),
        ("certificate", f"sha256:{record.certificate_sha256}"),
    ]
    if record.absent:
        rows.append(("made without", ", ".join(record.absent)))
    if record.stale:
        rows.append(("must be repaired", ", ".join(record.stale)))
    output.table("", ("", ""), rows)


def policy_rows(policy: KeyPolicy, quorum: Quorum) -> list[tuple[str, str]]:
    """A key's policy as rows of a table."""
    from keyquorum_core.commit_quorums import decisions

    # A rotation also needs a commit quorum, whatever the policy allows.
    absent = min(policy.absent_at_most, len(quorum.ids) - decisions(quorum).size)
    rows = [
        (
            "lease",
            f"{in_words(policy.lease_seconds)}, renewed with evidence not older than"
            f" {in_words(policy.reattest_seconds)}",
        ),
        ("rotates after", in_words(policy.rotate_after_seconds)),
        ("keeps retired epochs", _retention_in_words(policy.retain_seconds)),
        ("may miss a rotation", f"{absent} custodian{'s' if absent != 1 else ''}"),
    ]
    if policy.recoverable:
        rows.append(("recoverable", "yes: the operators can transfer an owner's data to another owner"))
    return [*rows, ("canary", "yes: for drills only")] if policy.canary else rows


def _retention_in_words(seconds: int | None) -> str:
    if seconds is None:
        return "until the operators destroy them"
    return f"{in_words(seconds)} after they were last needed" if seconds else "only while they are needed"

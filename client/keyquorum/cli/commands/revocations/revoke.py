"""``keyquorum revoke``: operators revoke a job, owner, worker or other subject, or lift a revocation.

Custodians apply a revocation as soon as they receive it.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from keyquorum.cli.commands.documents.bulletin import note_unknown_origin
from keyquorum.cli.commands.proposals.inbox import inbox_of, show_changes
from keyquorum.cli.ui import output
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_runtime.terminal.durations import seconds_until

if TYPE_CHECKING:
    from keyquorum.admin.revocations.lists import HeldRevocations
    from keyquorum.cluster.profile import Profile
    from keyquorum_core.operators.bulletin import Bulletin
    from keyquorum_core.revocations import Revocations


_SUBJECTS: Final = {
    "job": ("JOB", "a job.", "The job's id."),
    "owner": (
        "FINGERPRINT",
        "an owner.",
        "The owner's name, fingerprint or public key file, or the ledger's owner_sha256.",
    ),
    "worker": (
        "SHA256",
        "a worker's key.",
        "SHA-256 of the worker's recipient key, as in the ledger, or its first 12 digits.",
    ),
    "hardware": (
        "KIND:ID",
        "a machine.",
        "The machine's name or the hardware's id, as in the inventory: sev-snp:CHIP_ID, tpm2:…, nvidia-gpu:SERIAL …",
    ),
    "measurement": (
        "TYPE:HEX",
        "a measurement: workers that have it get no keys.",
        "The image's name, or type and value of the measurement, such as sev-snp:LAUNCH_MEASUREMENT.",
    ),
    "policy": ("SHA256", "a policy bundle.", "The policy bundle's digest, or its first 12 digits."),
    "roster": (
        "SHA256",
        "a version of the roster: custodians release no keys with it.",
        "The roster's version or digest.",
    ),
}
"""For each command: the name of its argument, what it revokes, and the argument's help."""

_WITHHELD: Final = "If a reinstatement was signed that the coordinator may withhold"
_ONCE_SIGNED: Final = f"{_WITHHELD}, call the other operators: `keyquorum sign` has the same list again for them."
_REPEAT: Final = f"The list is proposed already. {_WITHHELD}, repeat this command when the list is in force."
_COMPLETE: Final = (
    "It has enough signatures. If `keyquorum revoke list` does not show it soon, the coordinator withholds it: see"
    f" docs/guides/incidents/coordinator-compromise.md. {_WITHHELD}, repeat this command when the list is in force."
)

_Reason = Annotated[
    str, typer.Option(help="Reason for the change. It is public: other operators and those refused can read it.")
]
_Lift = Annotated[bool, typer.Option("--lift", help="Reinstate the subject instead, by removing its revocation.")]
_Unknown = Annotated[
    bool,
    typer.Option("--unknown", help="Revoke a subject that the cluster does not know yet. Give its full name or id."),
]
_Expires = Annotated[
    str,
    typer.Option(
        metavar="DURATION",
        help="How long the new list of revocations is valid, such as 90d or 1y. Custodians release no keys with an"
        " expired list: sign a new one in time.",
    ),
]
_From = Annotated[
    Path | None,
    typer.Option(
        "--from", help="File with the list of revocations to change. Default: the coordinator's.", show_default=False
    ),
]
_Offline = Annotated[
    bool,
    typer.Option(
        "--offline",
        help="Do not contact the coordinator. Changes the list in --from, or starts a new list. Needs --out.",
    ),
]
_Out = Annotated[
    Path | None,
    typer.Option(help="Also write the signed list to this file. It must not exist yet.", show_default=False),
]
_Keys = Annotated[
    list[Path] | None,
    typer.Option(
        "--operator-key",
        help="Private key file of another operator who signs, if the roster needs several. Repeatable.",
        show_default=False,
    ),
]


@dataclass(frozen=True, slots=True)
class _Wish:
    """The arguments of a command line."""

    target: str
    subject: str
    reason: str
    lift: bool
    expires: str
    base: Path | None
    offline: bool
    out: Path | None
    keys: tuple[Path, ...]
    unknown: bool = False


def _command(target: str) -> output.Command:
    """Makes the command that revokes one kind of subject."""
    metavar, what, about = _SUBJECTS[target]
    named = typer.Argument(metavar=metavar, help=about)

    def revoke(
        subject: str = named,
        *,
        reason: _Reason,
        lift: _Lift = False,
        unknown: _Unknown = False,
        expires: _Expires = "1y",
        base: _From = None,
        offline: _Offline = False,
        out: _Out = None,
        operator_key: _Keys = None,
        profile: output.ProfileOption = None,
        passphrase_file: output.PassphraseFileOption = None,
        as_json: output.JsonOption = False,
    ) -> None:
        wish = _Wish(target, subject, reason, lift, expires, base, offline, out, tuple(operator_key or ()), unknown)
        _revoke(wish, profile, passphrase_file, as_json)

    revoke.__doc__ = f"Revoke {what}"
    return revoke


job = _command("job")
owner = _command("owner")
worker = _command("worker")
hardware = _command("hardware")
measurement = _command("measurement")
policy = _command("policy")
roster = _command("roster")


def revoke_job(
    job: Annotated[str, typer.Argument(metavar="JOB", help="The job's id.")],
    reason: _Reason,
    unknown: _Unknown = False,
    out: _Out = None,
    operator_key: _Keys = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Revoke a job, as an operator."""
    wish = _Wish("job", job, reason, False, "1y", None, False, out, tuple(operator_key or ()), unknown)
    _revoke(wish, profile, passphrase_file, as_json)


def send(
    file: Annotated[Path, typer.Argument(help="A list of revocations that enough operators signed.")],
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Send a signed list of revocations to the cluster.

    The coordinator passes it on to every custodian.
    """
    from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE
    from keyquorum_runtime.disk.files import read_bytes

    envelope = read_bytes(file, "document", max_bytes=MAX_BULLETIN_ENVELOPE)
    with output.client_of(profile, passphrase_file) as client:
        before = client.revocations()
        held = client.revoke(envelope, after=before)
    _show_sent(before.in_ledger, held, as_json)


def show(
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """List revocations.

    Shows the newest list, and the custodians that do not have this version of it yet.
    """
    with output.client_of(profile, passphrase_file) as client:
        held = client.revocations()
    if as_json:
        output.emit(_facts(held))
        return
    _show_document(held.document)
    entries = sorted(held.revocations.revoked.values(), key=lambda each: each.name)
    if entries:
        output.table(
            "",
            ("revoked", "subject", "reason", "since"),
            [(each.target, each.subject, each.reason, output.when(each.at)) for each in entries],
        )
    _show_custodians(held, unchanged=True)


def _revoke(wish: _Wish, profile: Path | None, passphrase_file: Path | None, as_json: bool) -> None:
    from keyquorum.admin.documents.lineage import Lineage
    from keyquorum.admin.revocations.lists import open_revocations, successor
    from keyquorum.cli.commands.revocations.unentered_lists import (
        can_follow,
        newest_held,
        own_revocations,
        review,
        show_left_out,
        unentered,
    )
    from keyquorum.cluster.change_outcomes import in_words
    from keyquorum.cluster.files.keyfiles import unlock, write_new
    from keyquorum.cluster.profile import load_profile
    from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE, peek_bulletin, sign_bulletin
    from keyquorum_core.revocations import NOTHING, Revocation, Revocations, changes
    from keyquorum_runtime.disk.files import read_bytes

    if wish.offline and wish.out is None:
        raise typer.BadParameter("--offline needs --out, because the list is not sent")
    seconds = seconds_until(wish.expires)
    if seconds == 0:
        raise typer.BadParameter("--expires: a list of revocations must expire")
    path = profile if profile and wish.offline else output.needs_profile(profile)
    found = load_profile(path)
    alone = 1 + len(wish.keys) < found.roster.operator_threshold
    inbox = inbox_of(path, None) if alone and wish.out is None and output.has_joined(path) else None
    previous: Bulletin | None = None
    lineage = Lineage(found.roster.cluster_id)
    if wish.base is not None:
        previous = open_revocations(read_bytes(wish.base, "present document", MAX_BULLETIN_ENVELOPE), found)
        lineage = replace(lineage, given=previous)
        if lineage.cluster_id and not previous.cluster_id:
            note_unknown_origin(wish.base)
    me = found.principal("operator")
    present, waits = None, False
    others: list[Bulletin] = []
    if wish.base is None and not wish.offline:
        with output.client_of(profile, passphrase_file) as client:
            present = client.revocations()
    subject, *also = _subjects(wish, found, present.document if present else previous, profile, passphrase_file)
    wish = replace(wish, subject=subject)
    if present is not None:
        previous, lineage = newest_held(present), present.lineage
        # A proposal that still waits is part of the next one, which would otherwise drop its entries.
        latest = inbox.latest("revocations") if inbox else None
        if latest and (previous is None or latest.version > previous.version):
            previous = replace(peek_bulletin(latest.envelope), signers=latest.signed_by(found.roster))
            waits = bool(inbox and inbox.item(latest.digest).missing)
            # A void list is no proposal, and must not keep its subjects from being revoked.
            if waits or can_follow(previous, lineage):
                _end_if_proposed(wish, (subject, *also), present.in_ledger, Revocations.read(previous), waits=waits)
        if previous is not None and lineage.cluster_id:
            reviewed, lineage = review(previous, present, me.name, waits=waits, as_json=as_json)
            previous, waits = reviewed, waits and reviewed is previous
        others = unentered(present, inbox.view() if inbox else None, found.roster)
    ask = output.passphrase_source(passphrase_file)
    signers = [unlock(me.key_file, "operator", me.name, ask)]
    signers += [unlock(path, "operator", None, ask) for path in wish.keys]
    now = int(time.time())
    following = partial(
        successor,
        previous,
        found.cluster,
        Revocation(wish.target, wish.subject, wish.reason, now),
        lift=wish.lift,
        now=now,
        expires_at=now + seconds,
        signers=[each.identity for each in signers],
        lineage=lineage,
        also=also,
        keep=own_revocations(others, present, me.name) if present else (),
    )
    is_listed, already = False, None
    try:
        made, envelope = following()
    except StateError as error:
        if error.reason is not Reason.EXISTS or present is None or not lineage.cluster_id:
            raise
        # The coordinator could withhold a lift, or have a stale quorum hide one. Only another change excludes that.
        # The command fails, so it must not bring the list's end nearer.
        made, envelope = following(again=True, expires_at=max(now + seconds, previous.expires_at if previous else 0))
        # The entry could be from a list that the ledger lacks.
        in_ledger = all(present.in_ledger.find(wish.target, each) for each in (subject, *also))
        is_listed, already = True, error if present.is_confirmed and in_ledger else None
    if present is not None:
        if is_listed and (more := changes(present.in_ledger, Revocations.read(made))):
            show_changes("The list also has these changes", "", more, err=True)
        show_left_out(others, present, made, {(wish.target, each) for each in (subject, *also)})
    if inbox is not None:
        # A new proposal would supersede the one that the others are signing, and lose their signatures.
        # But they must not be called to sign a waiting lift as the same list again.
        if is_listed and waits and previous is not None and previous.body == made.body:
            made = previous
        else:
            made = replace(made, version=max(made.version, inbox.view().next_version(made.kind)))
        item = inbox.add(sign_bulletin(made, [each.identity for each in signers]))
        # The coordinator could hide that the proposal is complete, and withhold a lift that follows it.
        _end_if(already, _REPEAT if made is previous else _ONCE_SIGNED)
        if as_json:
            output.emit({**item.as_dict(), "version": made.version, "sha256": made.digest, "sent": False})
        else:
            show_changes(item.title, item.digest, item.changes)
        if is_listed:
            output.note(f"This {wish.target} is listed already, so the list is only signed again.")
        if made is previous:
            output.note(_REPEAT)
        output.note("NOT IN FORCE YET. Call the other operators: they must run `keyquorum sign`.")
        return
    missing = found.roster.operator_threshold - len({each.identity.public for each in signers})
    if missing > 0 and wish.out is None:
        _end_if(already, f"{_WITHHELD}, have enough operators sign the list again: use --operator-key or --out.")
        raise RefusedError(
            Reason.SIGNATURE_MISSING,
            "the roster needs the signatures of more operators",
            expected=f"{found.roster.operator_threshold} operators",
            actual=", ".join(each.name for each in signers),
            next_step="Give --operator-key for the other operators. Or use --out FILE, have them sign it with"
            " `keyquorum sign FILE`, and then run `keyquorum revoke send FILE`.",
        )
    if wish.out is not None:
        write_new(wish.out, envelope, private=False)
    before = Revocations.read(previous) if previous is not None else NOTHING
    if present is not None:  # the coordinator's list can have entries that are not in force
        before = present.in_ledger
    if wish.offline or missing > 0:
        _end_if(already, f"{_WITHHELD}, have the others sign {wish.out}, and run `keyquorum revoke send` with it.")
        _show_unsent(before, made, max(0, missing), as_json)
        return
    with output.client_of(profile, passphrase_file) as client:
        held = client.revoke(envelope, after=present)
    if is_listed and held.confirmation is not None:
        message = f"this {wish.target} is listed already. The list was signed again, and {in_words(held.confirmation)}"
        step = "Once it is committed or in force, no reinstatement that was signed earlier can follow."
        details = {**held.confirmation.missing, "outcome": str(held.confirmation.outcome)}
        raise StateError(Reason.EXISTS, message, actual=wish.subject[:200], next_step=step, details=details)
    _show_sent(before, held, as_json)


def _end_if_proposed(
    wish: _Wish, subjects: Sequence[str], in_force: Revocations, proposed: Revocations, *, waits: bool
) -> None:
    """Fails if the proposal has all that the command would do, and the list in force does not."""
    from keyquorum_core.revocations import Revocation

    names = [Revocation(wish.target, each, wish.reason, 0).name for each in subjects]
    is_in_force, is_proposed = (
        all((name in each.revoked) != wish.lift for name in names) for each in (in_force, proposed)
    )
    if is_proposed and not is_in_force:
        raise StateError(
            Reason.NOT_FOUND if wish.lift else Reason.EXISTS,
            f"{'lifting ' * wish.lift}the revocation of this {wish.target} is proposed, but NOT IN FORCE YET",
            next_step="Call the other operators: they must run `keyquorum sign`." if waits else _COMPLETE,
        )


def _end_if(already: StateError | None, step: str) -> None:
    """Scripts tell by ``EXISTS`` that the subject was revoked before."""
    if already is not None:
        already.next_step = step
        raise already


def _subjects(
    wish: _Wish, found: Profile, listed: Bulletin | None, profile: Path | None, passphrase_file: Path | None
) -> tuple[str, ...]:
    """What the command's argument means."""
    from keyquorum.admin.revocations.subjects import known_here, require_exact, typed, unambiguous
    from keyquorum_core.revocations import NOTHING, Revocations

    text = typed(wish.target, wish.subject)
    here = known_here(found, Revocations.read(listed) if listed else NOTHING, wish.target, text)
    # Someone could make two digests that begin alike, and a host could report a machine's name as an id. The listed one
    # would be revoked again, and not the other. So the list alone explains a short form only for a lift.
    if here and (wish.lift or text in here or known_here(found, NOTHING, wish.target, text)):
        return here
    if wish.offline or wish.unknown:
        return require_exact(wish.target, text, f"you gave {'--offline' if wish.offline else '--unknown'}")
    with output.client_of(profile, passphrase_file) as client:
        stated = client.subjects(wish.target, text)
    return unambiguous(wish.target, text, tuple(sorted({*here, *stated})))


def _facts(held: HeldRevocations) -> dict[str, object]:
    document, revocations, found = held.document, held.revocations, held.confirmation
    return {
        "version": document.version if document is not None else 0,
        "sha256": document.digest if document is not None else "",
        "expires_at": document.expires_at if document is not None else 0,
        "signed_by": list(document.signers) if document is not None else [],
        "revoked": [entry.as_json() for _, entry in sorted(revocations.revoked.items())],
        "lifted": [entry.as_json() for _, entry in sorted(revocations.lifted.items())],
        "custodians": [each.as_dict() for each in held.custodians],
        **({} if found is None else {"outcome": str(found.outcome), "as_of": found.as_of}),
    }


def _show_unsent(before: Revocations, made: Bulletin, missing: int, as_json: bool) -> None:
    from keyquorum_core.revocations import Revocations, changes

    changed = changes(before, Revocations.read(made))
    if as_json:
        output.emit(
            {"version": made.version, "sha256": made.digest, "changes": changed, "sent": False, "missing": missing}
        )
        return
    _show_document(made)
    for each in changed:
        output.line(f"  {each}")
    if missing:
        output.note(f"NOT VALID YET: more operators must sign it with `keyquorum sign FILE`: {missing}.")
    else:
        output.note("Not sent. Install it at each custodian with `keyquorum-custodian install FILE --dir DIR`.")


def _show_sent(before: Revocations, held: HeldRevocations, as_json: bool) -> None:
    from keyquorum_core.revocations import changes

    changed = changes(before, held.revocations)
    if as_json:
        output.emit({**_facts(held), "changes": changed, "sent": True, "jobs": list(held.jobs)})
        return
    _show_document(held.document)
    for each in changed or ("no change",):
        output.line(f"  {each}")
    for job in held.jobs:
        output.line(f"  job {job} was stopped or removed from its worker")
    _show_custodians(held)


def _show_document(document: Bulletin | None) -> None:
    if document is None:
        output.line("There are no revocations yet.")
        return
    output.line(f"{document.name} for {document.cluster}, valid until {output.when(document.expires_at)}")
    output.line(f"  sha256 {document.digest}")


def _show_custodians(held: HeldRevocations, *, unchanged: bool = False) -> None:
    if (found := held.confirmation) is not None:
        from keyquorum.cluster.change_outcomes import in_words, left_open

        # A stale quorum could hide a later list.
        caveat = left_open(found) if unchanged else ""
        if held.document is not None:
            output.line(f"This list {in_words(found)}{caveat}.")
        elif not held.is_confirmed:
            output.line(f"NOT CONFIRMED by {', '.join(sorted(found.missing))}{caveat}.")
        return
    rows = [
        (each.custodian, each.version or "none", each.problem)
        for each in held.custodians
        if held.document is not None and each.digest != held.document.digest
    ]
    if rows:
        output.table(
            "Custodians without this version (reported by the coordinator):", ("custodian", "has version", "why"), rows
        )

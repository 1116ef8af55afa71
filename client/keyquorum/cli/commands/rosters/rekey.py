"""``keyquorum rekey``: replaces a custodian's keys, so that copies of its folder become useless."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum.cli.ui.bars import bars
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError

if TYPE_CHECKING:
    from keyquorum.admin.rosters.editing import SignedRoster
    from keyquorum.admin.rosters.rekeying import RekeyChange
    from keyquorum.cluster.files.keyfiles import PassphraseSource
    from keyquorum.cluster.keys import KeyRecord
    from keyquorum.cluster.profile import Profile
    from keyquorum.cluster.progress import ProgressCallback
    from keyquorum.sync import Client
    from keyquorum_core.operators.roster import Roster

_LOOK_SECONDS = 2.0


def renew(
    card: Annotated[Path, typer.Argument(help="The custodian's new enrolment card, from `keyquorum-custodian rekey`.")],
    roster: Annotated[
        Path | None,
        typer.Option(
            help="File for the next roster. If the file exists, your signature is added to it. Default:"
            " roster-N.json in the profile's folder.",
            show_default=False,
        ),
    ] = None,
    operator_key: Annotated[
        list[Path] | None,
        typer.Option(help="Private key file of another operator who signs, too. Repeatable.", show_default=False),
    ] = None,
    without: Annotated[
        list[str] | None,
        typer.Option(
            help="Do not wait for this custodian, which is repaired when it returns. Repeatable.",
            show_default=False,
        ),
    ] = None,
    wait: Annotated[
        bool, typer.Option(help="Wait until the roster is installed everywhere, then rotate the keys.")
    ] = True,
    yes: Annotated[
        bool, typer.Option("--yes", help="Do not ask. Use it only if you have compared the fingerprint already.")
    ] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Replace the keys of a custodian whose folder may have been copied.

    Makes and signs the next roster, says where to install it and what to restart, and waits for that. Then rotates all
    keys that the custodian holds, and lists what you still have to do. You can interrupt the command and run it again:
    it continues where it stopped.

    If the roster needs several operators, they run the command one after the other, each with the roster file from the
    previous one. Exit status 1 if a rotation failed.
    """
    from keyquorum.admin.rosters.rekeying import missing_signatures, new_since, open_change, require_new
    from keyquorum.cluster.profile import follow_profile, load_profile
    from keyquorum.sync import connect
    from keyquorum_runtime.disk.files import read_bytes

    path, ask = output.needs_profile(profile), output.passphrase_source(passphrase_file)
    pinned, data = load_profile(path), read_bytes(card, "enrolment card")
    change = open_change(data, pinned.roster)
    say: Callable[[str], None] = (lambda text: None) if as_json else output.line
    found: dict[str, object] = {
        "custodian": change.after.id,
        "fingerprint": change.after.identity.fingerprint,
        "stage": "signatures",
    }
    if change.is_done:
        since = new_since(pinned, change.after.id)
        found["keys_since"] = {"version": since.version, "issued_at": since.issued_at}
        _compare_again(change, since, yes or as_json, say)
    else:
        require_new(data, pinned)
        found["first"] = first = _look_ahead(pinned, change.after.id, ask)
        _tell("First", first, say)
        # A question needs its fingerprint, also when standard output has only JSON.
        asks = not yes and sys.stdin.isatty()
        _compare(change, yes, output.note if as_json and asks else say)
        file = roster or path.parent / f"roster-{pinned.roster.version + 1}.json"
        signed = _sign(path, pinned, data, file, operator_key or (), ask)
        found["roster"] = {"version": signed.roster.version, "sha256": signed.roster.digest, "file": str(file)}
        found["missing_signatures"] = missing = missing_signatures(signed)
        if missing:
            say(f"More operators must sign: {missing}. Send {file} and {card.name} to each of them, to run:")
            say(f"  keyquorum rekey {card.name} --roster {file.name}")
            _end(found, as_json)
            return
        follow_profile(path, [signed.envelope])
        pinned = load_profile(path)
        say(f"Version {pinned.roster.version} of the roster is signed. Your profile now uses it.")
    with connect(pinned, passphrase=ask) as client:
        _go_on(client, change, found, without or (), operator_key or (), wait=wait, say=say)
    _end(found, as_json)


def _end(found: dict[str, object], as_json: bool) -> None:
    if as_json:
        output.emit(found)
    if found["stage"] == "rotate":
        raise typer.Exit(1)


def _tell(what: str, tasks: Sequence[Mapping[str, str]], say: Callable[[str], None]) -> None:
    for each in tasks:
        say(f"{what}: {each['text']}")
        say(f"  {each['command']}")


# -- signing -----------------------------------------------------------------------------------------------------------


def _look_ahead(pinned: Profile, name: str, ask: PassphraseSource) -> list[dict[str, str]]:
    """Returns what to do before the custodian gets new keys; nothing if the coordinator cannot be reached."""
    from keyquorum.admin.rosters.rekeying import do_first
    from keyquorum.sync import connect

    try:
        with connect(pinned, passphrase=ask) as client:
            return [each.as_dict() for each in do_first(client.status(patient=False), name)]
    except UnavailableError:
        return []


def _compare(change: RekeyChange, yes: bool, say: Callable[[str], None]) -> None:
    """Shows what changes, and asks the operator to compare the fingerprint."""
    from keyquorum_core.encoding.names import read_aloud

    before, after = change.before, change.after
    say(f"Custodian {after.id} ({after.jurisdiction}) gets new keys: identity, HPKE, witness and TLS.")
    if before.address != after.address:
        say(f"Its address changes from {before.shown_address} to {after.shown_address}.")
    say(f"  old fingerprint  {read_aloud(before.identity.fingerprint)}")
    say(f"  new fingerprint  {read_aloud(after.identity.fingerprint)}")
    if yes:
        return
    if not sys.stdin.isatty():
        raise RefusedError(
            Reason.APPROVAL,
            "the fingerprint was not compared",
            next_step=f"Call the admin of {after.id} and compare the new fingerprint. Then use --yes.",
        )
    say(f"Call the admin of {after.id}, at a number that you know, and ask for the new fingerprint.")
    typer.confirm("Is the fingerprint the same?", abort=True, err=True)


def _compare_again(change: RekeyChange, since: Roster, yes: bool, say: Callable[[str], None]) -> None:
    """The roster has the card's keys. The card could be from an earlier change, before the folder was copied."""
    from keyquorum_core.encoding.names import read_aloud

    name, date = change.after.id, output.when(since.issued_at)
    say(f"Version {since.version} of the roster, from {date}, already has this card's keys.")
    say(f"  fingerprint  {read_aloud(change.after.identity.fingerprint)}")
    say(f"If the folder of {name} was copied later, this is an old card: ask the admin for the new one.")
    if not yes and sys.stdin.isatty():
        typer.confirm(f"Is this the new fingerprint that the admin of {name} has read to you?", abort=True, err=True)


def _sign(
    profile: Path, pinned: Profile, card: bytes, file: Path, operator_key: Sequence[Path], ask: PassphraseSource
) -> SignedRoster:
    """Writes the next roster to ``file``, with the signatures of these operators, and returns it."""
    from keyquorum.admin.proposals.inbox import remember_roster
    from keyquorum.admin.proposals.rival_rosters import require_open_at_custodians
    from keyquorum.admin.rosters.rekeying import next_roster
    from keyquorum.cluster.files.keyfiles import unlock
    from keyquorum_core.operators.roster import MAX_ROSTER
    from keyquorum_runtime.disk.atomic import replace_file
    from keyquorum_runtime.disk.files import read_bytes

    me = pinned.principal("operator")
    signers = [unlock(me.key_file, "operator", me.name, ask)]
    signers += [unlock(path, "operator", None, ask) for path in operator_key]
    made = read_bytes(file, "next roster", 2 * MAX_ROSTER) if file.exists() else None
    signed = next_roster(pinned.roster, card, made, [each.identity for each in signers], int(time.time()))
    require_open_at_custodians(profile, signed.roster)
    remember_roster(profile, pinned.roster_envelope, signed.envelope, [each.identity.public for each in signers])
    if signed.envelope != made:
        replace_file(file, signed.envelope)
    return signed


# -- installing and rotating -------------------------------------------------------------------------------------------


def _go_on(
    client: Client,
    change: RekeyChange,
    found: dict[str, object],
    without: Sequence[str],
    operator_key: Sequence[Path],
    *,
    wait: bool,
    say: Callable[[str], None],
) -> None:
    """Waits until the signed roster is installed, then rotates the keys. ``found`` is the object for ``--json``."""
    from keyquorum.admin.rosters.rekeying import remaining, uses_old_keys

    name, roster = change.after.id, client.profile.roster
    found["roster"] = {"version": roster.version, "sha256": roster.digest}
    found["stage"] = "install"
    found["waiting"] = _wait(client, name, without, wait=wait, say=say)
    if found["waiting"]:
        return
    keys: list[dict[str, object]] = []
    newest = client.keys()
    for record in newest:
        made, error = record, None
        try:
            # The list could have an earlier or invented epoch in place of the newest, so that the key is skipped.
            if made.state != "active":
                made = client.key(record.key_id)
            if made.state != "destroyed" and uses_old_keys(made, client.profile, name):
                with bars() as report:
                    made = _rotate(client, record.key_id, name, operator_key, report, say)
            made.require_confirmed()
        except KeyquorumError as stopped:
            error = stopped
        if error is None and (name not in made.quorum.ids or made.state == "destroyed"):
            continue
        said = error.as_dict() if error is not None else None
        keys.append({"key_id": record.key_id, "epoch": made.epoch, "error": said})
        say(f"  {record.key_id}: " + (f"epoch {made.epoch}" if error is None else f"NOT ROTATED: {error}"))
    found["keys"] = keys
    found["stage"] = "rotate" if any(each["error"] is not None for each in keys) else "done"
    found["open"] = tasks = [each.as_dict() for each in remaining(client, name, int(time.time()))]
    if found["stage"] == "done":
        say(f"Copies of the folder of {name} from before this card was made are useless for the epochs above.")
    _tell("Still to do", tasks, say)


def _wait(
    client: Client, name: str, without: Sequence[str], *, wait: bool, say: Callable[[str], None]
) -> dict[str, str]:
    """Waits until all processes use the roster. Returns the processes that do not use it yet, and why."""
    from keyquorum.admin.rosters.rekeying import unready

    roster, shown = client.profile.roster, None
    while True:
        try:
            waiting = unready(client.status(patient=False), roster, without)
        except UnavailableError:
            waiting = {"coordinator": "cannot be reached"}
        if waiting and shown is None:
            _explain(client.profile, name, say)
        if waiting != shown and waiting:
            say("Waiting for " + "; ".join(f"{who} ({why})" for who, why in waiting.items()))
        if not waiting or not wait:
            return waiting
        shown = waiting
        time.sleep(_LOOK_SECONDS)


def _explain(profile: Profile, name: str, say: Callable[[str], None]) -> None:
    """Says where to install the roster, and what to restart in which order."""
    version = profile.roster.version
    others = ", ".join(each.id for each in profile.roster.custodians if each.id != name)
    say(f"Send roster-{version}.json to everyone. It replaces roster.json in each folder. Restart in this order:")
    say(f"  1. custodian {name}: it starts to use its new keys and erases the old ones")
    say("  2. the coordinator")
    say(f"  3. the other custodians, one after the other: {others}")
    say("Workers read the file before their next job. Owners and the other operators run:")
    say(f"  keyquorum roster follow roster-{version}.json")
    say(f"Then this command rotates the keys. Each custodian's policy must allow {name} to hold them (action enrol).")


def _rotate(
    client: Client,
    key_id: str,
    name: str,
    operator_key: Sequence[Path],
    report: ProgressCallback,
    say: Callable[[str], None],
) -> KeyRecord:
    """Rotates a key, or waits for a running ceremony that does so. Returns the epoch made with the new keys."""
    from keyquorum.admin.rosters.rekeying import uses_old_keys
    from keyquorum_core.ceremony.states import MAKING

    told = ""
    while True:
        record = client.key(key_id)
        if not uses_old_keys(record, client.profile, name):
            return record
        ceremonies = client.ceremonies(key_id)
        running = [each for each in ceremonies if each.kind in MAKING and each.step not in ("done", "cancelled")]
        if not running:
            return client.key_rotate(key_id, operator_keys=operator_key, progress=report)
        if running[0].ceremony_id != told:
            told = running[0].ceremony_id
            say(f"  {key_id}: waiting for the running ceremony {told}")
        time.sleep(_LOOK_SECONDS)

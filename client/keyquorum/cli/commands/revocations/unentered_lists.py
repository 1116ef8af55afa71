"""What ``keyquorum revoke`` does with signed lists that the ledger lacks (docs/guides/operator/revoke.md)."""

from __future__ import annotations

import sys
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace

import typer

from keyquorum.admin.documents.lineage import Lineage, is_too_late, on_its_way
from keyquorum.admin.proposals.items import MAX_SKIP, OperatorView
from keyquorum.admin.revocations.lists import HeldRevocations
from keyquorum.cli.commands.proposals.inbox import show_changes
from keyquorum.cli.ui import output
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.joining.register import MAX_AHEAD
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_core.revocations import REVOCATIONS, Revocation, Revocations
from keyquorum_core.times import moment


def unentered(present: HeldRevocations, view: OperatorView | None, roster: Roster) -> list[Bulletin]:
    """The complete lists and this operator's proposals that are later than the ledger's list."""
    lists = [present.document] if present.document else []
    if view is not None:
        slot = REVOCATIONS.name
        own = [each for each in view.signed(slot) if each in view.proposals(slot) and not view.superseded_by(each)]
        for each in filter(None, (view.register.last(slot), *own)):
            with suppress(MalformedError):  # such a list must not stop a revocation
                Revocations.read(listed := peek_bulletin(each.envelope))
                lists.append(replace(listed, signers=each.signed_by(roster)))
    return [each for each in lists if each.cluster_id and each.version > present.in_ledger.version]


def own_revocations(lists: Sequence[Bulletin], present: HeldRevocations, operator: str) -> list[Revocation]:
    """What this operator has added to the ledger's list. The coordinator could withhold that, until the operator's
    next list makes it void."""
    in_ledger, given = present.in_ledger, present.lineage.given
    # The first change after an upgrade names no predecessor.
    newest = in_ledger.digest if given and given.cluster_id else ""
    direct = (each for each in lists if each.replaces == newest and not is_too_late(each))
    entries = (Revocations.read(each).revoked.values() for each in direct if operator in each.signers)
    return [each for some in entries for each in some if each.name not in in_ledger.revoked]


def show_left_out(
    lists: Sequence[Bulletin], present: HeldRevocations, made: Bulletin, wished: Collection[tuple[str, str]]
) -> None:
    """Show the signed entries that neither the ledger nor the new list has. The ``wished`` subjects are no surprise."""
    new, lines = Revocations.read(made), dict[str, None]()
    for listed in map(Revocations.read, lists):
        revoked = {
            name: each for name, each in listed.revoked.items() if name not in new.revoked and name not in wished
        }
        lifted = {name: each for name, each in listed.lifted.items() if name not in new.lifted and name not in wished}
        lines |= dict.fromkeys(_lacking(present.in_ledger, replace(listed, revoked=revoked, lifted=lifted)))
    if lines:
        show_changes(
            "Your list leaves out these signed entries. Repeat those that you need", "", tuple(lines), err=True
        )


def newest_held(present: HeldRevocations) -> Bulletin | None:
    """The list that the coordinator requires the next one to follow."""
    lapsed, version = present.lapsed, present.document.version if present.document else 0
    if lapsed is None or lapsed.version < version:
        return present.document
    # Former operators could use up all versions.
    if lapsed.version >= version + MAX_SKIP:
        raise RefusedError(
            Reason.BULLETIN,
            f"the coordinator's {lapsed.name} is from earlier operators, and skips too many versions",
            next_step="Run `keyquorum cluster apply` first. It makes a successor of the ledger's list.",
        )
    # A cancellation repeats an entry's date, and a lift with a future date would end later revocations.
    entries = Revocations.read(lapsed)
    dates = (each.at for each in (*entries.revoked.values(), *entries.lifted.values()))
    if max(lapsed.issued_at, *dates, 0) > time.time() + MAX_AHEAD:
        raise RefusedError(
            Reason.NOT_YET_VALID,
            f"the coordinator's {lapsed.name} is from earlier operators, and has a date in the future",
            next_step="Run `keyquorum cluster apply` first. It makes a successor of the ledger's list.",
        )
    end = present.document.expires_at if present.document else 0
    # They could also choose its end, predecessor and signers' names. So it always counts as void, and is reviewed.
    return replace(lapsed, replaces=lapsed.digest, signers=(), expires_at=max(end, lapsed.issued_at + 1))


def can_follow(listed: Bulletin, lineage: Lineage) -> bool:
    """Whether a list has the predecessor that the next one would name, and can still enter the ledger."""
    given = lineage.given
    newest = given.digest if given and given.cluster_id else ""
    return listed.replaces == newest and not is_too_late(listed)


def review(
    newest: Bulletin, present: HeldRevocations, operator: str, *, waits: bool, as_json: bool
) -> tuple[Bulletin, Lineage]:
    """The list that the next one is built on, and the next one's lineage. Shows the entries that the ledger lacks.

    One operator could get a void list completed, so that this command brings its entries into force.
    """
    lineage = present.lineage
    follows = can_follow(newest, lineage)
    enters = follows and not waits and bool(newest.cluster_id) and on_its_way(newest, newest.replaces)
    if enters:  # the other inboxes expect its successor
        lineage = replace(lineage, given=newest)
    if lineage.given is newest and Revocations.read(newest).lifted.keys() & present.in_ledger.revoked.keys():
        output.note(
            f"{newest.name} is complete and lifts a revocation. Yours follows it, so it excludes no reinstatement."
        )
    # This operator has seen exactly this difference.
    if follows and operator in newest.signers:
        return newest, lineage
    lacking = _lacking(present.in_ledger, Revocations.read(newest))
    if not lacking:
        return newest, lineage
    show_changes(f"The ledger lacks these entries of {newest.name}", "", lacking, err=True)
    # A successor is void until its predecessor is in the ledger, so it cannot bring these entries into force.
    if lineage.given is newest:
        output.note("That list is complete. Yours keeps its entries, and counts only after it has entered the ledger.")
        return newest, lineage
    if sys.stdin.isatty() and not as_json:
        if typer.confirm("Sign these entries too?", err=True):
            return newest, lineage
        output.note("You can cancel them. That lifts these revocations, also where an admin has installed them.")
        if typer.confirm("Cancel these entries?", err=True):
            return _cancelled(newest, present), lineage
    raise RefusedError(
        Reason.APPROVAL,
        f"nothing was signed, because {newest.name} has entries that the ledger lacks",
        next_step="Run the command in a terminal and without --json. Then keep these entries, or cancel them.",
    )


def _cancelled(void: Bulletin, present: HeldRevocations) -> Bulletin:
    """The ledger's entries under the version of a void list. That list's other revocations become lifts, because a
    coordinator that holds it refuses a successor that only leaves them out."""
    revoked, lifted = present.in_ledger.revoked, dict(present.in_ledger.lifted)
    for name, entry in Revocations.read(void).revoked.items():
        if name in revoked:
            continue
        if name not in lifted or lifted[name].at < entry.at:
            lifted[name] = replace(entry, reason="never entered the ledger")
    body = {
        "revoked": [each.as_json() for _, each in sorted(revoked.items())],
        "lifted": [each.as_json() for _, each in sorted(lifted.items())],
    }
    given = present.lineage.given
    return replace(void, body=body, cluster_id=present.lineage.cluster_id, replaces=given.digest if given else "")


def _lacking(in_force: Revocations, listed: Revocations) -> tuple[str, ...]:
    """A line for each entry that is not in force in this form. Dates count: they decide whether a lift applies."""
    return tuple(
        f"+ {verb} {each.target} {each.subject} since {moment(each.at)}: {each.reason!r}"
        for verb, old, new in (("revoke", in_force.revoked, listed.revoked), ("lift", in_force.lifted, listed.lifted))
        for name, each in sorted(new.items())
        if old.get(name) != each
    )

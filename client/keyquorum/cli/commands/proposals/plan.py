"""``keyquorum cluster plan | apply``: compares the cluster with ``cluster.yaml``, and proposes the changes."""

from __future__ import annotations

import math
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.commands.proposals.inbox import (
    ProfileOption,
    facts_of,
    inbox_of,
    outcome_facts,
    outcomes_of,
    show_changes,
    show_state,
)
from keyquorum.cli.ui import output
from keyquorum_core.errors import Reason, RefusedError, UnavailableError, printable
from keyquorum_runtime.terminal.durations import duration

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from keyquorum.admin.proposals import Inbox
    from keyquorum.admin.proposals.completion import Completion, KeyStep
    from keyquorum.admin.proposals.effects import Consequence
    from keyquorum.admin.proposals.items import OperatorView
    from keyquorum_core.changes.agreement import Confirmation
    from keyquorum_core.joining.documents import Document
    from keyquorum_core.operators.roster import Roster

_SCRIPT_SECONDS = 60
_IN_FILE = ("policy", "reference-values", "inventory", "issuers", "members")
_File = Annotated[Path, typer.Argument(help="The cluster's description.")]
_Again = Annotated[
    bool,
    typer.Option(
        "--again",
        help="Also renew the documents that match the file, except the roster. No version that the coordinator has"
        " withheld can then follow them.",
    ),
]


def plan(
    file: _File = Path("cluster.yaml"),
    profile: ProfileOption = "",
    as_json: output.JsonOption = False,
    again: _Again = False,
) -> None:
    """Show what `apply` would change, without signing anything.

    The plan includes the effects on keys, data, grants, services and jobs.
    """
    planned = _plan(inbox_of(profile, None), file, as_json, again=again)
    if as_json:
        documents = [{"kind": d.kind, "title": d.title, "changes": changes} for d, changes in planned.documents]
        output.emit({"documents": documents, **planned.facts()})


def apply(
    file: _File = Path("cluster.yaml"),
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask before you sign.")] = False,
    wait: Annotated[
        bool,
        typer.Option("--wait", help="Wait until the others have signed, all custodians serve, and keys are renewed."),
    ] = False,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Sign although keys, data, grants, services or jobs would be lost, or a needed new custodian was not"
            " reached.",
        ),
    ] = False,
    wait_for_keys: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="With --wait: how long to wait for the people who approve the keys' ceremonies, such as 2h. Default:"
            " no limit in a terminal, otherwise 1m.",
        ),
    ] = None,
    profile: ProfileOption = "",
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
    again: _Again = False,
) -> None:
    """Change the cluster to match the file.

    The command signs the necessary documents, sends them to the other operators' inboxes, and tells you who has to act
    next. If there are new custodians, it also renews the keys. It is safe to run again, and continues where it stopped.
    With --wait, the exit status is 1 unless the change is complete.
    """
    from keyquorum.admin.proposals.completion import CONSENT, Completion
    from keyquorum_runtime.joining.dialogue import wait_for

    # A script could approve the ceremonies only after this command has ended.
    patience = duration(wait_for_keys) if wait_for_keys else math.inf if sys.stdin.isatty() else _SCRIPT_SECONDS
    with inbox_of(profile, passphrase_file) as inbox:
        planned = _plan(inbox, file, as_json, again=again)
        documents = [document for document, _ in planned.documents]
        if planned.unsigned and not force:
            _require_harmless(planned.consequences)
            if planned.rosters is not None:
                inbox._require_reached(*planned.rosters)
        # A script may repeat the command without --yes. It then signs nothing, and orders nothing.
        asks = not as_json and sys.stdin.isatty()
        if documents and not (yes or asks):
            raise RefusedError(Reason.APPROVAL, "nothing was signed", next_step="Use a terminal, or --yes.")
        if (documents or planned.steps) and asks and not yes:
            typer.confirm("\nSign these documents?" if documents else "\nOrder these ceremonies?", abort=True, err=True)
        if wait:
            inbox._will_await(documents)
        items = [inbox.propose(each) for each in documents]
        outcomes = {} if wait else outcomes_of(inbox, items)
        for item in () if as_json else items:
            show_state(item, outcomes)
        completion, awaited = Completion(inbox, documents, planned.unconfirmed, planned.absent), ""
        if wait:
            wait_for(completion.documents)
            output.note("All documents are signed, and every custodian serves.")
            items = [inbox.item(each.digest) for each in items]
            outcomes = outcomes_of(inbox, items)
            for item in () if as_json else items:
                if item.digest in outcomes:
                    show_state(item, outcomes)
        # The plan knows no keys if it was made while the cluster restarted.
        if planned.steps or (wait and inbox.view().register.chain[-1].version > 1):
            awaited = CONSENT
            if wait or yes or asks:
                awaited = _renew_keys(completion, patience if wait else 0, may_order=yes or asks)
            step = "Run `keyquorum cluster apply --wait` to continue."
            output.note(f"NOT FINISHED. Waiting: {awaited}.\n{step}" if awaited else "Every key is ready for new work.")
            if planned.steps and not awaited:
                output.note("Next, each admin makes a backup, and each owner runs `keyquorum data migrate`.")
        if as_json:
            output.emit({"items": [facts_of(each, outcomes) for each in items], **planned.facts(), "awaited": awaited})
        if wait and awaited:
            raise typer.Exit(1)


@dataclass(frozen=True, slots=True)
class _Plan:
    documents: list[tuple[Document, tuple[str, ...]]]
    unsigned: bool
    """Whether this operator has yet to sign one of them."""
    consequences: tuple[Consequence, ...]
    steps: list[KeyStep]
    unchanged: Confirmation | None
    """The weakest outcome of the documents that stay as they are."""
    unconfirmed: list[Document]
    absent: list[str]
    rosters: tuple[Roster, Roster] | None
    """The roster in force, and the one that would replace it."""

    def facts(self) -> dict[str, object]:
        facts = {"consequences": [each.as_dict() for each in self.consequences], "then": list(map(str, self.steps))}
        if (found := self.unchanged) is None:
            return dict(facts)
        return {**facts, "unchanged": outcome_facts(found)}


def _plan(inbox: Inbox, file: Path, as_json: bool, *, again: bool) -> _Plan:
    from keyquorum.admin.proposals import planning
    from keyquorum.admin.proposals.completion import planned_steps
    from keyquorum.admin.proposals.effects import in_lines
    from keyquorum.admin.proposals.mixed_plans import mixed_warning
    from keyquorum.cli.commands.rosters.quorum import show_limits
    from keyquorum.cluster.profile import load_profile
    from keyquorum_core.commit_quorums import decisions
    from keyquorum_core.operators.roster import MAX_COSIGNERS

    view = inbox.view()
    earlier = load_profile(inbox.profile, expired=True).earlier if inbox.profile.exists() else {}
    documents = planning.plan(file, view, inbox.request, int(time.time()), again=again, earlier=earlier.values())
    planned, chain = [(each, view.changes(each)) for each in documents], view.register.chain
    for document, changes in () if as_json else planned:
        show_changes(document.title, "(proposed already)" if document.signers else "", changes)
    roster = next((each.roster for each in documents if each.kind == "roster"), None)
    if roster and (not chain or chain[-1].roster.quorum_of() != roster.quorum_of()):
        show_limits(decisions(roster.quorum_of(), cosigners=MAX_COSIGNERS))
    found, steps = inbox.consequences(documents, view), []
    if chain and (roster or chain[-1].version > 1):
        steps = planned_steps(inbox, view, roster or chain[-1].roster)
    then = [*(_of_admins(chain[-1].roster, roster) if roster and chain else ()), *map(str, steps)]
    if found and not as_json:
        show_changes("Consequences", "", tuple(in_lines(found)))
    if then and not as_json:
        show_changes("Then", "", tuple(f"  {number}. {printable(each)}." for number, each in enumerate(then, 1)))
    if warning := mixed_warning((view.base(each.slot), each) for each in documents):
        output.note(warning)
    names = [str(each) for each in view.register.requests.values()]
    for name in sorted({each for each in names if names.count(each) > 1}):
        output.note(
            f"WARNING: several requests have the name {name}. Only one whose fingerprint phrase you wrote down is used."
        )
    if not planned and not as_json:
        output.line(f"The signed documents match {file}.")
    unchanged = _unchanged(inbox, view, documents, quiet=as_json)
    if not as_json:
        _note_signed(view, documents)
    unsigned = any(inbox.request.person[1] not in each.signers for each in documents)
    rosters = (chain[-1].roster, roster) if roster and chain else None
    return _Plan(planned, unsigned, found, steps, unchanged, *_unconfirmed(view, documents, unchanged), rosters)


def _unconfirmed(
    view: OperatorView, planned: Iterable[Document], unchanged: Confirmation | None
) -> tuple[list[Document], list[str]]:
    """The documents of a file's kinds that the plan leaves alone, and the slots that it takes for empty.

    Both lists are empty if custodians have stated their decision."""
    from keyquorum.admin.proposals.custodians import SLOTS
    from keyquorum.cluster.change_outcomes import RequiredOutcome

    if unchanged is None or RequiredOutcome.DECISION.is_met_by(unchanged):
        return [], []
    slots = {"roster", *SLOTS} - {each.slot for each in planned}
    kept = filter(None, map(view.base, sorted(slots)))
    # A file without machines matches a board that hides the first inventory. No other absence can be described.
    absent = [slot for slot in slots & {"inventory"} if view.base(slot) is None]
    return [each for each in kept if each.kind in ("roster", *_IN_FILE)], absent


def _unchanged(
    inbox: Inbox, view: OperatorView, planned: Sequence[Document], *, quiet: bool = False
) -> Confirmation | None:
    """Proves the documents that the plan leaves alone. A stale quorum could hide a newer one, and the board a newer
    roster. None if there are none, or if the ledger decides nothing."""
    from keyquorum.admin.proposals.custodians import SLOTS
    from keyquorum.cluster.change_outcomes import RequiredOutcome, not_known, weakest
    from keyquorum_core.times import utc

    if not (view.register.roster and view.register.roster.cluster_id):
        return None
    if view.in_ledger is None:
        output.note("NOT CONFIRMED: no quorum of custodians answers, so this compares with what the board shows.")
        return not_known("custodians", "no quorum answers")
    changing = {each.slot for each in planned}
    slots = {"roster", *view.in_ledger} - changing
    compared = {each.digest: each for slot in sorted(slots) if (each := view.base(slot))}
    for each in filter(view.is_revoked, compared.values()):
        output.note(f"WARNING: a list of revocations names {each.title}, and this plan does not replace it.")
    # A stale quorum could also hide the first document of a kind.
    outcomes = inbox.outcomes(compared, absent=sorted(SLOTS.keys() - slots - changing))
    replaced = _replaced(view.register.roster, planned)
    titles: dict[str, list[str]] = {}  # one absent custodian affects all documents in the same way
    for digest, found in outcomes.items():
        if digest in compared and not (quiet or RequiredOutcome.EVERYONE.is_met_by(found)):
            age = f" No later one was committed before {utc(found.as_of)} UTC." if found.as_of else ""
            is_expected = RequiredOutcome.DECISION.is_met_by(found) and found.missing.keys() <= replaced
            why = " That is expected, because this plan replaces their keys." if is_expected else ""
            titles.setdefault(f"{', '.join(sorted(found.missing))}.{age}{why}", []).append(compared[digest].title)
    for who, some in titles.items():
        output.note(f"NOT CONFIRMED: {', '.join(some)} may not be the version in force. Not stated by: {who}")
    # The notes above name the custodians that are only away.
    doubted = [
        slot for slot, found in outcomes.items() if slot in SLOTS and not RequiredOutcome.DECISION.is_met_by(found)
    ]
    if doubted and not quiet:
        output.note(f"NOT CONFIRMED: the ledger may have documents that this plan has not seen: {', '.join(doubted)}.")
    return weakest(*outcomes.values()) if outcomes else None


def _replaced(before: Roster, planned: Iterable[Document]) -> set[str]:
    """The custodians that a planned roster names with other keys."""
    after = [custodian for each in planned if each.kind == "roster" for custodian in each.roster.custodians]
    return {new.id for new in after for old in before.custodians if new.id == old.id and not new.has_keys_of(old)}


def _note_signed(view: OperatorView, planned: Iterable[Document]) -> None:
    """A signature cannot be taken back, so a file that is changed back does not end a proposal."""
    from keyquorum_core.joining.documents import ROSTER

    slots = {each.slot for each in planned}
    signed = [
        ("You have", each)
        for each in view.register.proposals
        if each.cluster_id and each in view.signed(each.slot) and (view.can_enter(each) or not view.is_stale(each))
    ]
    # No plan replaces a withheld document whose section has been taken out of the file.
    signed += [("Enough operators have", each) for each in view.register.accepted.values() if view.can_enter(each)]
    for each in () if ROSTER in slots else view.signed(ROSTER):
        if each.version > view.complete_version(ROSTER):
            output.note(f"You have signed {each.title}, and it can still come into force. Ask the others not to sign.")
    for who, each in signed:
        if each.kind in _IN_FILE and each.slot not in slots:
            output.note(
                f"{who} signed {each.title}, and it can still come into force. If the file describes that document,"
                " `keyquorum cluster apply --again` replaces it."
            )


def _of_admins(before: Roster, after: Roster) -> Iterator[str]:
    """What custodians' admins must do before the ledger decides this roster (docs/guides/operator/rosters.md)."""
    from keyquorum_core.commit_quorums import is_commit_quorum

    keys = {each.id: each.witness_key for each in after.custodians}
    remaining = [each.id for each in before.custodians if keys.get(each.id) == each.witness_key]
    if before.cluster_id and not before.independent and not is_commit_quorum(before.quorum_of(), remaining):
        left = ", ".join(each.id for each in before.custodians if each.id not in remaining)
        is_alone = len(remaining) == len(before.custodians) - 1
        admins = ", ".join(remaining if is_alone else sorted(keys))
        yield f"confirm the departure of {left}. The admins of {admins} run `keyquorum-custodian approve`"


def _require_harmless(found: Iterable[Consequence]) -> None:
    from keyquorum.data.uses import some_of

    if broken := [each.label for each in found if each.breaks]:
        raise RefusedError(
            Reason.STATE,
            f"nothing was signed, because the change would break {some_of(broken)}",
            next_step="`keyquorum cluster plan` says why. Move or end these things first, or use --force.",
        )


def _renew_keys(completion: Completion, seconds: float, *, may_order: bool) -> str:
    """Returns what is still awaited after this time. With 0, it does only what needs no one else."""
    from keyquorum.admin.proposals.completion import CONSENT
    from keyquorum_runtime.joining.dialogue import wait_for

    end, awaited = time.monotonic() + seconds, ""

    def missing() -> str:
        nonlocal awaited
        try:
            awaited = (not seconds and completion.documents()) or completion.keys(may_order=may_order)
        except UnavailableError as error:
            if error.reason not in (Reason.UNAVAILABLE, Reason.TIMEOUT):
                raise
            awaited = error.message
        is_worth_waiting = awaited != CONSENT and (time.monotonic() < end or completion.has_ordered)
        return awaited if is_worth_waiting else ""

    wait_for(missing)
    return awaited

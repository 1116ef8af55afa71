"""``keyquorum join`` and ``keyquorum sign``: join a cluster, and sign documents."""

from __future__ import annotations

import os
import re
import sys
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from keyquorum.cli.ui import output
from keyquorum.cluster.files.profiles import ENVIRONMENT, default_profile
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_runtime.terminal.durations import duration

if TYPE_CHECKING:
    from keyquorum.admin.proposals import Inbox, Item
    from keyquorum_core.changes.agreement import Confirmation
    from keyquorum_runtime.joining.successor import Successor

_DECISION_SECONDS = 10

ProfileOption = Annotated[
    str,
    typer.Option(
        "--profile",
        envvar=ENVIRONMENT,
        help="Your profile: a path or a name. Default: ~/.config/keyquorum/profile.toml.",
    ),
]
"""The profile's path. Unlike in other commands, the file need not exist yet."""
RecoveryCopyOption = Annotated[
    str,
    typer.Option(
        metavar="FILE|none",
        help="A file or folder for the encrypted recovery copy of your keys. `none` declines it. Default: a prompt.",
    ),
]


def profile_path(profile: str | Path) -> Path:
    if re.fullmatch(r"[\w-]*", str(profile)) and not os.path.isfile(profile):
        return default_profile().parent / profile / default_profile().name
    return Path(profile).expanduser()


def inbox_of(profile: str | Path, passphrase_file: Path | None) -> Inbox:
    from keyquorum.admin.proposals import Inbox

    return Inbox(profile_path(profile), output.passphrase_source(passphrase_file))


def join(
    link: Annotated[str, typer.Argument(help="The link from the coordinator's admin.")],
    name: Annotated[str, typer.Option(help="Your name in the cluster: a-z, 0-9 and hyphens.")],
    role: Annotated[Literal["owner", "operator"], typer.Option(help="Owners run jobs; operators sign.")] = "owner",
    first: Annotated[bool, typer.Option("--first", help="You are the operator who writes cluster.yaml.")] = False,
    words: Annotated[
        str, typer.Option(help="The fingerprint phrase that you heard on the telephone. Default: a prompt.")
    ] = "",
    profile: ProfileOption = "",
    passphrase_file: output.PassphraseFileOption = None,
    roster: Annotated[
        Path | None, typer.Option(help="With --first: the roster with which custodians have installed you.")
    ] = None,
    roster_in_force: Annotated[
        str,
        typer.Option(
            metavar="SHA256",
            help="For a new coordinator, if no quorum of custodians can report its roster: the digest that their admins"
            " read to you.",
        ),
    ] = "",
    recovery_copy: RecoveryCopyOption = "",
) -> None:
    """Join a cluster as an owner or operator.

    The command creates your keys, shows a fingerprint phrase to compare by telephone, waits for the operators'
    approval, and writes your profile. If you run it again, your keys and your phrase stay the same.

    It also writes a recovery copy, which `keyquorum identity restore` restores on another machine. If you give the
    passphrase in a file or a variable, it does not ask where: the copy is NAME-CLUSTER.kqrecovery in your home folder,
    or beside a profile that is not in ~/.config.

    If you give it the link of a coordinator that replaces a lost one, it moves your profile to that coordinator. An
    operator then types the new coordinator's fingerprint phrase, and signs a roster that names it once a quorum of
    custodians has confirmed the current roster.
    """
    from keyquorum.admin.proposals.joining import begin, require_not_removed, update_profile
    from keyquorum.cli.commands.recovery_dialogue import CopyWhileJoining, has_terminal
    from keyquorum.cluster.files.keyfiles import passphrase_for
    from keyquorum.cluster.profile import load_profile
    from keyquorum_core.errors import Reason, RefusedError
    from keyquorum_runtime.joining.dialogue import introduce, wait_for_admission
    from keyquorum_runtime.joining.install import lacking
    from keyquorum_runtime.joining.successor import find_successor

    if first and (words or role != "operator"):
        raise typer.BadParameter("needs --role operator, and no --words", param_hint="--first")
    if roster is not None and not first:
        raise typer.BadParameter("needs --first", param_hint="--roster")
    if roster_in_force and role != "operator":
        raise typer.BadParameter("needs --role operator", param_hint="--roster-in-force")

    @cache
    def passphrase(file: Path) -> str:
        if file.exists():
            return passphrase_for(file, output.passphrase_source(passphrase_file))
        return output.new_passphrase(passphrase_file, file.name)

    def missing() -> str:
        register = update_profile(member, path)
        require_not_removed(member, register)
        text = lacking(register, member.request)
        if not text and member.memory.get("unreached"):
            raise RefusedError(Reason.NOT_YET_VALID, "the newest roster has not begun. Check this machine's clock")
        signs = role == "operator" and any(not each.needs_words for each in inbox_of(path, None).items())
        return "" if (first or signs) and not register.misses_sponsor else text

    path = profile_path(profile)
    if successor := find_successor(link, path.parent):
        _move_to(successor, path, f"{role} {name}", words, passphrase_file, roster_in_force.strip().lower())
        return
    member = begin(link, path, role, name, passphrase, roster)
    if first:
        member.memory.trust(member.request)
    introduce(member, words, load_profile(path, expired=True).roster_envelope if path.exists() else b"")
    copy = CopyWhileJoining(member, path, recovery_copy, passphrase)
    copy.offer(may_ask=has_terminal() and not output.is_passphrase_given(passphrase_file))
    wait_for_admission(member, missing)
    copy.add_profile()
    if member.memory.get("joined"):
        output.line(f"You have joined {member.request.cluster}. Your profile is {path}")
    elif first:
        output.line(
            "Call each member, and write their fingerprint phrases into cluster.yaml. Then run `keyquorum"
            " cluster apply`."
        )
    else:
        output.line("Documents wait for your signature. Run `keyquorum sign`.")


def _move_to(
    successor: Successor, profile: Path, who: str, words: str, passphrase_file: Path | None, in_force: str
) -> None:
    from keyquorum.admin.proposals.coordinator_replacement import Admission, point_profile, renew_profile, with_words
    from keyquorum.cluster.profile import load_profile
    from keyquorum_runtime.joining.dialogue import ask_for_phrase, say, wait_for
    from keyquorum_runtime.joining.member import Member, check_same

    own = Member(profile.parent).request
    check_same(profile.parent, str(own), who)
    installed = load_profile(profile, expired=True).roster_envelope
    if own.role == "operator":
        request = successor.admitted(installed)
        if request is None:
            say(
                "This link is of a new coordinator. With its fingerprint phrase, you sign the roster that"
                " replaces the present one."
            )
            prompt = "Type the fingerprint phrase that its admin reads to you on the telephone:"
            request = with_words(successor, words or ask_for_phrase(prompt, "the new coordinator"))
        point_profile(profile, successor, request)
        with inbox_of(profile, passphrase_file) as inbox:
            say(f"Read this fingerprint phrase to the new coordinator's admin:\n\n  {inbox.words}\n")
            admission = Admission(
                inbox, request, lambda each, lines: show_changes(each.title, each.digest, lines), in_force
            )
            wait_for(admission.advance)
        output.line(f"In cluster.yaml, the line for the coordinator is now:\n\ncoordinator: {request.words}\n")
    else:
        request = successor.wait_for_admission(installed)
        point_profile(profile, successor, request)
        renew_profile(profile, request)
    successor.finish()
    output.line(f"Your profile now uses the coordinator at {successor.address(request)}.")


def sign(
    digests: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="FILE|DIGEST",
            help="A file with a document, or the digests of items in your inbox. Default: all pending items.",
        ),
    ] = None,
    operator_key: Annotated[
        list[Path] | None,
        typer.Option(help="Sign FILE with this private key file, without a network. Repeatable."),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="With --operator-key: write this new file. Default: add the signature to FILE.")
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Sign FILE without asking for confirmation.")] = False,
    refuse: Annotated[
        str | None, typer.Option(metavar="REASON", help="Refuse the items. Members see the reason.")
    ] = None,
    postpone: Annotated[str | None, typer.Option(metavar="TIME", help="Hide the items for a time, such as 3d.")] = None,
    words: Annotated[
        str,
        typer.Option(help="The fingerprint phrase that a request's sender, or an owner with new keys, read to you."),
    ] = "",
    add: Annotated[Path | None, typer.Option(help="Put a file into the inboxes, and do not sign it.")] = None,
    everything: Annotated[
        bool, typer.Option("--all", help="Only list items, including those that do not wait for you.")
    ] = False,
    profile: ProfileOption = "",
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Sign a roster, bulletin, policy bundle or order, or approve a key release.

    In a terminal, the command shows each document and asks before it signs. If you name a document by its digest, the
    command shows it and signs without asking.

    The coordinator's message board passes documents between the operators, and delivers them once they have enough
    signatures. A FILE is posted there before you are asked. With --operator-key, the board is not used, and you pass
    the file on yourself.
    """
    file = _named_file(digests or [])
    ask = sys.stdin.isatty() and not (yes or as_json)
    decisions = (refuse is not None) + (postpone is not None) + bool(words)
    if decisions > bool(digests) or bool(digests) + bool(add) + everything > 1:
        raise typer.BadParameter("give --add, --all, or digests with at most one of --refuse, --postpone and --words")
    if file is None and (yes or operator_key):
        raise typer.BadParameter("--yes and --operator-key need one FILE that exists")
    if file is None and any(re.search(r"[./\\]", each) for each in digests or ()):
        raise typer.BadParameter("give one FILE that exists, or digests")
    if operator_key and decisions:
        raise typer.BadParameter("--refuse, --postpone and --words need the board, so not --operator-key")
    if not operator_key and (out is not None or (file is not None and not output.has_joined(profile_path(profile)))):
        raise typer.BadParameter("to sign a file without the board, give --operator-key")
    # A digest names exactly what is signed. A file's name does not.
    if file is not None and not (ask or yes) and refuse is None and postpone is None:
        raise RefusedError(
            Reason.APPROVAL,
            "cannot ask whether to sign the file",
            next_step="Run the command in a terminal and without --json, or use --yes.",
        )
    if file is not None and operator_key:
        from keyquorum.cli.commands.documents.sign_file import sign_file

        sign_file(file, operator_key, out, passphrase_file, ask=ask, as_json=as_json)
        return
    if file is None and add is None and _is_only_owner(profile_path(profile)):
        from keyquorum.cli.commands.sharing.approval import decide

        if postpone is not None or words:
            raise typer.BadParameter("--postpone and --words are for operators")
        decide(
            profile_path(profile),
            passphrase_file,
            digests or (),
            refuse,
            everything=everything,
            asks=ask,
            as_json=as_json,
        )
        return
    with inbox_of(profile, passphrase_file) as inbox:
        if add is not None:
            items, ask = [_add(inbox, add)], False
        elif file is not None and ask and refuse is None and postpone is None:
            items = [_add(inbox, file)]
        elif digests:
            named = digests if file is None else [_add(inbox, file).digest]
            items, ask = [_decide(inbox, each, refuse, postpone, words, show=not as_json) for each in named], False
        else:
            items, ask = inbox.items(everything), ask and not everything
        outcomes = outcomes_of(inbox, items, wait=not everything)
        if as_json:
            output.emit({"items": [facts_of(each, outcomes) for each in items], "own_words": inbox.words})
            return
        for item in items:
            if ask or (not digests and item.state != "complete"):
                show_changes(item.title, item.digest, (*item.changes, *item.effects))
            show_state(item, outcomes, unchanged=everything)
            if ask:
                _ask(inbox, item)
            if ask and file is None and item is items[-1]:  # new operators sign the bulletins after their roster
                items += [new for new in inbox.items() if all(new.digest != each.digest for each in items)]
        if not items:
            output.line("The coordinator reports no documents that wait for you.")
        if not digests and add is None:
            output.line(
                "\nRead this fingerprint phrase to a new member. Each operator has their own, new with each roster:"
            )
            output.line(f"\n  {inbox.words}")


def _is_only_owner(profile: Path) -> bool:
    """Whether the profile has an owner, and no operator's inbox. An owner's inbox has requests for approvals."""
    from keyquorum.cluster.profile import load_profile

    try:
        found = load_profile(profile)
    except KeyquorumError:  # a first operator has no profile yet, and the inbox explains all other cases
        return False
    return found.owner is not None and (found.operator is None or not output.has_joined(profile))


def _named_file(arguments: list[str]) -> Path | None:
    """The file, if it is the only argument. A digest is never a file: that file could hold another document."""
    if len(arguments) != 1 or re.fullmatch(r"[0-9a-f]{64}", arguments[0]):
        return None
    return Path(arguments[0]) if os.path.isfile(arguments[0]) else None


def _add(inbox: Inbox, file: Path) -> Item:
    from keyquorum_core.joining.documents import MAX_DOCUMENT
    from keyquorum_runtime.disk.files import read_bytes

    return inbox.add(read_bytes(file, "document", MAX_DOCUMENT))


def _decide(
    inbox: Inbox, digest: str, refuse: str | None, postpone: str | None, words: str, *, show: bool = False
) -> Item:
    if refuse is not None:
        inbox.refuse(digest, refuse)
    elif postpone is not None:
        inbox.postpone(digest, duration(postpone))
    else:
        if show:  # before the prompt for the passphrase. Scripts read standard output
            item = inbox.item(digest)
            show_changes(item.title, item.digest, (*item.changes, *item.effects), err=True)
            inbox._will_await([item])
            return inbox.sign(digest, words, may_replace=item.replaces_member)
        return inbox.sign(digest, words)
    return inbox.item(digest)


def _ask(inbox: Inbox, item: Item) -> None:
    while (answer := typer.prompt("sign, refuse, postpone or skip?", "skip", err=True)) != "skip":
        if answer in ("sign", "refuse", "postpone"):
            reason = typer.prompt("Reason", err=True) if answer == "refuse" else None
            words = (
                typer.prompt("Its sender's fingerprint phrase", err=True)
                if answer == "sign" and item.needs_words
                else ""
            )
            if answer == "sign" and item.words_of:
                words = ",".join(typer.prompt(f"The fingerprint phrase of {each}", err=True) for each in item.words_of)
            try:
                if answer == "sign":
                    inbox._will_await([item])
                    decided = inbox.sign(item.digest, words, may_replace=item.replaces_member)
                else:
                    decided = _decide(inbox, item.digest, reason, "1d" if answer == "postpone" else None, words)
                show_state(decided, outcomes_of(inbox, [decided]))
                return
            except KeyquorumError as error:
                output.detail(error.for_people(), err=True)  # it can be the coordinator's text


def show_changes(title: str, digest: str, changes: tuple[str, ...], *, err: bool = False) -> None:
    typer.secho(f"\n{title}  {digest}".rstrip(), bold=True, err=err)
    for each in changes:
        output.detail(each, colour={"+": "green", "-": "red", "!": "red", "~": "yellow"}.get(each[0]), err=err)


def outcomes_of(inbox: Inbox, items: list[Item], *, wait: bool = True) -> dict[str, Confirmation]:
    """What the custodians state about the items that have enough signatures."""
    complete = [each.digest for each in items if each.state == "complete"]
    return inbox.outcomes(complete, _DECISION_SECONDS if wait else 0) if complete else {}


def facts_of(item: Item, outcomes: dict[str, Confirmation]) -> dict[str, object]:
    found = outcomes.get(item.digest)
    return item.as_dict() | (outcome_facts(found) if found else {})


def outcome_facts(found: Confirmation) -> dict[str, object]:
    return {"outcome": str(found.outcome), "not_in_force_at": dict(found.missing), "as_of": found.as_of}


def show_state(item: Item, outcomes: dict[str, Confirmation], *, unchanged: bool = False) -> None:
    signed = (
        "NOT VERIFIED until you type its fingerprint phrase"
        if item.needs_words
        else f"Signed by {', '.join(item.signed_by)}"
    )
    output.line(
        f"{item.title}: {item.state}. {signed}." + (f" Signatures missing: {item.missing}." * bool(item.missing))
    )
    if item.digest in outcomes:
        from keyquorum.cluster.change_outcomes import RequiredOutcome, in_words, left_open, review_steps
        from keyquorum_core.changes.agreement import HELD_BACK

        again = " Ask again with `keyquorum sign --all`." * (
            not RequiredOutcome.DECISION.is_met_by(outcomes[item.digest])
        )
        # A stale quorum could hide a later version.
        caveat = left_open(outcomes[item.digest]) if unchanged else ""
        output.detail(f"  It {in_words(outcomes[item.digest])}{caveat}.{again}")
        if names := [name for name, why in outcomes[item.digest].missing.items() if why == HELD_BACK]:
            for step in review_steps(names):
                output.line(f"  {step}.")
    if item.revoked:
        output.line("  But a list of revocations names it. Check `keyquorum revoke list`, and replace it.")
    for each in item.refusals:
        output.detail(f"  REFUSED by {each}")

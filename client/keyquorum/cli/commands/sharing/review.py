"""``keyquorum grant request``, ``review`` and ``withdraw``: the conversation between a grantee and a data's owner."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.commands.jobs.dry_run import DryRunOption, own_keys_of, show_job
from keyquorum.cli.commands.sharing.grant_limits import output_limit
from keyquorum.cli.ui import output, shorthand
from keyquorum.cli.ui.bars import bars
from keyquorum.cli.ui.lists import by_name
from keyquorum_core.errors import KeyquorumError

if TYPE_CHECKING:
    from keyquorum.sharing.reviews.items import Review
    from keyquorum.sync import Client


def request(
    data: Annotated[str, typer.Argument(metavar="OWNER/NAME", help="The data set that you want to use.")],
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="Your job's folder.")],
    outputs: Annotated[
        list[str] | None,
        typer.Option("--output", metavar="NAME=SIZE", help="Return only this file, and no log. Repeatable."),
    ] = None,
    runs: Annotated[int, typer.Option(min=0, help="How many runs you ask for. 0 is no limit.")] = 1,
    until: Annotated[
        str,
        typer.Option(
            "--expires",
            metavar="TIME",
            help="When the grant expires: an ISO 8601 time, or a duration from now.",
        ),
    ] = "30d",
    review_outputs: Annotated[
        bool, typer.Option("--review-outputs", help="Let the data's owner see the results first.")
    ] = False,
    note: Annotated[str, typer.Option(help="A message for the data's owner.")] = "",
    entry: Annotated[str | None, typer.Option(help="The data set's digest, if job.toml names it that way.")] = None,
    identity: Annotated[
        str | None,
        typer.Option(
            help="The owner's fingerprint or public key file. Default: the key that a quorum of custodians confirms."
        ),
    ] = None,
    dry_run: DryRunOption = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Ask the owner of a data set for a grant. Only that owner can read your code.

    The owner gets the same files that `job submit` sends. This example asks for one run that returns one file:

    \b
      keyquorum grant request hospital/cohort analysis --output mean.txt=1KiB
    """
    if dry_run:
        show_job(folder, own_keys_of(profile), as_json=as_json)
        return
    limits = by_name(map(output_limit, outputs or ()), "--output")
    with output.client_of(profile, passphrase_file) as client, bars() as progress:
        made = client.grant_request(
            data,
            folder,
            outputs=limits,
            runs=runs,
            until=until,
            review_outputs=review_outputs,
            note=note,
            entry=entry,
            identity=identity,
            progress=progress,
        )
    output.emit(made.as_dict()) if as_json else output.line(made.id)
    output.note(f"{made.owner} sees it with `keyquorum grant review`. The same command shows you the answer.")


def withdraw(
    request_id: Annotated[str, typer.Argument(metavar="ID", help="The request's id.")],
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Delete one of your requests, with its code."""
    with output.client_of(profile, passphrase_file) as client:
        request_id = _full_id(client, request_id)
        client.grant_withdraw(request_id)
    output.emit({"id": request_id, "state": "withdrawn"}) if as_json else output.line("withdrawn")


def uses(
    data: Annotated[str, typer.Argument(metavar="DATA", help="Name or digest of your data set.")],
    log: Annotated[str | None, typer.Option(help="The ledger's URL or folder. Default: that of the roster.")] = None,
    ca: Annotated[Path | None, typer.Option(help="PEM file with the authorities of the ledger's server.")] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """List each use of a data set, from the verified ledger."""
    with output.client_of(profile, passphrase_file) as client:
        found = client.grant_uses(data, log=log, ca=ca)
    if as_json:
        output.emit({"uses": [each.as_dict() for each in found]})
        return
    for each in found:
        worker = each.worker_sha256[:16] + (" (development)" if each.development else "")
        output.line(f"{output.when(each.time)}  job {each.job_id}  worker key {worker}  entry {each.index}")
    if found:
        output.note("These jobs asked for the data. The list includes those that custodians refused.")
    else:
        output.line("the ledger shows no use")


def review(
    item: Annotated[str | None, typer.Argument(metavar="[ID]", help="A request or a job. Default: all.")] = None,
    out: Annotated[Path | None, typer.Option(help="Also write the files into this new folder.")] = None,
    approve: Annotated[
        str | None, typer.Option(metavar="DIGEST", help="Approve it, if it has the digest that the review showed.")
    ] = None,
    refuse: Annotated[str | None, typer.Option(metavar="REASON", help="Refuse it.")] = None,
    show_to: Annotated[
        str | None, typer.Option(metavar="OWNER", help="Let the owner of the job's other data read the result.")
    ] = None,
    review_outputs: Annotated[
        bool, typer.Option("--review-outputs", help="When you approve a request: see its results first.")
    ] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Review pending grant requests and results, and approve or refuse them.

    The command displays the files, and never runs them. In a terminal, it asks for your decision.
    """
    actions = [each for each in (out, approve, refuse, show_to) if each is not None]
    if len(actions) > 1 or (actions and item is None):
        raise typer.BadParameter("give an ID, and only one of --out, --approve, --refuse and --show-to")
    with output.client_of(profile, passphrase_file) as client:
        if item is None:
            _review_all(client, as_json=as_json, review_outputs=review_outputs)
            return
        item = _full_id(client, item)
        if approve is not None:
            done = client.grant_approve(item, approve, review_outputs=review_outputs).as_dict()
        elif refuse is not None:
            client.grant_refuse(item, refuse)
            done = {"id": item, "state": "refused"}
        elif show_to is not None:
            client.grant_show(item, to=show_to)
            done = {"id": item, "state": f"shown to {show_to}"}
        else:
            with client.grant_review(item) as found:
                if out is not None:
                    found.save(out)
                output.emit(found.as_dict()) if as_json else _present(client, found, review_outputs=review_outputs)
            return
    output.emit(done) if as_json else output.line(f"{done['state']} {done.get('answer', '')}".strip())


def _full_id(client: Client, given: str) -> str:
    return shorthand.full_id(given, lambda: [item.id for item in client.grant_reviews()])


def _review_all(client: Client, *, as_json: bool, review_outputs: bool) -> None:
    items, me = client.grant_reviews(), client.profile.principal("owner").name
    if as_json:
        output.emit({"items": [each.as_dict() for each in items]})
        return
    for each in sorted(items, key=lambda item: item.kind):  # requests before results; ids have no useful order
        output.line(f"{each.id}  {each.kind} from {each.sender} to {each.owner}: {each.state} {each.answer}".strip())
    if not items:
        output.line("The coordinator reports no requests and no held results.")
    for each in items:
        if (each.owner, each.state) == (me, "waiting"):
            try:
                found = client.grant_review(each.id)
            except KeyquorumError as error:  # one bad request must not hide the others
                output.note(f"\n{each.id} cannot be shown:\n{error.for_people()}")
                continue
            with found:
                _present(client, found, review_outputs=review_outputs)


def _show_lines(lines: Sequence[str]) -> None:
    """Only the first row of a line has a number. Otherwise the end of a long comment could look like code."""
    from keyquorum_runtime.terminal.folding import folded_to

    # A pipe gets 80 columns, because a pager would wrap longer rows.
    columns = shutil.get_terminal_size().columns
    for number, line in enumerate(lines, 1):
        output.line(folded_to(f"{number:<3} | {line.expandtabs()}", columns))


def _present(client: Client, found: Review, *, review_outputs: bool) -> None:
    """The other party's lines all follow a bar, and the facts come last. So a file cannot imitate or hide them."""
    unread = 0
    for file in found.shown():
        mode = ", executable" if file.executable else ""
        output.line("")
        output.detail(f"file {file.name} ({file.size:,} bytes{mode}) sha256 {file.sha256}")
        unread += file.lines is None
        _show_lines(file.lines or ())
    if found.log:
        output.line("\nlog")
        _show_lines(found.log_lines)
    output.line(f"\n{found.kind} {found.id}")
    for name, value in found.facts:
        output.detail(f"  {name:<14}{value}")
    for warning in found.warnings:
        output.detail(f"warning: {warning}")
    command = f"keyquorum grant review {found.id}"
    if unread:
        output.line(f"warning: {unread} files are large or not text, and were NOT SHOWN: {command} --out DIR")
    answer = typer.prompt("approve, refuse or skip", default="skip") if sys.stdin and sys.stdin.isatty() else "skip"
    if answer == "approve":
        done = client.grant_approve(found.id, found.digest, review_outputs=review_outputs)
        effect = f"grant {done.answer}" if done.answer else f"{found.sender} gets your share"
        output.line(f"{done.state}: {effect}")
    elif answer == "refuse":
        client.grant_refuse(found.id, typer.prompt("reason"))
        output.line("refused")
    else:
        output.line(f"To approve: {command} --approve {found.digest}\nTo refuse:  {command} --refuse REASON")

"""``keyquorum approval``, and an owner's part of ``keyquorum sign``: ask for the approval of releases, and give it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output

if TYPE_CHECKING:
    from keyquorum.sharing.approvals.requests import ApprovalRecord


def ask(
    to: Annotated[list[str], typer.Option(help="The people to ask, with commas between them. Repeatable.")],
    reason: Annotated[str, typer.Option(help="Why you need it. Approvers and policies read this.")],
    key: Annotated[str | None, typer.Option(help="Ask for all releases of this key, with --classification.")] = None,
    classification: Annotated[str | None, typer.Option(help="The classification of these releases.")] = None,
    job: Annotated[str | None, typer.Option(help="Ask only for this submitted job.")] = None,
    until: Annotated[
        str | None,
        typer.Option(
            "--expires",
            metavar="TIME",
            help="When the approval expires: a time, or a duration from now. Default: 1h, or with the job.",
        ),
    ] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Ask people to approve your key releases, for a period or for one job.

    To request only the release that another command needs, and wait for the approval, set KEYQUORUM_REASON when you run
    that command.
    """
    with output.client_of(profile, passphrase_file) as client:
        made = client.approval_ask(",".join(to), reason, key=key, classification=classification, until=until, job=job)
    if as_json:
        output.emit(made.as_dict())
        return
    output.line(made.digest)
    output.note(f"Now {', '.join(made.to)} can approve it with `keyquorum sign`, or in the console.")


def list_requests(
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """List the requests from you and to you, and who has approved them."""
    with output.client_of(profile, passphrase_file) as client:
        found = client.approvals()
    if as_json:
        output.emit({"items": [each.as_dict() for each in found]})
        return
    for each in found:
        _show(each)
    if not found:
        output.line("The coordinator reports no requests.")


def decide(
    profile: Path,
    passphrase_file: Path | None,
    digests: Sequence[str],
    refuse: str | None,
    *,
    everything: bool,
    asks: bool,
    as_json: bool,
) -> None:
    """Decide the requests with these digests. Without any, show those that wait, and ask if ``asks``."""
    with output.client_of(profile, passphrase_file) as client:
        if digests and refuse is None and not as_json:
            _show_first(client.approvals(), digests)
        found = [client.approve(each, refuse=refuse) for each in digests]
        found = found or [each for each in client.approvals() if everything or each.state == "waiting"]
        if as_json:
            output.emit({"items": [each.as_dict() for each in found]})
            return
        for each in found:
            _show(each, changes=not digests or refuse is not None)
            answer = "" if asks and not digests and not everything else "skip"
            while answer not in ("sign", "refuse", "skip"):
                answer = typer.prompt("sign, refuse or skip?", "skip", err=True)
            if answer != "skip":
                reason = typer.prompt("Reason", err=True) if answer == "refuse" else None
                _show_state(client.approve(each.digest, refuse=reason))
        if not found:
            output.line("The coordinator reports no requests that wait for you.")
        elif not (asks or digests or everything):
            output.note("Nothing was signed. To approve a request without a question: keyquorum sign DIGEST")


def _show_first(records: Sequence[ApprovalRecord], digests: Sequence[str]) -> None:
    """Shows the requests before the prompt for the passphrase. Scripts read standard output."""
    from keyquorum.sharing.approvals.requests import no_such_request
    from keyquorum_core.encoding.names import SHA256_HEX, check

    listed = {each.digest: each for each in records}
    for digest in digests:
        check(SHA256_HEX, digest, "digest of the request")
        # The coordinator could hide a request from this list, and send it when it is to be signed.
        if digest not in listed:
            raise no_such_request()
        output.note(f"\n{listed[digest].title}  {digest}")
        for each in listed[digest].changes:
            output.detail(each, err=True)


def _show(record: ApprovalRecord, *, changes: bool = True) -> None:
    output.line("")
    output.line(f"{record.title}  {record.digest}")
    for each in record.changes if changes else ():
        output.detail(each)
    _show_state(record)


def _show_state(record: ApprovalRecord) -> None:
    output.detail(f"Asked: {', '.join(record.to)}. Approved by: {', '.join(record.approved_by) or 'no one yet'}.")
    for name, why in record.refusals.items():
        output.detail(f"  REFUSED by {name}: {why!r}")
    for name, later in record.replaced.items():
        output.line(f"  The approval of {name} no longer counts. That of request {later} has replaced it.")

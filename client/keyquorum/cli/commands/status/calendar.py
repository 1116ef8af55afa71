"""``keyquorum cluster calendar``: everything that ends, with its consequence and its remedy."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.admin.status.calendar import icalendar
from keyquorum.cli.ui import output
from keyquorum_core.times import moment, span
from keyquorum_runtime.readiness.calendar import in_order

if TYPE_CHECKING:
    pass


def calendar(
    ics: Annotated[bool, typer.Option("--ics", help="Print an iCalendar file, for a calendar program.")] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """List upcoming expiries and scheduled events, the earliest first.

    The list covers the roster, certificates, signed documents, grace periods, collateral, each key's next rotation and
    erasure, waiting periods, grants, services and delegations. Owners see their own grants, services and delegations,
    and operators see all of them.
    """
    if ics and as_json:
        raise typer.BadParameter("choose either --ics or --json")
    with output.client_of(profile, passphrase_file) as client:
        status, cluster = client.status(), client.profile.cluster
    entries = in_order(status.calendar)
    for silent in (each for each in status.custodians if not (each.described_at and each.verified)):
        output.note(f"warning: {silent.custodian} did not answer, so its documents may expire on other dates")
    if ics:
        sys.stdout.buffer.write(icalendar(entries, cluster, status.now))
    elif as_json:
        output.emit({"now": status.now, "calendar": [each.as_dict() for each in entries]})
    else:
        for each in entries:
            left = f"in {span(each.at - status.now)}" if status.now < each.at else "ENDED"
            where = f" ({', '.join(each.custodians)})" if each.custodians else ""
            # The mark is first, so that a long text cannot push it into another row.
            source = "" if each.verified else "(unverified) "
            output.detail(f"{moment(each.at)}  {left:<10} {source}{each.what}{where}")
            output.detail(f"    Then {each.then}. {each.remedy}")

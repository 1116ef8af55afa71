"""``keyquorum job usage``: shows the GPU hours of each owner and period."""

from __future__ import annotations

import time
from enum import StrEnum
from typing import Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum_runtime.terminal import durations


class UsagePeriod(StrEnum):
    """The periods of which the command shows sums."""

    DAY = "day"
    MONTH = "month"
    YEAR = "year"


def usage(
    since: Annotated[
        str | None, typer.Option(metavar="TIME", help="The first day: ISO 8601, or a duration before now, such as 30d.")
    ] = None,
    until: Annotated[
        str | None, typer.Option(metavar="TIME", help="Leave out the days that begin at or after this time.")
    ] = None,
    by: Annotated[UsagePeriod, typer.Option(help="The period of each sum, in UTC.")] = UsagePeriod.MONTH,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show GPU hours by owner and period.

    An owner sees its own jobs, and an operator those of all owners. The coordinator counts the hours, so they are
    unverified. `keyquorum job telemetry` shows what one job's time was spent on.
    """
    first, last = (
        None if text is None else durations.moment(text, time.time(), option, past=True)
        for text, option in ((since, "--since"), (until, "--until"))
    )
    with output.client_of(profile, passphrase_file) as client:
        found = client.gpu_hours(since=first, until=last, by=by.value)
    if as_json:
        output.emit({"gpu_hours": [row.as_dict() for row in found]})
    elif found:
        output.table(
            "", (by.value, "owner", "GPU hours"), [(row.period, row.owner, f"{row.hours:,.2f}") for row in found]
        )
    else:
        output.line("No job has held a GPU in that time.")

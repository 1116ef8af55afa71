"""Options and output of the commands that verify the ledger.

The options name the trusted roster (in a profile, or as files) and the place of the log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from keyquorum.cli.ui import output
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.times import duration
from keyquorum_runtime.terminal import durations
from keyquorum_runtime.terminal.durations import duration_option

if TYPE_CHECKING:
    from keyquorum.cluster.ledger.commit_check import CommitStatus
    from keyquorum.cluster.ledger.source import LogSource
    from keyquorum.cluster.ledger.trust import Auditor
    from keyquorum_core.ledger.log_trust import LogTrust, QuorumCheckpoint

WAIT: Final = 15.0
"""Seconds to wait for cosignatures: custodians cosign a checkpoint a moment after the log has signed it."""

RosterOption = Annotated[
    Path | None,
    typer.Option("--roster", help="Signed roster to trust, instead of a profile's.", show_default=False),
]
OperatorsOption = Annotated[
    Path | None,
    typer.Option(
        "--operators", help="operators.json: the operators who may sign the --roster file.", show_default=False
    ),
]
RosterPinOption = Annotated[
    str | None,
    typer.Option("--roster-sha256", metavar="HEX", help="Refuse the --roster file unless it has this SHA-256 digest."),
]
LogOption = Annotated[
    str | None,
    typer.Option(
        "--log",
        metavar="URL|DIR",
        help="URL of the log, or a folder that 'ledger export' made. Default: the URL in the roster.",
    ),
]
WaitOption = Annotated[
    float,
    duration_option("--timeout", help=f"How long to wait for a quorum to cosign the checkpoint. Default: {WAIT:g}s."),
]
MaxDecisionAgeOption = Annotated[
    int | None,
    duration_option(
        "--max-decision-age",
        least=1,
        whole=True,
        help="Refuse the log if too few custodians or witnesses cosigned it in this time to rule out a second history."
        " Default: only warn, after a day.",
    ),
]
CaOption = Annotated[
    Path | None,
    typer.Option("--ca", help="CA certificates (PEM) for a log with an https URL. Default: the system's."),
]


def auditor_of(
    profile: Path | None, roster: Path | None, operators: Path | None, pin: str | None, at: int | None = None
) -> Auditor:
    """Returns the trusted roster's keys. The roster must be valid at ``at`` (Unix seconds, by default now).

    Without a profile, and without a roster and its operators, the command ends as wrong usage (exit status 2).
    """
    from keyquorum.cluster.ledger.trust import of_profile, of_roster_files

    if roster is not None or operators is not None:
        if roster is None or operators is None:
            raise typer.BadParameter("--roster FILE and --operators FILE must be used together")
        return of_roster_files(roster, operators, sha256=pin, at=at)
    if pin is not None:
        raise typer.BadParameter("--roster-sha256 needs --roster; a profile contains the digest already")
    if profile is None:
        raise typer.BadParameter(
            "no trusted roster: give --profile FILE, set KEYQUORUM_PROFILE, or give --roster FILE and --operators FILE"
        )
    return of_profile(profile, at=at)


def follow_roster(log: str | None, profile: Path | None, roster: Path | None) -> None:
    """Gives a profile the board's newest roster. A copy in a folder is read without a network."""
    from keyquorum_runtime.disk.files import local_folder

    if profile is not None and roster is None and not (log and local_folder(log)):
        output.needs_profile(profile)


def moment(text: str, now: int, option: str) -> int:
    """Reads a time and returns Unix seconds. A time span such as 30d is before ``now``."""
    return durations.moment(text, now, option, past=True)


def read_log[T](
    auditor: Auditor, log: str | None, ca: Path | None, work: Callable[[LogSource], Coroutine[Any, Any, T]]
) -> T:
    """Runs ``work`` on the log, then closes its connections."""
    from keyquorum.cluster.ledger.trust import open_source

    async def run() -> T:
        source = open_source(auditor, log, ca=ca)
        try:
            return await work(source)
        finally:
            await source.close()

    return asyncio.run(run())


def checkpoint_facts(latest: QuorumCheckpoint) -> dict[str, object]:
    """The members of a verified checkpoint for ``--json``."""
    checkpoint = latest.checkpoint
    return {
        "origin": checkpoint.origin,
        "size": checkpoint.size,
        "root": checkpoint.root.hex(),
        "signed_at": latest.signed.signed_at,
        "quorum_time": latest.quorum_time,
        "cosigned": dict(sorted(latest.times.items())),
    }


async def decision_of(
    source: LogSource, who: Auditor, latest: QuorumCheckpoint, now: int, max_age: int | None
) -> CommitStatus:
    """Finds which custodians and witnesses cosigned the log's history, and when.

    With ``max_age``, raises :class:`RefusedError` if too few of them did so in the last ``max_age`` seconds to rule out
    a second history. Without ``max_age``, the caller only shows the result.
    """
    from keyquorum.cluster.ledger.commit_check import look_for_decision
    from keyquorum_core.ledger.log_trust import DECISION_AGE

    limit = DECISION_AGE if max_age is None else max_age
    found = await look_for_decision(source, who.trust, latest.signed, now=now, max_age=limit)
    if max_age is not None and now - found.decided_at > max_age:
        if found.doubt:
            step = "Get the roster that is in force from an operator."
            raise RefusedError(Reason.LEDGER_UNWITNESSED, found.doubt, next_step=step)
        raise RefusedError(
            Reason.LEDGER_UNWITNESSED,
            "too few custodians or witnesses cosigned this history to rule out a second one",
            expected=f"{who.trust.deciders()}, in the last {duration(max_age)}",
            actual=f"nothing from {', '.join(found.missing(who.trust, now - max_age))}",
            next_step="Ask the operators of the missing ones which checkpoint they cosigned last.",
        )
    return found


def decision_facts(found: CommitStatus, now: int) -> dict[str, object]:
    """The members of a decision for ``--json``. ``decided`` says whether it was made in the last day."""
    from keyquorum_core.ledger.log_trust import DECISION_AGE

    decided = now - found.decided_at <= DECISION_AGE
    return {"decided": decided, "decided_at": found.decided_at, "vouched": dict(sorted(found.times.items()))}


def decision_row(found: CommitStatus, trust: LogTrust, now: int) -> tuple[str, object]:
    """The table row of a decision."""
    from keyquorum_core.ledger.log_trust import DECISION_AGE

    if now - found.decided_at <= DECISION_AGE:
        return (
            "the only history",
            f"yes, as of {output.when(found.decided_at)}: enough custodians or witnesses cosigned",
        )
    if found.doubt:
        return "THE ONLY HISTORY?", f"unknown: {found.doubt}"
    missing = ", ".join(found.missing(trust, now - DECISION_AGE))
    return "THE ONLY HISTORY?", f"unknown: {missing} did not cosign it in the last {DECISION_AGE // 3600} h"


def checkpoint_rows(latest: QuorumCheckpoint) -> list[tuple[str, object]]:
    """The table rows of a verified checkpoint."""
    checkpoint = latest.checkpoint
    return [
        ("log", checkpoint.origin),
        ("entries", checkpoint.size),
        ("root", checkpoint.root.hex()),
        ("signed by the log", output.when(latest.signed.signed_at)),
        ("cosigned by a quorum", f"{', '.join(sorted(latest.times))}, at {output.when(latest.quorum_time)}"),
    ]

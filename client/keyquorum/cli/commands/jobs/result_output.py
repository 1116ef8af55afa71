"""Shows and saves a job's result in the same way for every command that has one."""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from keyquorum.cli.ui import output

if TYPE_CHECKING:
    from keyquorum.jobs.outcomes.results import JobFailedError, Result

_LOG_NAME: Final = "job.log"
_LAST_LINES: Final = 15
_LAST_BYTES: Final = 4096
_MOST_NAMES: Final = 5
_MOST_LEFTOVERS: Final = 1000
"""The search for earlier files stops here, because the folder could be a home folder."""
_PENDING: Final = "yes, but too few cosignatures rule out a second history so far; check with: keyquorum ledger verify"


def warn_if_simulated(result: Result) -> None:
    if result.development:
        output.note(
            "WARNING: this job ran on simulated DEVELOPMENT HARDWARE. Its evidence proves nothing: the worker's "
            "operator could read the data and the result, and could change the result."
        )


def save(result: Result, folder: Path) -> list[str]:
    """Writes the result, and says which files it replaced and which are left from before. Returns the new paths."""
    names = {*result.files, *([_LOG_NAME] if result.log else [])}
    replaced = sorted(name for name in names if os.path.lexists(folder / name))
    saved = [str(path) for path in result.save(folder)]
    present = (Path(parent, name).relative_to(folder) for parent, _, files in os.walk(folder) for name in files)
    left = sorted(islice((path.as_posix() for path in present if path.as_posix() not in names), _MOST_LEFTOVERS))
    if replaced:
        output.note(f"Replaced in {folder}: {_some(replaced)}.")
    if left:
        count = "at least " if len(left) == _MOST_LEFTOVERS else ""
        output.note(f"Left in {folder} from before, and not from this job: {_some(left, count)}.")
    return saved


def _some(names: Sequence[str], qualifier: str = "") -> str:
    more = len(names) - _MOST_NAMES
    return ", ".join(names[:_MOST_NAMES]) + (f" and {qualifier}{more} more" if more > 0 else "")


def explain_failure(error: JobFailedError, folder: Path | None, *, as_json: bool) -> None:
    """Saves what a failed job left, shows the end of its log, and names the whole log in the error's next step."""
    from keyquorum.jobs.outcomes.diagnosis import last_text

    result = error.result
    warn_if_simulated(result)
    if folder is not None:
        save(result, folder)
        if result.log and _LOG_NAME not in result.files:
            error.next_step = f"The whole log is saved in {folder / _LOG_NAME}."
    lines = last_text(result.log, _LAST_BYTES).rstrip().splitlines()[-_LAST_LINES:]
    if lines and not as_json:
        output.note("The end of the job's log:")
        for line in lines:
            output.detail(f"  | {line}", err=True)
    if result.statement.outcome == "timeout" and not as_json:
        output.note(f"If it has saved a checkpoint, continue with: keyquorum job submit DIR --resume {result.job_id}")


def show(result: Result, saved: Sequence[str]) -> None:
    """Prints the outcome first, then the files, then how the key was released."""
    statement = result.statement
    simulated = " (simulated)" if result.development else ""
    rows: list[tuple[str, object]] = [
        ("outcome", f"{statement.outcome}, exit code {result.exit_code}"),
        *(("data set", f"{made.reference} ({made.size} bytes)") for made in result.outputs.values()),
        *(("file", f"{name} ({result.files.size(name)} bytes)") for name in result.files),
        ("job", result.job_id),
        ("ran", f"{output.when(statement.started_at)} to {output.when(statement.finished_at)}"),
        ("key", "confirmed" if result.confirmed else "not confirmed"),
        ("key released by", ", ".join(result.custodians)),
        ("release in the ledger", "yes" if result.decided else _PENDING),
        ("worker's evidence", ", ".join(result.evidence) + simulated),
    ]
    if len(result.ranks) > 1:
        rows += [
            (f"rank {rank.rank}", f"{', '.join(rank.evidence)}{simulated}, {rank.evidence_sha256[:16]}")
            for rank in result.ranks
        ]
        rows += [(f"GPUs of rank {rank.rank}", rank.gpus) for rank in result.ranks if rank.gpus]
    elif result.gpus:
        rows.append(("GPUs", result.gpus))
    rows += [("note", statement.reason)] if statement.reason else []
    rows += [("doubt", f"{name}: {why}") for name, why in result.doubts.items()]
    output.table("", ("", ""), rows)
    if saved:
        output.note(f"written: {', '.join(saved)}")
    elif result.files or not result.outputs:
        output.note("To write the files, use --out DIR.")

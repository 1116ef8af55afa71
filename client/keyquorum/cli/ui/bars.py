"""Progress bars on standard error, if it is a terminal. Otherwise only the reasons for waiting are written."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from keyquorum.cli.ui.output import note
from keyquorum_core.errors import printable

if TYPE_CHECKING:
    from keyquorum.cluster.progress import Progress, ProgressCallback

_TITLES = {
    "packages": "packages:",
    "read": "reading the files",
    "open": "getting the key",
    "encrypt": "encrypting",
    "upload": "uploading",
    "wait": "waiting",
    "download": "downloading",
    "decrypt": "decrypting",
    "ceremony": "ceremony",
    "verify": "verifying the ledger",
    "prove": "proving",
    "prepare": "preparing rows",
    "rewrap": "copying",
}
_BYTES = ("read", "encrypt", "upload", "download", "decrypt", "rewrap")


@contextmanager
def bars() -> Iterator[ProgressCallback]:
    """Gives a callback that draws one bar for each stage, or for each part of a stage. Any thread may call it.

    The bars disappear when the block ends.
    """
    if not sys.stderr.isatty():
        yield _reasons(*_BYTES, "open")
        return
    from rich.console import Console
    from rich.filesize import decimal
    from rich.progress import BarColumn, SpinnerColumn, TaskID, TextColumn, TimeElapsedColumn
    from rich.progress import Progress as Display

    with Display(
        SpinnerColumn(),
        TextColumn("{task.description}"),
        BarColumn(bar_width=24),
        TextColumn("{task.fields[amount]}", markup=False),
        TimeElapsedColumn(),
        console=Console(stderr=True, soft_wrap=True),  # notes pass through it, and are already wrapped
        transient=True,
    ) as display:
        tasks: dict[str, TaskID] = {}
        say_why = _reasons()  # a bar would cut these off

        def report(progress: Progress) -> None:
            say_why(progress)
            stage = str(progress.stage)
            bar = f"{stage} {progress.part}".rstrip()
            if bar not in tasks:
                for title, task in tasks.items():  # packages have no total, and end when another stage begins
                    if title.startswith("packages") and stage != "packages":
                        display.update(task, total=1, completed=1)
                title = f"{_TITLES.get(stage, stage)} {progress.part}".rstrip()
                tasks[bar] = display.add_task(printable(title), total=None, amount="")
            shown = decimal if stage in _BYTES else str
            amount = f"{shown(progress.done)}/{shown(progress.total)}" if progress.total else shown(progress.done)
            display.update(
                tasks[bar],
                completed=progress.done,
                total=progress.total or None,
                amount=printable(progress.detail).replace("\n", " ") or amount,
            )

        yield report


def _reasons(*stages: str) -> ProgressCallback:
    """Prints the details of these stages, who must approve a ceremony, and why a worker has returned a job."""
    from keyquorum.cluster.progress import APPROVAL, RETURNED

    last = ""

    def report(progress: Progress) -> None:
        nonlocal last
        waits = str(progress.stage) in stages or progress.detail.startswith((APPROVAL, RETURNED))
        if waits and progress.detail not in ("", last):
            last = progress.detail
            note(last)

    return report

"""Gives new shares to their officers, either on the screen, one officer at a time, or in one file per share.

On the screen, each officer must repeat some words of the share before the next officer sees theirs.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_runtime.disk.atomic import write_staged

_ASKED: Final = 3
_TRIES: Final = 3
_COLUMNS: Final = 3


class Screen:
    """A terminal: ``show`` prints a line, ``ask`` reads one without echo, ``wait`` waits for Enter, ``clear`` clears
    the screen."""

    def __init__(
        self,
        show: Callable[[str], None],
        ask: Callable[[str], str],
        wait: Callable[[str], None],
        clear: Callable[[], None],
    ) -> None:
        self.show, self.ask, self.wait, self.clear = show, ask, wait, clear


def show_shares(
    screen: Screen,
    shares: Sequence[str],
    threshold: int,
    custodian: str,
    choose: Callable[[int], int] = secrets.randbelow,
) -> None:
    """Show each share to one officer, who must then repeat three of its words.

    ``choose(n)`` returns a random number from 0 to n-1. Raises ``STATE`` after three wrong answers for one word.
    """
    count = len(shares)
    try:
        for number, share in enumerate(shares, 1):
            words = share.split()
            screen.clear()
            screen.show(f"Share {number} of {count} for custodian {custodian}. Any {threshold} shares unlock it.")
            screen.wait("Only the officer who gets this share may see the screen. Press Enter to show the share.")
            for line in _columns(words):
                screen.show(line)
            screen.wait(f"Write down all {len(words)} words in order, then press Enter.")
            screen.clear()
            _check_written(screen, words, number, choose)
    finally:
        screen.clear()


def _check_written(screen: Screen, words: Sequence[str], number: int, choose: Callable[[int], int]) -> None:
    left = list(range(1, len(words) + 1))
    places = [left.pop(choose(len(left))) for _ in range(_ASKED)]
    for place in sorted(places):
        for _ in range(_TRIES):
            said = screen.ask(f"Share {number}: word {place}").strip().lower()
            if secrets.compare_digest(said.encode(), words[place - 1].encode()):
                break
            screen.show("This word is wrong.")
        else:
            raise StateError(
                Reason.STATE,
                f"share {number} was not written down correctly; nothing was changed",
                expected=f"word {place} of the share",
                actual=f"{_TRIES} wrong words",
                next_step="Destroy all shares that were written down so far and run the command again.",
            )


def _columns(words: Sequence[str]) -> list[str]:
    rows = -(-len(words) // _COLUMNS)
    width = max(map(len, words))
    return [
        "   ".join(f"{place + 1:2}  {words[place]:<{width}}" for place in range(row, len(words), rows)).rstrip()
        for row in range(rows)
    ]


def write_shares(folder: Path, shares: Sequence[str], threshold: int, custodian: str) -> list[Path]:
    """Write each share to a new file of mode 0600 and sync it to the disk.

    Raises ``EXISTS`` or ``STORAGE``. It then deletes the files that it had written.
    """
    made: list[Path] = []
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for number, share in enumerate(shares, 1):
            path = folder / f"{custodian}-share-{number}-of-{len(shares)}.txt"
            text = f"# custodian {custodian}: any {threshold} of {len(shares)} shares unlock it\n{share}\n"
            write_staged(path, text.encode())
            made.append(path)
    except OSError as error:
        for path in made:
            path.unlink(missing_ok=True)
        if isinstance(error, FileExistsError):
            raise StateError(
                Reason.EXISTS,
                f"{error.filename} exists, and a share is never overwritten",
                next_step="Use an empty folder.",
            ) from None
        raise UnavailableError(
            Reason.STORAGE, f"the shares could not be written to {folder}", actual=error.strerror
        ) from None
    return made

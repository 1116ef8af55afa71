"""Progress reports of long operations. They are passed to the caller's callback.

The library itself never prints. ``keyquorum.cli.ui.bars`` draws the reports as progress bars; an orchestrator can use
its own display.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum

APPROVAL = "waits for the approval of the admins of"
"""How the detail of a ceremony begins while people must act."""
RETURNED = "ready again:"
"""How the detail of a job begins after a worker has returned it with an error."""
WAITING = "waiting"
"""How the detail of a submit or a transfer begins while it cannot go on."""


class Stage(StrEnum):
    """The current part of an operation. The comments give the unit of :attr:`Progress.done` and ``total``."""

    PACKAGES = "packages"  # packages that were found; ``part`` is resolving or downloading; total unknown
    READ = "read"  # bytes of a job's files whose digests are computed
    OPEN = "open"  # custodians that have answered
    ENCRYPT = "encrypt"  # bytes of plaintext
    UPLOAD = "upload"  # bytes of ciphertext
    WAIT = "wait"  # events of the job; total unknown
    DOWNLOAD = "download"  # bytes of ciphertext
    DECRYPT = "decrypt"  # bytes of plaintext
    CEREMONY = "ceremony"  # custodians that have finished the step named in ``part``
    VERIFY = "verify"  # leaves of the ledger
    PREPARE = "prepare"  # rows; total unknown for some formats
    PROVE = "prove"  # leaves of the ledger
    REWRAP = "rewrap"  # bytes of ciphertext, copied


@dataclass(frozen=True, slots=True)
class Progress:
    """One progress report. ``total`` is 0 if it is unknown. ``detail`` is readable text, and ``part`` names a step
    within the stage."""

    stage: Stage
    done: int
    total: int = 0
    detail: str = ""
    part: str = ""


ProgressCallback = Callable[[Progress], None]
"""A function that gets each report. It is called often, so it must return quickly, and it must not raise. The
synchronous client calls it on a background thread."""


def silent(progress: Progress) -> None:
    """The default callback, which does nothing."""

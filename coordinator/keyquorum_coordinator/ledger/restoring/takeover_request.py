"""The file with which a command asks the coordinator in a folder to take over (docs/spec/fencing.md).

The file is hidden, so that no backup has it. It is deleted as soon as the coordinator has its new term.
"""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes

_NAME: Final = ".takeover"


class TakeoverRequest(StrEnum):
    UNLESS_RUNNING = "unless-running"
    """From ``restore``, which is meant for a coordinator that is gone."""
    DECLINED = "declined"
    """That coordinator was still running."""
    ORDERED = "ordered"


def request_takeover(directory: Path, request: TakeoverRequest) -> None:
    """Raises ``STORAGE``."""
    replace_file(directory / _NAME, request.encode())


def requested_takeover(directory: Path) -> TakeoverRequest | None:
    """A damaged file counts as declined. Raises ``STORAGE``."""
    file = directory / _NAME
    if not file.exists():
        return None
    text = read_bytes(file, "the request to take over", 64).decode("ascii", "replace")
    return TakeoverRequest(text) if text in TakeoverRequest else TakeoverRequest.DECLINED


def forget_takeover(directory: Path) -> None:
    """Raises ``STORAGE``."""
    file = directory / _NAME
    try:
        file.unlink(missing_ok=True)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{file} can't be deleted", actual=error.strerror) from None

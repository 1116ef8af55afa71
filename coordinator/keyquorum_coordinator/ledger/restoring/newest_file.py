"""The file in which a coordinator keeps the newest checkpoint that custodians showed it, while its own ledger is older.

``ledger status`` reads it to say what is missing, and ``ledger continue`` to name the old log's last checkpoint.
Another file beside it says that the ledger is from a backup, and that no custodian has confirmed it since. It has the
restore's id, unless all databases have survived.
"""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.ledger.log_keys import LogKeys, SignedCheckpoint, open_checkpoint
from keyquorum_core.ledger.notes import MAX_NOTE
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes

_NAME: Final = "ledger-newest.checkpoint"
_RESTORED: Final = "ledger-restored.checkpoint"


def keep_newest(directory: Path, newest: SignedCheckpoint | None) -> None:
    """Replace the file, or delete both. Raises ``STORAGE``."""
    file = directory / _NAME
    if newest is not None:
        replace_file(file, newest.encode())
        return
    try:
        file.unlink(missing_ok=True)
        (directory / _RESTORED).unlink(missing_ok=True)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{file} can't be deleted", actual=error.strerror) from None


def note_restore(directory: Path, *, fills_databases: bool) -> None:
    """A repeated restore finds the databases filled, so it keeps the earlier id. Raises ``STORAGE``."""
    restore_id = secrets.token_hex(8) if fills_databases else pending_restore_id(directory)
    replace_file(directory / _RESTORED, restore_id.encode())


def pending_restore_id(directory: Path) -> str:
    """The id of a restore that no custodian has confirmed yet, or an empty string. Raises ``STORAGE``."""
    file = directory / _RESTORED
    return read_bytes(file, "the id of the restore", 64).decode("ascii", "ignore").strip() if file.exists() else ""


def is_from_backup(directory: Path) -> bool:
    """Whether the ledger can have had more leaves than this coordinator knows."""
    return (directory / _RESTORED).exists()


def read_newest(directory: Path, log: LogKeys) -> SignedCheckpoint | None:
    """The checkpoint in the file, if there is one. Raises as :func:`open_checkpoint`."""
    file = directory / _NAME
    return open_checkpoint(read_bytes(file, "the newest checkpoint", MAX_NOTE), log) if file.exists() else None

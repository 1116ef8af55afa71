"""The state of a monitor: the last checkpoint that it verified, and the evidence of contradictions.

The state file is replaced atomically, after the new leaves were verified and reported. If the monitor is killed, it
continues from a verified checkpoint. It may then report an event twice, but it never misses one.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path

from keyquorum.cluster.files.locking import exclusive
from keyquorum.cluster.ledger.saved_checkpoints import Saved, open_saved
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_core.ledger.log_keys import SignedCheckpoint
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.ledger.notes import MAX_NOTE
from keyquorum_runtime.disk.atomic import make_folder, replace_file
from keyquorum_runtime.disk.files import read_bytes

_VERSION = 1


@dataclass(frozen=True, slots=True)
class Remembered:
    """The last verified checkpoint, and when it was cosigned. Times are unix seconds.

    ``note`` is the checkpoint as a signed note. ``quorum_time`` is when a quorum had cosigned it. ``vouched`` says when
    each custodian and witness last cosigned this history. ``ahead`` is a longer log that one of them has cosigned.
    ``waits_from`` is when the time begins that a new roster has for its decision, or 0 if that is unknown.
    """

    saved: Saved
    note: bytes
    quorum_time: int
    vouched: Mapping[str, int] = field(default_factory=dict)
    ahead: SignedCheckpoint | None = None
    waits_from: int = 0


class WatchState:
    """The files of a monitor: the state in ``file``, and the folder ``evidence``, which is created when it is
    needed."""

    def __init__(self, file: Path, evidence: Path) -> None:
        self._file, self._evidence = file, evidence

    def held(self) -> AbstractContextManager[None]:
        """Reserve the state file for this monitor. Raises :class:`StateError` if another monitor uses it, and
        :class:`UnavailableError`."""
        return exclusive(self._file, "monitor")

    def load(self, trust: LogTrust) -> Remembered | None:
        """Read the state, or return ``None`` if there is no state file yet.

        Raises :class:`MalformedError` for a damaged file, and :class:`RefusedError` for a checkpoint with other
        signatures than those of its log. A monitor never starts from the beginning again by itself.
        """
        if not self._file.exists():
            return None
        what = f"state file {self._file}"
        members = Fields(
            loads(read_bytes(self._file, what, max_bytes=4 * MAX_NOTE), what, max_bytes=4 * MAX_NOTE), what
        )
        version = members.integer("version")
        if version != _VERSION:
            raise MalformedError(Reason.UNSUPPORTED, f"{what} has another version", expected=_VERSION, actual=version)
        note = members.text("checkpoint", max_length=MAX_NOTE)
        quorum_time = members.integer("quorum_time")
        vouched: dict[str, int] = {}
        if "vouched" in members:  # earlier releases did not keep it
            times = members.object("vouched")
            vouched = {name: times.integer(name) for name in times.names()}
        ahead = members.text("ahead", max_length=MAX_NOTE) if "ahead" in members else ""
        waits_from = members.integer("waits_from") if "waits_from" in members else 0
        members.done()
        try:
            saved = open_saved(note.encode(), trust)
            if ahead and saved.continued:  # the new log must continue all that the monitor has read
                saved = open_saved(ahead.encode(), trust)
            longer = trust.open(ahead.encode()) if ahead and not saved.continued else None
            return Remembered(saved, note.encode(), quorum_time, {} if saved.continued else vouched, longer, waits_from)
        except KeyquorumError as error:
            raise RefusedError(
                error.reason,
                f"the checkpoint in {what} is not from the roster's log: {error.message}",
                expected=error.expected,
                actual=error.actual,
                next_step="If the log's keys were changed, verify the new log and start with a new state file.",
            ) from None

    def save(self, remembered: Remembered) -> None:
        """Write the state to the disk. Raises :class:`UnavailableError` (``STORAGE``)."""
        state = {
            "version": _VERSION,
            "checkpoint": remembered.note.decode(),
            "quorum_time": remembered.quorum_time,
            "vouched": dict(remembered.vouched),
            "waits_from": remembered.waits_from,
        }
        if remembered.ahead is not None:
            state["ahead"] = remembered.ahead.encode().decode()
        replace_file(self._file, json.dumps(state, indent=1).encode() + b"\n")

    def keep_evidence(self, kind: str, past: bytes, served: bytes, error: dict[str, object]) -> Path:
        """Store two checkpoints that contradict each other, and the error, in a new folder. Returns the folder.

        The same two checkpoints always use the same folder. Raises :class:`UnavailableError` (``STORAGE``).
        """
        folder = self._evidence / f"{kind}-{hashlib.sha256(past + served).hexdigest()[:16]}"
        make_folder(folder)
        replace_file(folder / "before.checkpoint", past)
        replace_file(folder / "served.checkpoint", served)
        replace_file(folder / "error.json", json.dumps(error, indent=1).encode() + b"\n")
        return folder

"""Remembers which identity this custodian's admin has given each name last, and until when.

Such an owner gets all keys of its name, and the ledger need not show it. The record keeps those keys from the name's
other holders. It depends on nothing that the coordinator sends.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Final

from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_custodian.config import REQUESTS, CustodianConfig
from keyquorum_custodian.decide.owners.control import NameControl
from keyquorum_custodian.decide.owners.files import Added
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.trust.bulletins import replace_file
from keyquorum_custodian.trust.holders import RequestIdentities
from keyquorum_custodian.trust.owners import Owners
from keyquorum_runtime.disk.file_stamps import Stamp, settled, stamp_of
from keyquorum_runtime.disk.files import read_bytes

_WHAT: Final = "the record of added owners"
_MAX_BYTES: Final = 16 << 20


def read_added(data: bytes) -> dict[str, Added]:
    """Raises :class:`MalformedError`."""
    fields = Fields(loads(data, _WHAT, max_bytes=_MAX_BYTES, max_depth=2), _WHAT)
    entries = {name: fields.object(name) for name in fields.names()}
    return {
        name: Added(each.hex("fingerprint", 32).hex(), each.integer("until"), each.hex("history", 32).hex())
        for name, each in entries.items()
    }


class AddedOwners:
    """``latest_date`` returns a time that no accepted plan's date is after. Used from one thread."""

    def __init__(
        self,
        config: CustodianConfig,
        owners: Owners,
        control: NameControl,
        changes: LedgerChanges,
        latest_date: Callable[[], int],
    ) -> None:
        self._file = config.directory / REQUESTS / "added-owners.json"
        self._folders = config.path(config.owners), self._file.parent
        self._notes = RequestIdentities(config.directory)
        self._owners, self._control, self._latest_date = owners, control, latest_date
        self._changes = changes
        self._record: dict[str, Added] = {}
        self._stamps: list[Stamp | bool | None] = [None]

    def of(self, name: str) -> Added | None:
        """Raises ``STORAGE``."""
        self._update()
        return self._record.get(name)

    def confirm(self, name: str, fingerprint: str) -> None:
        """Call this before an added owner gets a key. Its file may have been rewritten in place. Raises ``STORAGE``."""
        if self.of(name) != Added(fingerprint):
            self._save({**self._record, name: Added(fingerprint)})

    def look(self) -> list[str]:
        """Records what the admin has changed. Returns warnings."""
        try:
            self._update()
        except KeyquorumError as error:
            return [f"{error.message}, so no owner gets keys for files or small secrets"]
        return []

    def _update(self) -> None:
        stamps = [_stamp(each) for each in self._folders]
        if stamps == self._stamps and None not in stamps:
            return
        announced = self._notes.announced()
        self._note(announced)
        self._notes.forget_announced(announced)
        self._stamps = stamps

    def _note(self, announced: dict[str, str]) -> None:
        self._record = self._load()
        self._save(self._next(announced))

    def _next(self, announced: dict[str, str]) -> dict[str, Added]:
        files = {name: identity.fingerprint for name, identity in self._owners.by_hand().items()}
        record = dict(self._record)
        for name, fingerprint in (announced | files).items():
            # A newcomer gets nothing under a name that another owner has inherited, so it must take nothing either.
            if record.get(name) != Added(fingerprint) and not self._control.is_closed_to(name, fingerprint):
                record[name] = Added(fingerprint)
        ended = [name for name, each in record.items() if each.until == MAX_INTEGER and files.get(name) != each[0]]
        until = self._latest_date() if ended else 0
        history, _ = self._changes.before(self._changes.stated_size)
        return record | {name: Added(record[name].fingerprint, until, history) for name in ended}

    def _load(self) -> dict[str, Added]:
        try:
            return read_added(read_bytes(self._file, _WHAT, _MAX_BYTES)) if self._file.exists() else {}
        except (KeyquorumError, OSError):
            raise UnavailableError(
                Reason.STORAGE,
                f"{REQUESTS}/{self._file.name} in this custodian's folder cannot be read",
                next_step="Its admin repairs it, or deletes it and repeats `owner add` for each owner added by hand.",
            ) from None

    def _save(self, record: dict[str, Added]) -> None:
        if record != self._record:
            replace_file(self._file, json.dumps({name: each._asdict() for name, each in record.items()}).encode())
            self._record = record


def _stamp(folder: Path) -> Stamp | bool | None:
    """False if the folder is missing, and None if it could change unnoticed."""
    try:
        return settled(stamp_of(folder))
    except FileNotFoundError:
        return False
    except OSError:
        return None

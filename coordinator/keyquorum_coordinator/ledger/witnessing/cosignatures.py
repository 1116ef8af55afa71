"""The newest cosignature of each custodian and each independent witness, even if it can't be reached now.

A quorum's cosignatures show that the log is current. A commit quorum is larger
(:meth:`~keyquorum_core.ledger.log_trust.LogTrust.decides`). It shows that no one sees a different history, and its
cosignatures are valid for a day. So this module collects them one by one, each with its checkpoint, for custodians and
auditors. They are written to the database about once a minute, so that they survive a restart of the coordinator.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.storage.database import CosignatureRow, Database
from keyquorum_core.errors import KeyquorumError, MalformedError
from keyquorum_core.ledger.log_keys import SignedCheckpoint, bare
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.ledger.notes import NoteSignature
from keyquorum_runtime.system.logs import logger

_KEEP_SECONDS: Final = 60
_IN_ONE_NOTE: Final = 7

_log = logger()


@dataclass(frozen=True, slots=True)
class Cosigned:
    """A checkpoint with the log's signatures, and the cosignature that the custodian or witness ``name`` made at
    ``time``."""

    name: str
    time: int
    signed: SignedCheckpoint

    @property
    def lines(self) -> tuple[NoteSignature, ...]:
        """The signature lines of the custodian or witness."""
        return tuple(line for line in self.signed.note.signatures if line.name != self.signed.checkpoint.origin)


class Cosignatures:
    """Collects cosignatures, for one event loop. ``trust`` has the log's and the witnesses' keys from the roster.

    Times are unix seconds. Without a database, the cosignatures are lost at the end of the process."""

    def __init__(self, trust: LogTrust | None, database: Database | None = None) -> None:
        self._trust = trust
        self._database = database
        self._newest: dict[str, Cosigned] = {}
        self._written: dict[str, int] = {}

    @property
    def newest(self) -> Mapping[str, Cosigned]:
        """The newest cosignature of each custodian and witness."""
        return self._newest

    def load(self, now: int) -> None:
        """Load the stored cosignatures. Those of another log, or of witnesses not in the roster, are ignored. Blocking.
        Raises ``STORAGE``."""
        if self._database is None or self._trust is None:
            return
        for name, note in self._database.run_read(_rows):
            try:
                signed = self._trust.open(note)
                time = self._trust.look(signed, now=now).current.get(name)
            except KeyquorumError as error:
                _log.warning("ledger.invalid_stored_cosignature", name=name, reason=str(error.reason))
                continue
            if time is not None:
                self._newest[name] = Cosigned(name, time, signed)
                self._written[name] = time

    def take(self, name: str, time: int, checkpoint: SignedCheckpoint, lines: Iterable[NoteSignature]) -> None:
        """Add a cosignature. ``lines`` must be verified, and include all lines of this custodian or witness."""
        before = self._newest.get(name)
        # A round that has waited for a slow custodian can end after a later one of the same second.
        if before is None or (time, checkpoint.checkpoint.size) >= (before.time, before.signed.checkpoint.size):
            self._newest[name] = Cosigned(name, time, bare(checkpoint).with_signatures(*lines))

    async def keep(self) -> None:
        """Store cosignatures that are at least a minute newer than the stored ones. Raises ``STORAGE``."""
        due = [each for name, each in self._newest.items() if each.time - self._written.get(name, 0) >= _KEEP_SECONDS]
        if self._database is None or not due:
            return

        def write(session: Session) -> None:
            for each in due:
                row = session.get(CosignatureRow, each.name)
                if row is None or row.time < each.time:  # another coordinator may have a newer one
                    session.merge(CosignatureRow(name=each.name, time=each.time, note=each.signed.encode()))

        await self._database.write(write)
        self._written |= {each.name: each.time for each in due}

    def complete(self, published: SignedCheckpoint) -> SignedCheckpoint:
        """The same checkpoint with cosignatures of independent witnesses, as many as fit into a note. Tools for C2SP
        logs look for them there."""
        for name in self._trust.independent if self._trust is not None else ():
            found = self._newest.get(name)
            if found is not None and found.signed.note.text == published.note.text:
                with contextlib.suppress(MalformedError):
                    published = published.with_signatures(*found.lines)
        return published

    def in_note(self, signed: SignedCheckpoint) -> dict[str, int]:
        """The custodians and witnesses that cosigned this verified note, with the times of their cosignatures."""
        out = {}
        for name, keys in self._trust.witnesses.items() if self._trust is not None else ():
            lines = [line for key in keys if (line := signed.note.signature_of(key)) is not None]
            if len(lines) == len(keys):
                out[name] = min(int.from_bytes(line.signature[:8], "big") for line in lines)
        return out


def _rows(session: Session) -> Sequence[tuple[str, bytes]]:
    return [(row.name, bytes(row.note)) for row in session.scalars(select(CosignatureRow))]


def together(signed: SignedCheckpoint, others: Iterable[SignedCheckpoint]) -> SignedCheckpoint:
    """The checkpoint with the cosignatures in other notes about it, as many as fit. They must be verified."""
    lines = {line for each in others for line in each.note.signatures if line.name != signed.checkpoint.origin}
    names = sorted({line.name for line in lines})[:_IN_ONE_NOTE]
    return bare(signed).with_signatures(
        *sorted((line for line in lines if line.name in names), key=lambda line: (line.name, line.key_id))
    )


def merged(cosigned: Iterable[Cosigned]) -> list[SignedCheckpoint]:
    """Combine cosignatures on the same checkpoint into as few notes as possible."""
    by_text: dict[bytes, list[Cosigned]] = {}
    for each in cosigned:
        by_text.setdefault(each.signed.note.text, []).append(each)
    return [
        bare(group[0].signed).with_signatures(*(line for each in group[at : at + _IN_ONE_NOTE] for line in each.lines))
        for group in by_text.values()
        for at in range(0, len(group), _IN_ONE_NOTE)
    ]

"""A coordinator of release 0.3 that shares the database changes things, and writes no record of that.

So the first start of each coordinator with this release has all records written again. That of the last one covers all.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy.orm import Session

from keyquorum_coordinator.storage.index.tables import PositionRow
from keyquorum_coordinator.storage.plain_sql import within

_WRITERS: Final = "writers"
_ALL_CHANGED: Final = """
INSERT INTO records (kind, id, number, settled) SELECT DISTINCT kind, id, 0, false FROM records WHERE number > 0
ON CONFLICT DO NOTHING
"""


def note_first_start(coordinator: str, session: Session) -> None:
    row = session.get(PositionRow, _WRITERS)
    writers = [] if row is None else row.source.split()
    if coordinator in writers:
        return
    if writers:  # otherwise no record was written yet
        within(session).execute(_ALL_CHANGED, ())
    session.merge(PositionRow(name=_WRITERS, number=0, source=" ".join([*writers, coordinator]), time=0))

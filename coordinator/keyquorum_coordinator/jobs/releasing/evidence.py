"""Keeps the evidence of every release, so that an auditor can tell to which machine it went (docs/reference/audit.md).

A worker sends the same keys and certificates at each renewal. So a document's long values are stored apart, each once.
Each function is one transaction.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from typing import Final

from sqlalchemy import delete, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.storage.evidence_tables import EvidencePieceRow
from keyquorum_coordinator.storage.plain_sql import insert_all, within

KEPT_DAYS: Final = 400
_DAY: Final = 86400
_AT_ONCE: Final = 1000
_LONG: Final = re.compile(rb'(?<=")[A-Za-z0-9+/=]{1024,}')
_LINK: Final = re.compile(rb"\x00([0-9a-f]{64})")  # JSON has no zero byte
_DOCUMENT: Final = "d"
_KEEP: Final = (
    "INSERT INTO evidence_pieces (name, content, day) VALUES {}"
    " ON CONFLICT (name) DO UPDATE SET day = excluded.day WHERE evidence_pieces.day < excluded.day"
)


def keep_all(documents: Sequence[bytes], now: int, session: Session) -> None:
    pieces: dict[str, bytes] = {}

    def link(value: re.Match[bytes]) -> bytes:
        name = hashlib.sha256(value[0]).hexdigest()
        pieces[name] = value[0]
        return b"\x00" + name.encode()

    for document in documents:
        pieces[_DOCUMENT + hashlib.sha256(document).hexdigest()] = _LONG.sub(link, document)
    insert_all(within(session), _KEEP, [(name, content, now // _DAY) for name, content in pieces.items()])


def find(sha256: str, session: Session) -> bytes:
    """The document with this digest. Empty if it, or a piece of it, is missing."""
    outline = session.get(EvidencePieceRow, _DOCUMENT + sha256)
    if outline is None:
        return b""
    names = {each.decode() for each in _LINK.findall(outline.content)}
    rows = session.scalars(select(EvidencePieceRow).where(EvidencePieceRow.name.in_(names)))
    pieces = {row.name: row.content for row in rows}
    if pieces.keys() != names:
        return b""
    return _LINK.sub(lambda link: pieces[link[1].decode()], outline.content)


def forget_old(now: int, session: Session) -> bool:
    """Delete pieces that no release has used for :data:`KEPT_DAYS`. Returns whether there may be more."""
    due = select(EvidencePieceRow.name).where(EvidencePieceRow.day < now // _DAY - KEPT_DAYS).limit(_AT_ONCE)
    names = session.scalars(due).all()
    if names:
        session.execute(delete(EvidencePieceRow).where(EvidencePieceRow.name.in_(names)))
    return len(names) == _AT_ONCE

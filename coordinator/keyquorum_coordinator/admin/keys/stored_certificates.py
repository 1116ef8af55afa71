"""Reads the stored certificates of many epochs, a page at a time. A query for each would cost more than parsing it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final

from keyquorum_coordinator.storage.database import Database

EpochId = tuple[str, int]
"""A key's id and the number of its epoch."""

_PAGE: Final = 16


def pages(epochs: Sequence[EpochId]) -> Iterator[Sequence[EpochId]]:
    """Split the epochs into pages for :func:`stored_certificates`. Certificates can be large, so a page is short."""
    return (epochs[first : first + _PAGE] for first in range(0, len(epochs), _PAGE))


async def stored_certificates(database: Database, page: Sequence[EpochId]) -> dict[EpochId, bytes]:
    """The envelopes of those epochs that the database has, NOT VERIFIED. Raises ``STORAGE``."""
    wanted = " OR ".join(["(key_id = ? AND epoch = ?)"] * len(page))
    query = f"SELECT key_id, epoch, certificate FROM keys WHERE {wanted}"  # noqa: S608 - only marks
    rows = await database.read_single(lambda transaction: transaction.execute(query, tuple(chain(*page))).fetchall())
    return {(key_id, epoch): bytes(envelope) for key_id, epoch, envelope in rows}

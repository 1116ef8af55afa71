"""Makes a data set the next version of its name."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from keyquorum.cluster.session import Session
from keyquorum.data.ledger_changes import PushIntent
from keyquorum.data.store import AnnouncedHeader, DataSet, Store
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.operators.roster import Roster


async def commit_version(
    session: Session,
    header: DataSetHeader,
    *,
    new_version: bool = True,
    store_body: Callable[[AnnouncedHeader], Awaitable[None]] | None = None,
    sealed_under: Roster | None = None,
) -> DataSet:
    """Announce a signed header, register its epoch, and commit it in the ledger. Repeating this makes no new version.

    ``store_body`` uploads the blocks, unless the store has them already. Without ``new_version``, raises ``EXISTS`` if
    the name means other data."""
    intent = PushIntent(new_version)
    return await Store(session).commit(header, intent, store_body=store_body, sealed_under=sealed_under)

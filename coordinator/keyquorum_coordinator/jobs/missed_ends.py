"""Asks the custodians which grants and services were ended after the backup that this coordinator has started from.

The recovered leaves do not say that, because a lying custodian can have void ones entered.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, TypeAlias

from sqlalchemy import select, update
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs import services
from keyquorum_coordinator.ledger.changes import Changes
from keyquorum_coordinator.storage.data_tables import DataSetRow
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.sealing_tables import GrantRow
from keyquorum_coordinator.storage.service_tables import ServiceRow
from keyquorum_core.changes.owner_value import ended
from keyquorum_core.changes.statement import Question
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.service import revocation_id
from keyquorum_core.release.key_request import peek_request
from keyquorum_runtime.system.logs import logger

__all__ = ["mark_missed_ends"]

_AT_ONCE: Final = 256
_PAUSES: Final = (1, 2, 4, 8, 15, 30, *[60] * 9)
_Rights: TypeAlias = Mapping[Topic, Callable[[Session], None]]
"""For the mark of each grant's or service's end: what records that end here."""


async def mark_missed_ends(database: Database, changes: Changes, now: int) -> None:
    """Tries for ten minutes, because custodians may first have to decide the recovered leaves."""
    for pause in _PAUSES:
        try:
            rights = list((await database.read(partial(_active, now))).items())
            parts = [dict(rights[at : at + _AT_ONCE]) for at in range(0, len(rights), _AT_ONCE)]
            undecided = [await _mark(database, changes, each) for each in parts]
            if not any(undecided):
                return
        except KeyquorumError as error:
            logger().info("restore.ends_unknown", reason=str(error.reason))
        await asyncio.sleep(pause)
    logger().warning("restore.ends_missed", next_step="Owners repeat their revocations to correct their lists.")


async def _mark(database: Database, changes: Changes, rights: _Rights) -> bool:
    """Returns whether an end still waits for its decision. Raises ``NO_QUORUM``."""
    question = Question(secrets.token_hex(16), tuple(sorted(each.tag for each in rights)))
    statements = await asyncio.to_thread(changes.verified, question, await changes.ask(question))
    for topic, end in rights.items():
        if statements.decided(topic).digest:
            await database.write(end)
    return any(statements.newest(each).digest and not statements.decided(each).digest for each in rights)


def _active(now: int, session: Session) -> _Rights:
    found: dict[Topic, Callable[[Session], None]] = {}
    owners: dict[str, PublicIdentity] = {}
    grants = select(GrantRow.grant_id, GrantRow.data_sha256).filter_by(revoked=False).where(GrantRow.not_after > now)
    for grant_id, digest in session.execute(grants).all():
        if digest not in owners and (data := session.get(DataSetRow, digest)) is not None:
            owners[digest] = DataSetHeader.open(data.header).description.owner_identity
        if digest in owners:  # only the header says which identity can end the grant
            found[ended(owners[digest], grant_id)] = partial(_end_grant, grant_id)
    running = select(ServiceRow.owner, ServiceRow.service_id, ServiceRow.manifest).filter_by(revoked=False)
    for owner, service_id, manifest in session.execute(running):
        asked = peek_request(manifest)
        topic = ended(asked.document.owner_identity, revocation_id(asked.binding().subject))
        found[topic] = partial(services.revoke, owner, service_id)
    return found


def _end_grant(grant_id: str, session: Session) -> None:
    session.execute(update(GrantRow).filter_by(grant_id=grant_id).values(revoked=True))

"""Tells the custodians which files depend on an epoch, and verifies that they know (docs/spec/data-notice.md)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import replace
from pathlib import Path

from keyquorum.cluster.changes import Changes, in_words
from keyquorum.cluster.session import Session
from keyquorum.data.encryption import read_header
from keyquorum.data.file import DataFile
from keyquorum.legacy.receipts import record_notice
from keyquorum_core.changes.agreement import Outcome
from keyquorum_core.changes.epochs import ERASED, too_late
from keyquorum_core.changes.owners import Notice
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError
from keyquorum_core.job.data_notice import DEREGISTER, MAX_FILES, REGISTER, DataNotice
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin

__all__ = ["notify", "track", "tracked"]

_LOG = logging.getLogger("keyquorum")


async def notify(
    session: Session,
    key_id: str,
    epoch: int,
    change: str,
    files: Iterable[str] = (),
    until: int = 0,
    *,
    releases_slots: bool = False,
) -> None:
    """Sign and send notices about any number of files. Only with ``releases_slots`` may they give up small secrets.

    Raises the custodians' refusal, or :class:`UnavailableError` (``NO_QUORUM``) unless a quorum has confirmed them:
    only a quorum is sure to have an honest member."""
    profile, changes = session.profile, session.changes("owner")
    owner = await session.unlocked("owner")
    if changes is not None:
        await session.certified(session.connection("owner"), key_id, epoch)  # the ledger takes notices about any key
    ids = sorted(set(files))
    for first in range(0, len(ids) or 1, MAX_FILES):
        some = tuple(ids[first : first + MAX_FILES])
        notice = DataNotice(
            profile.cluster, key_id, epoch, owner.name, int(session.clock() * 1000), change, some, until
        )
        # Whoever writes a file chooses its id. A member could have its owner give up the team's small secrets.
        if notice.waits and not releases_slots:
            raise MalformedError(
                Reason.MALFORMED,
                "this file id stands for small secrets",
                actual=notice.slot_files[0],
                next_step="To give up their epochs, use `keyquorum secret release`.",
            )
        if changes is None:
            await record_notice(session, notice, owner)
        else:
            await _enter(changes, notice, owner, profile.roster.cluster_id)


async def _enter(changes: Changes, notice: DataNotice, owner: LoadedKeys, cluster_id: str) -> None:
    """A valid notice comes before every erasure of its epoch."""
    value, now = Notice(owner=owner.name, identity=owner.owner_identity, notice=notice), notice.number // 1000
    if owner.delegate is not None:
        value = replace(value, delegate=owner.delegate.without_tokens())
    change = Bulletin(notice.cluster, Notice.KIND, 1, now, MAX_INTEGER, value.body(), cluster_id=cluster_id)
    found = await changes.enter(await asyncio.to_thread(sign_bulletin, change, [owner.identity]))
    # An undecided notice can be in a fork, at one honest custodian that is later restored from a backup.
    if found.outcome in (Outcome.IN_FORCE, Outcome.DECIDED):
        return
    statements = (await changes.read([value.topic])).statements
    if statements.newest(value.topic).means == ERASED:
        raise too_late(notice)
    if notice.slot_files and (custodians_time := statements.reached(lambda each: each.time)):
        notice.check_time(custodians_time)  # then it is void, and trying again does not help
    raise UnavailableError(
        Reason.NO_QUORUM,
        f"the notice about key {notice.key_id} epoch {notice.epoch} {in_words(found)}",
        next_step="Try again when more custodians answer.",
        details=dict(found.missing),
    )


async def track(
    session: Session, key_id: str, file_id: str, epochs: Collection[int], before: Collection[int] = ()
) -> None:
    """Report that a file now depends on ``epochs`` instead of ``before``.

    The file is written already, so a failure is only logged as a warning."""
    try:
        for epoch in {*epochs} - {*before}:
            await notify(session, key_id, epoch, REGISTER, [file_id])
        for epoch in {*before} - {*epochs}:
            await notify(session, key_id, epoch, DEREGISTER, [file_id])
    except KeyquorumError as error:
        _LOG.warning(
            "The custodians may not know which epoch of key %s file %s needs (%s). See `keyquorum data register`.",
            key_id,
            file_id,
            error.reason,
        )


async def tracked(session: Session, write: Callable[[], Awaitable[DataFile]], changed: Path | None = None) -> DataFile:
    """Write a data set, and report its epochs. ``changed`` is the file that it replaces."""
    before = (await asyncio.to_thread(read_header, changed)).epochs if changed else frozenset()
    made = await write()
    await track(session, made.key_id, made.file_id, sorted(made.epochs), sorted(before))
    return made

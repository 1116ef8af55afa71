"""Enters a roster again if the ledger has it only as a void change (docs/spec/ledger.md, "Successor ledgers").

A hostile coordinator or a custodian's false report can put a roster under another topic, or before its predecessor.
Every new log repeats that leaf. If the roster entered only once, all later rosters would be void too.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator

from keyquorum_coordinator.ledger.contents import ChangeContents, follows
from keyquorum_coordinator.ledger.restoring.lost_log import change_id
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_core.changes.rules import ledger_entry_of
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.operators.roster import Roster


async def repeat_rejected_rosters(sequencer: Sequencer, contents: ChangeContents, own: Roster, now: int) -> bool:
    """Give each roster up to ``own`` a leaf after that of its predecessor. Returns false while the database lacks one
    of them or its signatures. Raises as :meth:`Sequencer.append`."""
    chain = await _chain(contents, own)
    before, place = None, -1
    for roster in chain:
        found = await _place_after(place, _signed_copies(contents, roster, before), sequencer, now)
        if found is None:
            return False
        before, place = roster, found
    return bool(chain)


async def _chain(contents: ChangeContents, own: Roster) -> list[Roster]:
    """The rosters from the ledger's first one to ``own``. Empty if one is missing."""
    chain, digest = [], own.digest
    while (roster := await contents.roster(digest)) is not None:
        chain.append(roster)
        if digest == own.cluster_id:
            return chain[::-1]
        digest = roster.previous
    return []


async def _signed_copies(contents: ChangeContents, roster: Roster, before: Roster | None) -> AsyncIterator[bytes]:
    async for envelope in contents.copies_of_roster(roster.digest):
        if before is None or await asyncio.to_thread(follows, envelope, before):
            yield envelope


async def _place_after(place: int, copies: AsyncIterator[bytes], sequencer: Sequencer, now: int) -> int | None:
    """The first leaf after ``place`` that has one of these envelopes as a roster. A missing one is appended. None if
    there is no envelope."""
    valid, content = [], None
    async for content in copies:
        sha256, count = hashlib.sha256(content).hexdigest(), 0
        while (found := await sequencer.find(change_id(sha256, count))) is not None:
            index, leaf = found[0], ChangeEntry.parse(found[1])
            if index > place and (leaf.kind, leaf.topic_sha256) == (ROSTER.kind, ROSTER.tag):
                valid.append(index)
            count += 1
    if valid:
        return min(valid)
    if content is None:
        return None
    return (await sequencer.append(ledger_entry_of(content, now).to_bytes(), change_id(sha256, count))).index

"""Enters a roster again if the ledger has it only as a void change (docs/spec/ledger.md, "Continuations").

A hostile coordinator or a custodian's false report can put a roster under another topic, or before its predecessor.
Every new log repeats that leaf. If the roster entered only once, all later rosters would be void too.
"""

from __future__ import annotations

import asyncio
import hashlib

from keyquorum_coordinator.ledger.contents import Contents
from keyquorum_coordinator.ledger.restoring.lost_log import change_id
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_core.changes.rules import leaf_of
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.leaves.types import Change
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_core.operators.succession import open_successor

__all__ = ["follows", "repeat_void_rosters"]


def follows(envelope: bytes, before: Roster) -> bool:
    """Whether this roster is the valid successor of ``before``."""
    try:
        open_successor(envelope, before)
    except KeyquorumError:
        return False
    return True


async def repeat_void_rosters(sequencer: Sequencer, contents: Contents, own: Roster, now: int) -> bool:
    """Give each roster up to ``own`` a leaf after that of its predecessor. Returns false while the database lacks one
    of them or its signatures. Raises as :meth:`Sequencer.append`."""
    chain = await _chain(contents, own)
    before, place = None, -1
    for roster, copies in chain:
        signed = [each for each in copies if before is None or await asyncio.to_thread(follows, each, before)]
        if not signed:
            return False
        before, place = roster, await _place_after(place, signed, sequencer, now)
    return bool(chain)


async def _chain(contents: Contents, own: Roster) -> list[tuple[Roster, list[bytes]]]:
    """The rosters from the ledger's first one to ``own``, each with its envelopes. Empty if one is missing."""
    chain, digest = [], own.digest
    while copies := await contents.copies_of_roster(digest):
        roster = await asyncio.to_thread(peek_roster, copies[0])
        chain.append((roster, copies))
        if digest == own.cluster_id:
            return chain[::-1]
        digest = roster.previous
    return []


async def _place_after(place: int, copies: list[bytes], sequencer: Sequencer, now: int) -> int:
    """The first leaf after ``place`` that has one of these envelopes as a roster. A missing one is appended."""
    valid = []
    for content in copies:
        sha256, count = hashlib.sha256(content).hexdigest(), 0
        while (found := await sequencer.find(change_id(sha256, count))) is not None:
            index, leaf = found[0], Change.parse(found[1])
            if index > place and (leaf.kind, leaf.topic_sha256) == (ROSTER.kind, ROSTER.tag):
                valid.append(index)
            count += 1
    if valid:
        return min(valid)
    return (await sequencer.append(leaf_of(content, now).to_bytes(), change_id(sha256, count))).index

"""Enters the changes in the coordinator's folder of bulletins in the ledger. A cluster without a board uses this."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_core.errors import KeyquorumError, UnavailableError
from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE, check_cluster_id, peek_bulletin, verify_bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.disk.file_stamps import Stamp, settled, stamp_of
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.system.logs import logger

_EVERY_SECONDS: Final = 1.0


async def enter_folder(folder: Path, roster: Roster, changes: ChangeRecorder) -> None:
    """Enter each ``*.json`` that enough operators signed, when it appears or changes. Runs until it is cancelled."""
    seen: dict[Path, Stamp | None] = {}
    said: dict[Path, str] = {}
    while True:
        for path, stamp in await asyncio.to_thread(_stamps, folder):
            if stamp is not None and seen.get(path) == stamp:
                continue
            seen[path] = stamp
            try:
                if envelope := await asyncio.to_thread(_signed_change, path, roster):
                    await changes.enter(envelope)
            except KeyquorumError as error:
                if isinstance(error, UnavailableError):  # it can pass
                    del seen[path]
                if said.get(path) != error.message:
                    logger().warning("ledger.file_not_entered", file=str(path), **error.as_dict())
                said[path] = error.message
        await asyncio.sleep(_EVERY_SECONDS)


def _stamps(folder: Path) -> list[tuple[Path, Stamp | None]]:
    try:
        return [(path, settled(stamp_of(path))) for path in sorted(folder.glob("*.json"))]
    except OSError:  # a file has just been removed
        return []


def _signed_change(path: Path, roster: Roster) -> bytes:
    """The file, or nothing for a bulletin from before the cluster had an id."""
    envelope = read_bytes(path, "the document", MAX_BULLETIN_ENVELOPE)
    claimed = peek_bulletin(envelope)
    if not claimed.cluster_id:
        return b""
    check_cluster_id(claimed, roster.cluster_id)
    operators, threshold = roster.operator_identities(), roster.operator_threshold
    verify_bulletin(envelope, claimed.kind, operators, threshold, cluster=roster.cluster)
    return envelope

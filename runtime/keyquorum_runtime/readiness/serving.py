"""Reads a custodian's description: whether it serves, and which epochs its newest backup covers."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from keyquorum_core.times import duration
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1 import custodian_pb2

PAUSED: Final = "paused after repeated failures"
_MAX_LACKING: Final = 256
_FRESH_SECONDS: Final = 25  # the coordinator asks each custodian for its state every 10 s


def why_not_serving(said: pb.CustodianStatus, now: int) -> str:
    """The reason why the custodian releases no keys, or an empty string if it does."""
    fresh = said.HasField("described") and now - said.described_at <= _FRESH_SECONDS
    if said.described.sealed and fresh:
        return "sealed"
    if not said.health.reachable:
        return "unreachable"
    if said.health.circuit == "open":
        return PAUSED
    if not fresh:
        return f"no report for {duration(now - said.described_at)}" if said.described_at else "no report yet"
    if said.described.ledger_alarms:
        return "stopped by a ledger alarm"
    if said.described.restored and awaited_approvals(said.described.ledger_warnings[:8]):
        return "restored from a backup, and waits for its admin's approval"
    if said.described.restored:
        return "restored from a backup, and still needs recovery statements"
    if said.described.waits_for:
        return "cannot release keys at present"
    return ""


def in_words(why: str) -> str:
    """A result of :func:`why_not_serving` for people. Programs know a locked keystore as ``sealed``."""
    return "locked" if why == "sealed" else why


def awaited_approvals(warnings: Iterable[str]) -> list[str]:
    """The commands that a custodian's warnings ask its admin to run."""
    # A malicious custodian could put any command into its warning, and the operator would pass it on.
    asked = (re.search(r"keyquorum-custodian approve [0-9a-f]{32}\b", warning) for warning in warnings)
    return [command[0] for command in asked if command]


def backup_lacks(backup: custodian_pb2.NewestBackup) -> tuple[str, ...] | None:
    """``KEY/EPOCH`` of the custodian's epochs that are not in this backup. None if it covers nothing for certain."""
    if not backup.made_at or backup.lacks_more or len(backup.lacks) > _MAX_LACKING:
        return None
    return tuple(name[:96] for name in backup.lacks)


def is_in_backup(lacks: tuple[str, ...] | None, key_id: str, epoch: int) -> bool:
    """Whether an epoch that a custodian holds is in its newest backup. ``lacks`` is from :func:`backup_lacks`."""
    return lacks is not None and f"{key_id}/{epoch}" not in lacks

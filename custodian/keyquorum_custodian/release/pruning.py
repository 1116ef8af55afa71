"""Deletes the records of old releases, so that the keystore and its backups do not grow with their number.

Invariant: a record stays until the ledger has committed its entry, and for as long as one of these needs it:

- The quota counts the releases of the last hour, and each ledger entry only once. An entry can be replayed for minutes.
- A job on a retired epoch began in time if its owner got the key in time. That counts until its manifest expires.
- ``key destroy`` lists the owners who have used an epoch, and ``revoke policy`` finds the policies that were in use. So
  the last record of each owner, epoch and policy stays.

The runs of grants are in a table of their own, and a lost coordinator is rebuilt from the copies of entries.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from keyquorum_core.job.manifest import MAX_LIFETIME
from keyquorum_custodian.keystore.database import blob, number
from keyquorum_custodian.keystore.store import Keystore

KEPT_SECONDS: Final = 3600 + 600
_PAGE: Final = 500
_SHORTEST_PAUSE: Final = 300.0
_LONGEST_PAUSE: Final = 3600.0
_EPOCH: Final = re.compile(rb'"epoch":[0-9]+|"key_id":"[^"]*"')
_ROWS: Final = (
    "SELECT number, released_at, needed_seconds, owner, policy_sha256, leaf FROM releases WHERE number > ?"
    " ORDER BY number LIMIT ?"
)


def prune_releases(keystore: Keystore, committed_at: int) -> Iterator[None]:
    """``committed_at`` is the decision time. Yields after each step, so that releases can run. Raises ``STORAGE``."""
    before, after = committed_at - KEPT_SECONDS, 0
    last_uses: dict[tuple[object, ...], int] = {}
    while rows := [row for row in keystore.select(_ROWS, after, _PAGE) if number(row[1]) < before]:
        unneeded = []
        for row_number, released_at, needed_seconds, owner, policy, leaf in rows:
            if number(released_at) + _needed(needed_seconds, blob(leaf)) < before:
                use = owner, policy, *_EPOCH.findall(blob(leaf))
                unneeded += [last_uses[use]] if use in last_uses else []
                last_uses[use] = number(row_number)
        if unneeded:
            with keystore.transaction(durable=False):
                marks = ", ".join("?" * len(unneeded))
                keystore.change(f"DELETE FROM releases WHERE number IN ({marks})", *unneeded)  # noqa: S608
        after = number(rows[-1][0])
        yield
    keystore.shrink()


def pause_after(seconds: float) -> float:
    """How long to wait after a pass that took so long.

    Each pass reads all records that stay. For 30 days after an upgrade from release 0.5, these can be millions."""
    return min(max(_SHORTEST_PAUSE, 20 * seconds), _LONGEST_PAUSE)


def _needed(seconds: object, leaf: bytes) -> int:
    """A record from an earlier release or from a backup does not say whether it is a job's, or when that expires."""
    if seconds is not None:
        return number(seconds)
    return MAX_LIFETIME if b'"recipient":"owner"' in leaf and b'"slots":' not in leaf else 0

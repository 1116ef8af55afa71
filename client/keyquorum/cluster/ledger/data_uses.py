"""Finds each release of a data set to a worker, and the requests for slots, in the verified ledger."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection
from dataclasses import asdict, dataclass
from pathlib import Path

from keyquorum.cluster.ledger.commit_check import RECENT, look_for_decision
from keyquorum.cluster.ledger.trust import of_roster, open_source
from keyquorum.cluster.ledger.verification import CONTINUED, verify_log
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.ledger.log_trust import DECISION_AGE
from keyquorum_core.operators.roster import Roster
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_core.times import moment
from keyquorum_runtime.disk.files import local_folder

_LOG = logging.getLogger("keyquorum")


@dataclass(frozen=True, slots=True)
class DataUse:
    """One worker key that requested a data set. The ledger entry precedes the custodians' decision, so they may have
    refused.

    ``index`` and ``time`` belong to its first ledger entry. ``releases`` also counts repeated requests and renewals.
    All ranks of a job on several machines count as one use: ``worker_sha256`` is then the digest of all their keys, and
    ``development`` is true if any of them ran on simulated hardware.
    """

    data_sha256: str
    job_id: str
    worker_sha256: str
    index: int
    time: int
    development: bool
    releases: int

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)


@dataclass(frozen=True, slots=True)
class EpochUse:
    """How many ``slots`` of an epoch have been requested, and when the last request was made. Some requests may have
    been refused."""

    epoch: int
    slots: int
    last_at: int


def _log(warning: str) -> None:
    _LOG.warning("warning: %s", warning)


async def _scan(
    roster: Roster,
    member: bytes,
    see: Callable[[int, ReleaseEntry], None],
    log: str | None,
    ca: Path | None,
    warn: Callable[[str], None] = _log,
) -> None:
    """Verify the whole ledger, and show ``see`` each release with this member.

    Raises :class:`RefusedError` (``STALE``) if the log may lack later releases. A copy in a folder gets a warning.
    """

    def look(first: int, leaves: tuple[bytes, ...]) -> None:
        for index, data in enumerate(leaves, first):
            if member not in data:  # avoids parsing every other leaf
                continue
            try:
                leaf = ReleaseEntry.parse(data)
            except MalformedError:  # custodians release nothing for such a leaf
                continue
            see(index, leaf)

    auditor = of_roster(roster)
    source = open_source(auditor, log, ca=ca)
    try:
        verified = await verify_log(source, auditor.trust, leaves=look)
        latest, now = verified.latest, int(time.time())
        decision = await look_for_decision(source, auditor.trust, latest.signed, now=now, max_age=RECENT, leaves=look)
    finally:
        await source.close()
    # An old checkpoint, or one side of a fork, would hide the other releases.
    if latest.quorum_time < now - RECENT or decision.decided_at < now - DECISION_AGE:
        until = min(latest.quorum_time, decision.decided_at)
        lack = f"this log may lack the uses after {moment(until)}" if until else "this log may be one side of a fork"
        if not log or local_folder(log) is None:
            step = "See `keyquorum status`. To read it anyway, copy it with `keyquorum ledger export`."
            raise RefusedError(Reason.STALE, lack, actual=decision.doubt or None, next_step=step)
        warn(lack)
    if verified.continued:
        warn(CONTINUED)


async def find_slot_uses(roster: Roster, key_id: str, log: str | None, ca: Path | None) -> tuple[EpochUse, ...]:
    """The use of each epoch of a key, the newest first. Raises the errors of :func:`verify_log`."""
    found: dict[int, EpochUse] = {}

    def see(_: int, leaf: ReleaseEntry) -> None:
        if leaf.key_id == key_id:
            before = found.get(leaf.epoch, EpochUse(leaf.epoch, 0, 0))
            found[leaf.epoch] = EpochUse(leaf.epoch, before.slots + leaf.slots, max(before.last_at, leaf.time))

    await _scan(roster, b'"slots":', see, log, ca)
    return tuple(found[epoch] for epoch in sorted(found, reverse=True))


async def find_uses(
    roster: Roster,
    digests: Collection[str],
    log: str | None,
    ca: Path | None,
    warn: Callable[[str], None] | None = None,
) -> tuple[DataUse, ...]:
    """Verify the whole ledger, and return the uses of these data sets. Raises the errors of :func:`verify_log`."""
    found: dict[tuple[str, str, str], list[tuple[int, ReleaseEntry]]] = {}

    def see(index: int, leaf: ReleaseEntry) -> None:
        for digest in set(leaf.data).intersection(digests):
            found.setdefault((digest, leaf.job_id, leaf.run), []).append((index, leaf))

    await _scan(roster, b'"data":', see, log, ca, warn or _log)
    uses = []
    for (digest, job_id, worker), leaves in found.items():
        index, leaf = min(leaves, key=lambda each: each[0])
        # A coordinator could hide a rank on development hardware behind the leaf of another one.
        development = any(each.development for _, each in leaves)
        uses.append(DataUse(digest, job_id, worker, index, leaf.time, development, len(leaves)))
    return tuple(sorted(uses, key=lambda each: each.index))

"""The restrictions that a custodian keeps after its admin has approved a new log that lacks their changes.

The custodian offers these changes to the new log. But the coordinator may not enter them, or they may be void there. So
each stays the newest of its topics, until the log has it or its signers have made a new one. This limits what this
custodian releases, and its statements name it. It never decides whether a change is valid, and it grants nothing,
because it is never decided.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE
from keyquorum_core.changes import owners
from keyquorum_core.changes.epochs import CATALOGUE, ERASED, ERASURE, Erasure
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.crypto.signing import peek_type
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.operators.bulletin import CHANGE_TYPE, peek_bulletin
from keyquorum_custodian.keystore.database import number
from keyquorum_custodian.keystore.records import DESTROYED
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import Changes

__all__ = ["Kept"]

_LOST: Final = """
SELECT leaf_index, digest FROM changes WHERE log = ? AND digest <> ''
AND digest NOT IN (SELECT digest FROM changes WHERE log = ?) ORDER BY leaf_index
"""
_LAST_OF_TOPICS: Final = """
SELECT tag, digest, means, content_sha256
FROM change_topics AS kept JOIN changes USING (log, leaf_index) WHERE log = ? AND leaf_index = ? AND tag NOT IN (?, ?)
AND leaf_index = (SELECT max(leaf_index) FROM change_topics WHERE log = kept.log AND tag = kept.tag)
"""
_KEEP: Final = "INSERT OR REPLACE INTO kept_changes VALUES (?, ?, ?, ?, ?)"
_OFFERED: Final = 16


def _is_time(mark: InForce) -> bool:
    """Whether this is an owner's mark ``withdrawn`` or ``granted``."""
    if not mark.means.isdecimal() or len(mark.means) > len(str(MAX_INTEGER)):  # a digest can have only digits
        return False
    return _kind(mark) in (owners.Withdrawal.KIND, owners.DataSetValue.KIND)


def _type(change: InForce) -> str:
    return peek_type(change.content, "change", len(change.content))


def _kind(change: InForce) -> str:
    """Empty for a roster or a certificate."""
    return peek_bulletin(change.content).kind if _type(change) == CHANGE_TYPE else ""


class Kept:
    """Used from one thread. ``earlier`` is the state of the log before that of ``changes``."""

    def __init__(self, keystore: Keystore, changes: Changes, earlier: Changes | None) -> None:
        self._keystore = keystore
        self._changes = changes
        self._earlier = earlier
        self._kept: dict[str, tuple[InForce, int]] = {}
        self._load()
        changes.offers.append(self._offers)
        changes.held_back.append(self._in_force)

    def lost(self) -> list[tuple[int, str]]:
        """The leaves and digests of the earlier log's valid changes that are not valid in the new one."""
        if self._earlier is None:
            return []
        rows = self._keystore.select(_LOST, self._earlier.log, self._changes.log)
        return [(number(index), str(digest)) for index, digest in rows]

    def keep(self, now: int) -> None:
        """Keep the lost changes from ``now`` on. Raises ``STORAGE``."""
        if (earlier := self._earlier) is None:
            return
        lost = self.lost()
        # The earlier log could have an older change than the one that is kept from the log before it.
        still = {tag for tag, (change, _) in self._kept.items() if self._is_kept(earlier, tag, change)}
        with self._keystore.transaction():
            for index, _ in lost:
                for tag, *rest in self._keystore.select(_LAST_OF_TOPICS, earlier.log, index, ROSTER.tag, CATALOGUE.tag):
                    if tag not in still:
                        self._keystore.change(_KEEP, tag, *rest, now)
        self._load()

    def warnings(self) -> list[str]:
        """Backups and testimonies lack the kept changes, so a new or restored custodian would not have them."""
        kept = {change.digest for tag, (change, _) in self._kept.items() if self._is_kept(self._changes, tag, change)}
        if not kept:
            return []
        return [
            f"the new ledger lacks {len(kept)} changes that this custodian keeps from the old one. Their signers must"
            " repeat them before a custodian is added or restored; see docs/guides/coordinator/ledger.md"
        ]

    def _is_kept(self, log: Changes, tag: str, change: InForce) -> bool:
        return self._used(log, tag, log.at(tag, MAX_INTEGER)) is change

    def _load(self) -> None:
        for tag, digest, means, sha256, since in self._keystore.select("SELECT * FROM kept_changes"):
            change = InForce(str(digest), str(means), 0, partial(self._changes.content, str(sha256)))
            self._kept[str(tag)] = change, number(since)
        self._changes.restricted = self._newest if self._kept else None

    def _newest(self, tag: str, in_log: InForce | None) -> InForce | None:
        return self._used(self._changes, tag, in_log)

    def _used(self, log: Changes, tag: str, in_log: InForce | None) -> InForce | None:
        kept, since = self._kept.get(tag, (None, 0))
        if kept is None or log.index_of(kept.digest) is not None:
            return in_log
        # A mark with a later time ends more, whenever its change was signed.
        if in_log is not None and _is_time(kept) and int(in_log.means) >= int(kept.means):
            return in_log
        # The new log takes notices for an epoch whose erasure it lacks. They do not bring the seeds back.
        if in_log is not None and in_log.means != ERASED and self._has_erased(kept):
            return kept
        # The coordinator could enter an older change that it has held back.
        return in_log if in_log is not None and self._is_new(log, in_log, kept, since) else kept

    def _has_erased(self, kept: InForce) -> bool:
        if kept.means != ERASED or _kind(kept) != ERASURE:
            return False
        erasure = Erasure.read(peek_bulletin(kept.content))
        row = self._keystore.epoch(erasure.key_id, erasure.epoch)
        return row is not None and row.state == DESTROYED

    def _is_new(self, log: Changes, change: InForce, kept: InForce, since: int) -> bool:
        if _type(change) == CHANGE_TYPE:
            return peek_bulletin(change.content).issued_at > since
        # The certificate of a ceremony that was given up is in no earlier log either.
        if _type(change) == _type(kept) == CERTIFICATE_TYPE:
            return peek_certificate(change.content).plan.epoch > peek_certificate(kept.content).plan.epoch
        query = "SELECT 1 FROM changes WHERE digest = ? AND log <> ?"
        return not self._keystore.select(query, change.digest, log.log)

    def _in_force(self) -> list[str]:
        """The log's changes that this custodian does not use, because it keeps another in their place."""
        # A restriction is reported as in force before it is decided.
        sizes = self._changes.decided_size, MAX_INTEGER
        found = ((tag, self._changes.at(tag, size)) for tag in self._kept for size in sizes)
        return [each.digest for tag, each in found if each is not None and self._newest(tag, each) is not each]

    def _offers(self) -> list[bytes]:
        if self._earlier is None or not self._kept:
            return []
        query = "SELECT 1 FROM changes WHERE log = ? AND content_sha256 = (SELECT content_sha256 FROM changes WHERE"
        query += " log = ? AND leaf_index = ?)"
        logs = self._changes.log, self._earlier.log
        absent = [digest for index, digest in self.lost() if not self._keystore.select(query, *logs, index)]
        return [self._earlier.content(digest) for digest in absent[:_OFFERED]]

"""Stores the restrictions that a custodian retains after its admin has approved a new log that lacks pending changes.

The custodian offers these changes to the new log, but the coordinator may not enter them, or they may be rejected
there. :mod:`keyquorum_custodian.decide.transitions.retained_changes` says how long each of them applies. A retained
change never decides whether another change is valid.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from hashlib import sha256
from typing import Final

from keyquorum_core.cache import Cache
from keyquorum_core.changes import commit_declarations, handover, owners, waiting
from keyquorum_core.changes.approvals import Approval, ApprovalRequest
from keyquorum_core.changes.cancellations import COMPLETED
from keyquorum_core.changes.delegations import Delegations
from keyquorum_core.changes.epochs import CATALOGUE, EPOCH, ERASED
from keyquorum_core.changes.operators_lists import lists_revoking_more
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import ROSTER, Topic
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.migration import epoch_lists
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.policy.bundle import POLICY_KIND
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.decide.transitions.retained_changes import (
    REVOCATIONS_TAG,
    Recollection,
    RetainedChange,
    has_all_revocations,
    is_grant_time,
    kind_of,
    supersedes,
)
from keyquorum_custodian.keystore.database import number
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges

_LOST: Final = """
SELECT leaf_index, digest FROM changes WHERE log = ? AND digest <> ''
AND digest NOT IN (SELECT digest FROM changes WHERE log = ?) ORDER BY leaf_index
"""
_LAST_OF_TOPICS: Final = """
SELECT tag, digest, means, content_sha256 FROM change_topics AS kept JOIN changes USING (log, leaf_index)
WHERE log = ?1 AND tag NOT IN (?3, ?4) AND tag IN (SELECT tag FROM change_topics WHERE log = ?1 AND leaf_index = ?2)
AND leaf_index = (SELECT max(leaf_index) FROM change_topics WHERE log = kept.log AND tag = kept.tag)
"""
_ABSENT_ENTRIES: Final = """
SELECT tag, digest, means, content_sha256, max(leaf_index)
FROM change_topics AS kept JOIN changes USING (log, leaf_index)
WHERE log = ?1 AND tag NOT IN (?3, ?4) AND NOT EXISTS (SELECT 1 FROM change_topics WHERE log = ?2 AND tag = kept.tag)
GROUP BY tag
"""
_CAME_BEFORE: Final = """
SELECT 1 FROM ledger_reading CROSS JOIN changes AS one USING (log) CROSS JOIN changes AS other USING (log)
WHERE one.digest = ? AND other.digest = ? AND one.leaf_index < other.leaf_index AND log <> ?
"""
_IN_ANOTHER_LOG: Final = "SELECT 1 FROM changes WHERE digest = ? AND log <> ?"
_FORGET: Final = "DELETE FROM kept_changes WHERE tag = ? AND digest = ?"
_KEEP: Final = "INSERT OR IGNORE INTO kept_changes VALUES (?, ?, ?, ?, ?)"
_POLICY: Final = Topic(POLICY_KIND).tag
_OFFERED: Final = 16
_LISTS: Final = owners.DataSetValue.KIND, owners.ServiceValue.KIND, Delegations.KIND
_UNREPEATABLE: Final = frozenset(
    {
        commit_declarations.KIND,
        handover.KIND,
        waiting.KIND,
        epoch_lists.KIND,
        ApprovalRequest.KIND,
        owners.JobCancellation.KIND,
    }
)
"""It may be impossible to repeat these kinds of change, because custodians sign them by themselves, or their subject no
longer exists.
"""
_UNREPEATABLE_SECONDS: Final = 30 * 86400
"""The warning about changes of those kinds stops after this time."""


def _restricts_list(tag: str, entry: InForce, in_log: InForce) -> bool:
    """Return whether this derived entry of an owner's lost list revokes anything that the list in the log allows."""
    lost, present = (owners.KINDS[kind_of(entry)].of(change.content) for change in (entry, in_log))
    if isinstance(lost, owners.DataSetValue):
        # These two derived entries revoke grants of release 0.2, which are in no list. Such a grant needs its data
        # set's digest.
        if is_grant_time(entry):
            return bool(lost.digests & owners.DataSetValue.of(in_log.content).digests)
        if tag == owners.replaced(lost.identity, lost.owner, lost.name).tag:
            return True
    return any(tag == owners.ended(present.identity, listed_id).tag for listed_id in present.ids)


class RetainedChanges:
    """The changes that are retained from lost logs.

    Use it only from one thread. ``earlier`` is the state of the log before that of ``changes``.
    """

    def __init__(self, keystore: Keystore, changes: LedgerChanges, earlier: LedgerChanges | None) -> None:
        self._keystore = keystore
        self._changes = changes
        self._earlier = earlier
        self._retained: dict[str, list[RetainedChange]] = {}
        """The retained changes of each tag, in the order in which they were lost."""
        self._covered: Cache[tuple[str, str, str], bool] = Cache(64)
        self._own: dict[str, bool] = {}
        """Says, by a policy's digest, whether it names this custodian."""
        self._load()
        changes.retained = partial(self._still_retained, changes)
        changes.offers.append(self._offers)
        changes.held_back.append(self._in_force)

    def lost(self) -> list[tuple[int, str]]:
        """Return the indices and digests of the earlier log's valid changes that are not valid in the new log."""
        if self._earlier is None:
            return []
        rows = self._keystore.select(_LOST, self._earlier.log, self._changes.log)
        return [(number(index), str(digest)) for index, digest in rows]

    def keep(self, now: int) -> None:
        """Retain the lost changes from ``now`` on. Raises ``STORAGE``."""
        if (earlier := self._earlier) is None:
            return
        # The times also give the order of the successor ledgers.
        now = max([now, *(retained.since + 1 for changes in self._retained.values() for retained in changes)])
        with self._keystore.transaction():
            for tag, changes in self._retained.items():
                still_retained = self._still_retained(earlier, tag, earlier.committed_size)
                # Otherwise a superseded change would come back if the new log lacks the change that has superseded it.
                # But a notice must still stop an erasure that comes later.
                for change in (retained.change for retained in changes):
                    if change not in still_retained and kind_of(change) != owners.Notice.KIND:
                        self._keystore.change(_FORGET, tag, change.digest)
            lookups: list[tuple[str, int | str]] = [(_LAST_OF_TOPICS, index) for index, _ in self.lost()]
            # If a change is lost, another one can be valid but set fewer derived entries, like the last declaration for
            # a transfer.
            if lookups:
                lookups.append((_ABSENT_ENTRIES, self._changes.log))
            additional = *self._overtaken(earlier), *self._lost_revocations(earlier), *self._lost_policy(earlier)
            for tag, change in additional:
                self._keystore.change(_KEEP, tag, change.digest, change.value, sha256(change.content).hexdigest(), now)
            for query, where in lookups:
                for row in self._keystore.select(query, earlier.log, where, ROSTER.tag, CATALOGUE.tag):
                    self._keystore.change(_KEEP, *row[:4], now)
        self._load()
        # The custodian can serve before the ledger moves again.
        for listener in self._changes.listeners:
            listener()

    def _lost_revocations(self, earlier: LedgerChanges) -> list[tuple[str, InForce]]:
        """Return enough lost lists to cover all their entries.

        The last list could be a reinstatement that is never committed.
        """
        lists = earlier.all_of(Topic(REVOCATIONS.name))
        lost = [change for change in reversed(lists) if self._changes.index_of(change.digest) is None]
        return [(REVOCATIONS_TAG, change) for change in lists_revoking_more(lost)]

    def _lost_policy(self, earlier: LedgerChanges) -> list[tuple[str, InForce]]:
        """Return this custodian's last policy, if it is lost. The topic's last change could be a bundle for others."""
        for policy in reversed(earlier.all_of(Topic(POLICY_KIND), earlier.committed_size)):
            if self._is_own(policy):
                return [(_POLICY, policy)] if self._changes.index_of(policy.digest) is None else []
        return []

    def _is_own(self, policy: InForce) -> bool:
        if policy.digest not in self._own:
            custodians = peek_bulletin(policy.content).body.get("custodians")
            self._own[policy.digest] = isinstance(custodians, list) and self._keystore.custodian_id in custodians
        return self._own[policy.digest]

    def _rival(self, log: LedgerChanges, tag: str, size: int, retained: InForce) -> InForce | None:
        """Return the log's last change that could supersede the retained one."""
        rival = log.at(tag, size)
        # All policies share one topic. The coordinator could enter only the bundle for other custodians.
        if tag == _POLICY and self._is_own(retained):
            while rival is not None and not self._is_own(rival):
                rival = log.at(tag, rival.index)
        return rival

    def _overtaken(self, earlier: LedgerChanges) -> Iterator[tuple[str, InForce]]:
        """Yield each epoch's last notice, if it is not the last one in the new log.

        Older consents could be valid again.
        """
        if self._changes.knows(earlier.history):
            return
        for tag in {name_of(change.content).topic.tag for _, change in earlier.valid((EPOCH,), 0)}:
            last, present = (log.at(tag, MAX_INTEGER) for log in (earlier, self._changes))
            if last is not None and present is not None and last.value != ERASED and last.digest != present.digest:
                yield tag, last

    def warnings(self, now: int) -> list[str]:
        """Backups and recovery statements lack the retained changes, so a new or restored custodian would not have
        them.
        """
        lost = {
            retained.change.digest
            for tag, changes in self._retained.items()
            for retained in changes
            if retained.change in self._changes.retained(tag, MAX_INTEGER)
            and (now < retained.since + _UNREPEATABLE_SECONDS or kind_of(retained.change) not in _UNREPEATABLE)
            and not self._is_spent(tag, retained.change, now)
        }
        if not lost:
            return []
        return [
            f"the new ledger lacks {len(lost)} changes that this custodian keeps from the old one. Their signers must"
            " repeat them before a custodian is added or restored, except a cancelled transfer; see"
            " docs/guides/coordinator/ledger.md"
        ]

    def _is_spent(self, tag: str, retained: InForce, now: int) -> bool:
        """Return whether a custodian without this retained change would allow nothing more.

        It may be impossible to set such a derived entry again, so a warning about it would never stop.
        """
        kind = kind_of(retained)
        own_tag = name_of(retained.content).topic.tag
        if kind == Approval.KIND:
            both = (change for change in (retained, self._changes.at(tag, MAX_INTEGER)) if change is not None)
            approvals = (Approval.of(change.content) for change in both)
            # The custodian uses its clock. The coordinator could set the ledger's time ahead.
            return all(not approval.refusal and approval.not_after <= now for approval in approvals)
        in_log = self._changes.at(own_tag, MAX_INTEGER)
        # The change that has set the derived entry is not repeated yet.
        if tag == own_tag or in_log is None or self._changes.retained(own_tag, MAX_INTEGER):
            return False
        if kind in _LISTS:
            return not _restricts_list(tag, retained, in_log)
        # These derived entries have the id of a ceremony or the digest of a change as their names. The repeated one has
        # another.
        if tag == waiting.topic(retained.digest).tag:
            return self._changes.index_of(retained.digest) is None
        return retained.value == COMPLETED

    def _load(self) -> None:
        self._retained = {}
        for tag, digest, means, content, since in self._keystore.select("SELECT * FROM kept_changes ORDER BY since"):
            change = InForce(str(digest), str(means), 0, partial(self._changes.content, str(content)))
            self._retained.setdefault(str(tag), []).append(RetainedChange(str(tag), change, number(since)))
        self._changes.lost_depth = max(map(len, self._retained.values()), default=0)

    def _still_retained(self, log: LedgerChanges, tag: str, size: int) -> list[InForce]:
        changes = []
        for retained in self._retained.get(tag, ()):
            in_log = self._rival(log, tag, size, retained.change)
            if in_log is None or not self._is_superseded(retained, in_log, log):
                changes.append(retained.change)
        return changes

    def _is_superseded(self, retained: RetainedChange, change: InForce, log: LedgerChanges) -> bool:
        memory = Recollection(
            is_in_another_log=lambda digest: bool(self._keystore.select(_IN_ANOTHER_LOG, digest, log.log)),
            came_before=lambda first, second: bool(self._keystore.select(_CAME_BEFORE, first, second, log.log)),
            epoch_state=self._epoch_state,
        )
        if retained.tag == REVOCATIONS_TAG:
            if (key := (log.log, change.digest, retained.change.digest)) not in self._covered:
                self._covered[key] = has_all_revocations(change, retained, log, memory)
            return self._covered[key]
        return supersedes(change, retained, log, memory)

    def _epoch_state(self, key_id: str, epoch: int) -> str:
        row = self._keystore.epoch(key_id, epoch)
        return "" if row is None else row.state

    def _in_force(self) -> list[str]:
        """Return the log's changes that this custodian does not apply fully, because it also retains another change of
        their topic.
        """
        # A restriction is reported as in force before it is committed.
        places = ((tag, size) for tag in self._retained for size in (self._changes.committed_size, MAX_INTEGER))
        rivals = (
            self._rival(self._changes, *place, retained)
            for place in places
            for retained in self._changes.retained(*place)
        )
        return sorted({rival.digest for rival in rivals if rival is not None})

    def _offers(self) -> list[bytes]:
        if self._earlier is None or not self._retained:
            return []
        query = "SELECT 1 FROM changes WHERE log = ? AND content_sha256 = (SELECT content_sha256 FROM changes WHERE"
        query += " log = ? AND leaf_index = ?)"
        logs = self._changes.log, self._earlier.log
        absent = [digest for index, digest in self.lost() if not self._keystore.select(query, *logs, index)]
        return [self._earlier.content(digest) for digest in absent[:_OFFERED]]

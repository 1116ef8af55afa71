"""Reads the leaves of the ledger in order (docs/spec/changes.md, "Reading").

New leaves come with the checkpoint that contains them, and are verified with a compact range of all earlier ones. A
custodian that is behind gets segments with their own proofs. Reading stops at a change whose content is missing, so all
honest custodians have the same state after the same number of leaves. The only gaps are the entries that the other
custodians have stated to be neither changes nor runs (:mod:`keyquorum_custodian.decide.skipping`).
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from keyquorum_core.changes.epochs import KEY
from keyquorum_core.changes.rules import MAX_CONTENT
from keyquorum_core.entries.types import ChangeEntry, Run, SuccessorLedgerEntry
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.ledger.compact import CompactRange
from keyquorum_core.ledger.entry_index import MAX_INDEXED, EntryIndex
from keyquorum_core.ledger.log_keys import log_name
from keyquorum_core.ledger.merkle import HASH_SIZE
from keyquorum_core.ledger.segments import Segment
from keyquorum_core.ledger.tiles import MAX_ENTRY
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.keystore.database import number
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.ledger.rival_rosters import Rivals
from keyquorum_custodian.ledger.runs import Runs
from keyquorum_custodian.ledger.witness import Tail, Witness

_CHANGE: Final = ChangeEntry.ending()
_RUN_OR_CHANGE: Final = Run.ending(), _CHANGE
_CERTIFICATE: Final = f'"kind":"{KEY}"'.encode()
_RECENT: Final = 64
_RECENT_BYTES: Final = 1 << 17


class Commits(Protocol):
    """The rules for new rosters and logs (:mod:`keyquorum_custodian.transitions.commits`)."""

    def begins_with(self, leaf: bytes) -> None: ...

    def require(self) -> None: ...

    def trusts_log(self) -> bool: ...

    def count_committed(self, read: int, accepted: int) -> int: ...


def open_changes(keystore: Keystore, roster: Roster, now: int) -> LedgerChanges:
    """The changes in the roster's log, as far as this custodian has read it. Raises ``STORAGE``."""
    log = log_name(roster.log_key)
    query = "SELECT decided FROM ledger_reading WHERE log = ?"
    if not keystore.select(query, log):
        with keystore.transaction():
            since = now if keystore.select("SELECT 1 FROM ledgers WHERE log <> ?", log) else 0
            keystore.change("INSERT INTO ledger_reading VALUES (?, 0, x'', 0, ?, 0)", log, since)
    ((committed_size,),) = keystore.select(query, log)
    return LedgerChanges(keystore, log, roster, number(committed_size))


class EntryReader:
    """Follows the witness's log. Used from one thread.

    ``changes`` is from :func:`open_changes`, and ``clock`` returns unix seconds.
    """

    def __init__(
        self, keystore: Keystore, witness: Witness, changes: LedgerChanges, commits: Commits, clock: Callable[[], float]
    ) -> None:
        self._clock = clock
        self._keystore = keystore
        self._witness = witness
        self._commits = commits
        self._log = changes.log
        query = "SELECT leaves, hashes, since FROM ledger_reading WHERE log = ?"
        ((read, hashes, since),) = keystore.select(query, self._log)
        self._tree = CompactRange.restore(0, number(read), _split(hashes))
        self.changes = changes
        self.rivals = Rivals(keystore, self.changes)
        self._since = number(since)
        self._opened_at = int(clock())
        self._replaced_at = "", 0
        """What :attr:`since` was computed from, and the result."""
        self.runs = Runs(keystore, self._log, self)
        self._recent: deque[tuple[CompactRange, Sequence[bytes]]] = deque(maxlen=_RECENT)
        """The last leaves that were read, each group with the tree before it."""
        self._told = False
        self.index: EntryIndex | None = None
        """A verified index of the accepted tree's first entries."""
        self.on_tail: Callable[[int, Sequence[bytes]], None] = lambda first, leaves: None
        """Gets the verified leaves that came with a checkpoint, after the number of the first one."""

    @property
    def read(self) -> int:
        """How many leaves this custodian has read."""
        return self._tree.end

    @property
    def committed_size(self) -> int:
        """How many of them are decided. It is stored, so it survives a restart while another custodian is away."""
        return self.changes.committed_size

    @property
    def since(self) -> int:
        """The unix time by which this log had replaced another, or 0."""
        changes, known = self.changes, f"{self.changes.history} {self._since}"
        if self._replaced_at[0] != known:
            signed_at, found = changes.log_began_at(), 0
            if signed_at or self._since:
                # The old log goes on after the date of the roster. A later custodian has not seen for how long.
                own = self._since or self._opened_at
                found = max(signed_at, min(own, changes.log_confirmed_at() or own))
            self._replaced_at = known, found
        return self._replaced_at[1]

    def apply_pending(self) -> None:
        """Call the listeners, unless all have applied what was read. Raises their errors."""
        if not self._told:
            self._tell()
            self._advance_time()

    def require_complete(self) -> None:
        """Raises ``LEDGER_UNWITNESSED`` unless every accepted leaf was read, ``ROSTER`` for
        two rosters of one version, and ``LEDGER_ROLLBACK`` for a new log that waits for this custodian's admin."""
        # After a crash or a listener's error, a restriction could be read but not applied.
        self.apply_pending()
        # The ledger's roster could withdraw what the installed one trusts.
        self.rivals.require_none()
        # An unread leaf could be a revocation.
        if self.read < self._witness.size:
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED,
                "this custodian has not read the whole ledger yet",
                expected=f"{self._witness.size} entries",
                actual=f"{self.read} entries",
                next_step="Try again. If this repeats, the coordinator lacks a change.",
            )
        # A new log could leave out what the old one had.
        was_trusted = self.trusts_log()
        try:
            self._commits.require()
        finally:
            # The restrictions that have waited must apply before this custodian serves.
            if not was_trusted and self.trusts_log():
                self._tell()

    def trusts_log(self) -> bool:
        """Whether undecided changes may have effects that outlast this log. Until then, nothing is released."""
        return self._commits.trusts_log()

    def require_current(self, now: int) -> None:
        """Raises ``LEDGER_UNWITNESSED`` unless this custodian would know of a decided change.

        Whatever gives out seeds, or vouches for a key or an owner, must call this before it reads the state.
        The gate checks the same.
        """
        self._witness.require_quiet()
        self.require_complete()
        # The coordinator could cut this custodian off, and use what it believed months ago. Clocks can be set back.
        self._witness.vouchers.require(max(now, self._keystore.highest_time()))

    def follow(self, tail: Tail, size: int, root: bytes) -> None:
        """Read the leaves that end the accepted tree with this size and root. Raises ``LEDGER_PROOF``, ``STORAGE``."""
        if not tail.first <= self.read < size:
            return
        leaves, tree = tail.leaves[self.read - tail.first :], self._tree.copy()
        tree.extend(leaves)
        # The coordinator could leave out a change, or exchange it.
        if (tree.end, tree.root()) != (size, root):
            raise RefusedError(Reason.LEDGER_PROOF, f"the tree of {size} entries does not end with these entries")
        self.on_tail(self.read, leaves)
        self._read(leaves, tail.contents, tree)

    def root_of(self, size: int, tail: Tail | None) -> bytes | None:
        """The root of the first ``size`` leaves of the accepted tree, which ``tail`` continues if it has fewer. None if
        this custodian lacks the leaves for that."""
        if size <= self.read:
            begun, leaves = next(
                ((tree, read) for tree, read in reversed(self._recent) if tree.end <= size), (None, ())
            )
        elif tail is not None and tail.first <= self.read == self._witness.size:
            begun, leaves = self._tree, tail.leaves[self.read - tail.first :]
        else:
            return None
        if begun is None:
            return None
        tree = begun.copy()
        tree.extend(leaves[: size - begun.end])
        return tree.root() if tree.end == size else None

    def take(self, segment: Segment, tree: CompactRange, contents: Sequence[bytes] = ()) -> None:
        """Read a segment. ``tree`` is what :meth:`Segment.verify` returned for an accepted checkpoint."""
        # A gap could hide a change or a run.
        if self.index is not None and self.read < segment.first <= self.index.next_from(self.read):
            self._tree = CompactRange.restore(0, segment.first, segment.before)
            self._recent.clear()
        if segment.first <= self.read < segment.end:
            self._read(segment.leaves[self.read - segment.first :], contents, tree)
            self.settle()

    def index_of(self, size: int) -> EntryIndex:
        """The entries among the first ``size`` that a custodian must read. Raises ``LEDGER_UNWITNESSED``."""
        query = (
            "SELECT 0 UNION SELECT leaf_index FROM changes WHERE log = ?1 AND leaf_index < ?2"
            " UNION SELECT leaf_index FROM grant_runs WHERE log = ?1 AND leaf_index < ?2 ORDER BY 1 LIMIT ?3"
        )
        # An unread entry could be a change.
        rows = self._keystore.select(query, self._log, size, MAX_INDEXED + 1) if 0 < size <= self.read else []
        if not 0 < len(rows) <= MAX_INDEXED:
            raise RefusedError(Reason.LEDGER_UNWITNESSED, f"this custodian cannot list the first {size} entries")
        return EntryIndex(size, [number(position) for (position,) in rows])

    def settle(self) -> None:
        """Note how many leaves are decided now. Raises ``STORAGE``."""
        # With cosignatures from before the installation, the coordinator could make a rival final.
        if self.rivals.is_found():  # check
            return
        if (decided := self._commits.count_committed(self.read, self._witness.size)) > self.committed_size:
            self._store_committed(decided)
        self._advance_time()

    def _advance_time(self) -> None:
        # This comes last, so that a crash leaves no current view whose decisions are not stored and carried out.
        if self._told:
            self._witness.vouchers.advance_proposed(lambda history: self.changes.knows(history, self.committed_size))

    def _store_committed(self, decided: int) -> None:
        before = self.committed_size
        # The others can decide runs in the old log after this custodian has left it, until the new one is decided.
        since = max(self._since, int(self._clock())) if not before and self.since else self._since
        has_changes = self.changes.before(decided) != self.changes.before(before)
        # After a power failure, a new log could leave out a change that this custodian has stated as decided.
        with self._keystore.transaction(durable=has_changes):
            query = "UPDATE ledger_reading SET decided = ?, since = ? WHERE log = ?"
            self._keystore.change(query, decided, since, self._log)
        self.changes.committed_size, self._since = decided, since
        if has_changes:
            self._tell()

    def _read(self, leaves: Sequence[bytes], contents: Sequence[bytes], tree: CompactRange) -> None:
        """Read verified leaves that follow the last one read. ``tree`` ends with them."""
        # Every new log must repeat a decided content. A larger one might not fit into an honest coordinator's message.
        given = {hashlib.sha256(each).hexdigest(): each for each in contents if len(each) <= MAX_CONTENT}
        history, first = self.changes.history, self.read
        # Lost leaves are read again. But a new log could leave out a restriction that was stated as in force.
        # A certificate is in force only with its decision, so a rotation need not wait for the disk here.
        may_restrict = bool(given) and any(each.endswith(_CHANGE) and _CERTIFICATE not in each for each in leaves)
        try:
            with self._keystore.transaction(durable=may_restrict):
                count = self._apply(first, leaves, given.get)
                if count < len(leaves):
                    tree = self._tree.copy()
                    tree.extend(leaves[:count])
                row = tree.end, b"".join(tree.hashes), self._log
                self._keystore.change("UPDATE ledger_reading SET leaves = ?, hashes = ? WHERE log = ?", *row)
        except BaseException:
            self.changes.load()
            raise
        if sum(map(len, leaves)) <= _RECENT_BYTES:
            self._recent.append((self._tree, leaves[:count]))
        self._tree = tree
        if self.changes.history != history:
            self._tell()

    def _apply(self, first: int, leaves: Sequence[bytes], content_of: Callable[[str], bytes | None]) -> int:
        """Returns the number of leaves that could be read."""
        # The rosters in the ledger do not show a continuation from before the upgrade.
        if not first and leaves and SuccessorLedgerEntry.recognise(leaves[0]) is not None:
            self._since = self._since or self._opened_at
            self._keystore.change("UPDATE ledger_reading SET since = ? WHERE log = ?", self._since, self._log)
        if not first:
            self._commits.begins_with(leaves[0])
        for index, leaf in enumerate(leaves, first):
            # No entry bundle can hold it, so auditors could never get the releases beside it.
            if len(leaf) > MAX_ENTRY:
                return index - first
            if not leaf.endswith(_RUN_OR_CHANGE):
                continue
            if (run := Run.recognise(leaf)) is not None:
                self.runs.count(index, run)
            elif (change := ChangeEntry.recognise(leaf)) is not None:
                content = content_of(change.content_sha256)
                # Without the content, this custodian could judge otherwise than the others.
                if content is None:
                    return index - first
                # Once it is decided, no log could have the installed roster any more.
                if self.rivals.stops_at(change, content):  # check
                    return index - first
                self.changes.apply(index, change, content)
        return len(leaves)

    def _tell(self) -> None:
        self._told = False
        for listener in self.changes.listeners:
            listener()
        self._told = True


def _split(hashes: object) -> list[bytes]:
    joined = hashes if isinstance(hashes, bytes) else b""
    return [joined[at : at + HASH_SIZE] for at in range(0, len(joined), HASH_SIZE)]

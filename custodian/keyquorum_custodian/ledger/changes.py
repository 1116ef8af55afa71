"""The changes that this custodian has read in the ledger, and what is in force by them (docs/spec/changes.md).

A restored custodian reads and judges all of them again.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property, lru_cache, partial
from typing import Final

from keyquorum_core.cache import Cache
from keyquorum_core.changes.commit_declarations import CommitDeclaration
from keyquorum_core.changes.epochs import CATALOGUE, EpochRange, key_topic
from keyquorum_core.changes.owners import CipherValue, DataSetValue
from keyquorum_core.changes.rules import NO_HISTORY, effect_of, name_of, next_history
from keyquorum_core.changes.state import Effect, InForce
from keyquorum_core.changes.statement import LOSS, TopicState, state_loss
from keyquorum_core.changes.topics import ROSTER, Topic
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_core.operators.succession import only_adds
from keyquorum_custodian.keystore.database import blob, number
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.from_backup import BACKUP_LOG, committed_in_backup, lost_before
from keyquorum_runtime.system.logs import logger

_TOPIC: Final = """
SELECT digest, means, leaf_index, content_sha256 FROM change_topics JOIN changes USING (log, leaf_index)
WHERE log = ? AND tag = ? AND leaf_index < ? ORDER BY leaf_index DESC LIMIT 1
"""
_VALID: Final = """
SELECT leaf_index, leaf, digest, content_sha256 FROM changes
WHERE log = ? AND leaf_index >= ? AND digest <> '' ORDER BY leaf_index LIMIT 1000
"""
_EARLIER: Final = """
SELECT log, decided FROM ledger_reading JOIN accepted_logs USING (log) WHERE log <> ? AND accepted > 0 ORDER BY accepted
"""
_LAST_ACCEPTED: Final = "SELECT log FROM accepted_logs WHERE accepted > 0 ORDER BY accepted DESC LIMIT 1"
_LEAVES: Final = "SELECT leaf FROM changes WHERE log = ? ORDER BY leaf_index LIMIT 2048 OFFSET ?"
_DECIDED_COUNTS: Final = (
    "SELECT count(*) FROM changes JOIN ledger_reading USING (log) WHERE leaf_index < decided GROUP BY log"
)
_CARRIED: Final = """
SELECT max(own.leaf_index) FROM changes AS own JOIN changes AS earlier USING (history)
WHERE own.log = ? AND earlier.log = ? AND earlier.leaf_index < ?
"""
_LAST_LEAF: Final = """
SELECT max((SELECT max(leaf_index) FROM change_topics WHERE log = ? AND tag = value AND leaf_index < ?))
FROM json_each(?)
"""
_LAST: Final = "SELECT history, time FROM changes WHERE log = ? AND leaf_index < ? ORDER BY leaf_index DESC LIMIT 1"


class LedgerChanges:
    """The state of one log. Used from one thread. :class:`~keyquorum_custodian.ledger.reader.EntryReader` feeds it.

    ``installed`` is the roster that this custodian uses.
    """

    def __init__(self, keystore: Keystore, log: str, installed: Roster, committed_size: int = 0) -> None:
        self._keystore = keystore
        self._log = log
        self.installed = installed
        self.cluster_id = installed.cluster_id
        self.committed_size = committed_size
        """The number of leaves that are read and decided."""
        self.roster: Roster | None = None
        """The newest roster in the ledger, which this custodian may not use yet."""
        self.history = NO_HISTORY
        self.time = 0
        self.lost_before = lost_before(keystore)
        """Rights that were signed before this unix time are refused, because their revocations may be lost. Or 0."""
        self.listeners: list[Callable[[], None]] = []
        """Called after changes were read or decided. A crash can lose a call, so a listener must compare its own state
        with this one, also at the start."""
        self.held_back: list[Callable[[], Iterable[str]]] = []
        """Each returns the digests of valid changes that wait for this custodian's admin."""
        self.offers: list[Callable[[], Iterable[bytes]]] = []
        """Each returns changes that this custodian wants the coordinator to enter."""
        self.retained: Callable[[str, int], list[InForce]] = _nothing_retained
        """Given a tag and a size, returns the changes from lost logs that the first leaves have not superseded."""
        self.lost_depth = 0
        """The most changes that any topic has from lost logs."""
        self._roster_of = lru_cache(maxsize=1)(lambda digest: peek_roster(self.content(digest)))
        self._last_carried = NO_HISTORY, 0
        self._watch: set[str] | None = None
        self._unused: Cache[str, None] = Cache(4096)
        """Tags of topics without any change. Each release asks whether its owner was transferred, and few are."""
        self.load()

    @property
    def log(self) -> str:
        return self._log

    def load(self) -> None:
        """Read the newest state from the keystore, also after a transaction has failed."""
        self.history, self.time = self.before(MAX_INTEGER)
        found = self.newest(ROSTER)
        self.roster = None if found is None else peek_roster(found.content)

    # -- what is in force ----------------------------------------------------------------------------------------------

    def newest(self, topic: Topic) -> InForce | None:
        """The topic's newest valid change in this log. The ledger's rules use it, so all custodians judge alike.

        A check of a request reads views instead (:mod:`keyquorum_custodian.decide.views`).
        """
        return self.at(topic.tag, MAX_INTEGER)

    def has(self, topic: Topic) -> bool:
        """Whether the topic has a valid change, in this log or kept from a lost one."""
        return bool(self.restricting(topic))

    def restricting(self, topic: Topic) -> list[InForce]:
        """The topic's newest valid change, and then those that are kept from lost logs."""
        found = self.newest(topic)
        # A change that ends a kept restriction gives wider rights, so it must be decided.
        kept = self.retained(topic.tag, self.committed_size)
        return kept if found is None else [found, *kept]

    def committed(self, topic: Topic) -> InForce | None:
        """The topic's newest change that no fork can undo. Use it for wider rights."""
        return self.at(topic.tag, self.stated_size)

    def later_committed_roster(self) -> Roster | None:
        """The decided roster, if it has a higher version than the installed one."""
        newest, installed = self.roster, self.installed
        if newest is None or newest.version <= installed.version:
            return None
        decided = self.committed(ROSTER)
        if decided is None or ROSTER.read(decided) <= installed.version:
            return None
        return newest if ROSTER.read(decided) == newest.version else self._roster_of(decided.digest)

    def leaving(self) -> int:
        """How many custodians the newest roster lacks, of the decided roster and those after it."""
        found, earlier = self.at(ROSTER.tag, MAX_INTEGER), set[PublicIdentity]()
        while found and found.index >= self.stated_size and (found := self.at(ROSTER.tag, found.index)):
            earlier.update(each.identity for each in self._roster_of(found.digest).custodians)
        return len(earlier - {each.identity for each in self.roster.custodians}) if earlier and self.roster else 0

    def needed_roster(self) -> Roster | None:
        """The decided roster, if this custodian must install it to go on serving."""
        decided = self.later_committed_roster()
        return None if decided is None or only_adds(self.installed, decided) else decided

    def at(self, tag: str, size: int) -> InForce | None:
        """The change that was in force in the first ``size`` leaves."""
        if self._watch is not None:
            self._watch.add(tag)
        if tag in self._unused:
            return None
        for digest, means, index, sha256 in self._keystore.select(_TOPIC, self._log, tag, size):
            return InForce(str(digest), str(means), number(index), partial(self.content_of_entry, str(sha256)))
        if size == MAX_INTEGER:
            self._unused[tag] = None
        return None

    @contextmanager
    def watched(self) -> Iterator[set[str]]:
        """Collect the tags of the topics that are read meanwhile."""
        self._watch = tags = set[str]()
        try:
            yield tags
        finally:
            self._watch = None

    def tags_since(self, index: int) -> set[str]:
        """The tags of the topics that have changed from this leaf on."""
        query = "SELECT tag FROM change_topics WHERE log = ? AND leaf_index >= ?"
        return {str(tag) for (tag,) in self._keystore.select(query, self._log, index)}

    def last_entry(self, tags: Collection[str], size: int) -> int | None:
        """The last of the first ``size`` leaves that has changed one of these topics."""
        ((found,),) = self._keystore.select(_LAST_LEAF, self._log, size, json.dumps([*tags]))
        return None if found is None else number(found)

    def after(self, tag: str, index: int) -> InForce | None:
        """The topic's next change after this leaf."""
        query = "SELECT min(leaf_index) FROM change_topics WHERE log = ? AND tag = ? AND leaf_index > ?"
        ((found,),) = self._keystore.select(query, self._log, tag, index)
        return None if found is None else self.at(tag, number(found) + 1)

    def all_of(self, topic: Topic, first: int = 0) -> list[InForce]:
        """All valid changes of a topic in this log from leaf ``first`` on, in order."""
        found, size = list[InForce](), MAX_INTEGER
        while (each := self.at(topic.tag, size)) is not None and each.index >= first:
            found.append(each)
            size = each.index
        return found[::-1]

    def values_of(self, topic: Topic, size: int) -> list[str]:
        """All that the topic has meant in the first ``size`` leaves."""
        query = "SELECT means FROM change_topics WHERE log = ? AND tag = ? AND leaf_index < ?"
        return [str(means) for (means,) in self._keystore.select(query, self._log, topic.tag, size)]

    def certificate_of(self, key_id: str, epoch: int) -> InForce | None:
        """The decided certificate of this epoch. An epoch from before the ledger decided does not have one."""
        topic = key_topic(key_id)
        if (newest := self.committed(topic)) is None:
            return None
        query = "SELECT leaf_index FROM change_topics WHERE log = ? AND tag = ? AND means = ? AND leaf_index <= ?"
        means = str(EpochRange(topic.read(newest).first, epoch))
        rows = self._keystore.select(query, self._log, topic.tag, means, newest.index)
        return self.at(topic.tag, number(rows[0][0]) + 1) if rows else None

    def certificate_count(self) -> int:
        """The number of epochs that this log has, erased ones included."""
        query = "SELECT count(*) FROM change_topics WHERE log = ? AND tag = ? AND instr(means, ' ') = 0"
        return number(self._keystore.select(query, self._log, CATALOGUE.tag)[0][0])

    def values_at(self, index: int) -> list[str]:
        """What the change in this leaf means, in its topic and in its marks."""
        query = "SELECT means FROM change_topics WHERE log = ? AND leaf_index = ?"
        return [str(means) for (means,) in self._keystore.select(query, self._log, index)]

    def log_began_at(self) -> int:
        """The date of the first roster that named this log in place of another. 0 if there is none."""
        rosters = self._rosters_of_log()
        if not rosters or self.at(ROSTER.tag, rosters[0][0].index) is None:
            return 0
        return rosters[0][1].issued_at

    def is_repeated(self, index: int) -> bool:
        """Whether the change in this leaf is from an earlier log: the roster in force there names another one."""
        found = self.at(ROSTER.tag, index)
        return found is None or self.roster is None or peek_roster(found.content).log_key != self.roster.log_key

    def log_confirmed_at(self) -> int:
        """The time by which a quorum had said that a roster with this log is decided. 0 if none has."""
        confirmed = list[int]()
        for leaf, roster in self._rosters_of_log():
            tags = {each.id: self.commit_declaration(leaf, each.identity).topic.tag for each in roster.custodians}
            following, dates = self.after(ROSTER.tag, leaf.index), dict[str, int]()
            for name, tag in tags.items():
                # Only the first word counts. A later thief of the custodian's keys could give it another date.
                if (word := self.after(tag, leaf.index)) is None:
                    continue
                # Under a later roster, a whole quorum of this one can be corrupt.
                if following is not None and word.index > following.index:  # check
                    continue
                dates[name] = peek_bulletin(word.content).issued_at
            for date in sorted(dates.values()):
                # Fewer than a quorum could all give an early date.
                if roster.quorum_of().is_qualified({name for name in dates if dates[name] <= date}):  # check
                    confirmed.append(date)
                    break
        # While an honest word is missing, one liar can put a roster's date far into the future.
        return min(confirmed, default=0)

    def _rosters_of_log(self) -> list[tuple[InForce, Roster]]:
        """The last rosters that all name the same log, in order."""
        rosters, size = list[tuple[InForce, Roster]](), MAX_INTEGER
        while (found := self.at(ROSTER.tag, size)) is not None:
            roster = peek_roster(found.content)
            if rosters and rosters[-1][1].log_key != roster.log_key:
                break
            rosters.append((found, roster))
            size = found.index
        return rosters[::-1]

    def commit_declaration(self, roster: InForce, custodian: PublicIdentity) -> CommitDeclaration:
        """What this custodian says when the leaf of this roster is decided."""
        # A fork can have the same roster after other changes, so its digest would not be enough.
        return CommitDeclaration(self.before(roster.index + 1)[0], custodian.fingerprint)

    def reported_log(self) -> str:
        """The last log that this custodian has accepted, or its backup's changes until it has read as many."""
        log = next((str(log) for (log,) in self._keystore.select(_LAST_ACCEPTED)), "")
        has_decided = self._keystore.select("SELECT 1 FROM ledger_reading WHERE decided > 0")
        return log if has_decided or self.count_in(log) >= self.count_in(BACKUP_LOG) else BACKUP_LOG

    def count_in(self, log: str) -> int:
        """The number of change leaves that this custodian has of a log."""
        return number(self._keystore.select("SELECT count(*) FROM changes WHERE log = ?", log)[0][0])

    def leaves(self, first: int, log: str = "") -> list[bytes]:
        """Some change leaves after the ``first`` ones, by default of :meth:`reported_log`."""
        return [blob(leaf) for (leaf,) in self._keystore.select(_LEAVES, log or self.reported_log(), first)]

    def committed_count(self) -> int:
        """How many of :meth:`leaves` were decided, in that log or an earlier one."""
        counts = [number(count) for (count,) in self._keystore.select(_DECIDED_COUNTS)]
        in_backup, _ = committed_in_backup(self._keystore)
        return max([in_backup, *counts])

    def has_earlier_commits(self) -> bool:
        """Whether this log begins with the decided changes of each earlier one, and of a restored backup."""
        _, in_backup = committed_in_backup(self._keystore)
        return self.knows(in_backup) and all(self.knows(log.before(decided)[0]) for log, decided in self._earlier_logs)

    def states_of(self, tags: Iterable[str]) -> tuple[TopicState, ...]:
        size = self.stated_size
        return tuple(self._state_of(tag, size) for tag in tags)

    def _state_of(self, tag: str, size: int) -> TopicState:
        if tag == LOSS.tag:
            return state_loss(self.lost_before)
        newest = self.at(tag, MAX_INTEGER)
        # A change in a fork could otherwise end a kept restriction at the clients.
        kept = _strictest(tag, self.retained(tag, self.committed_size))
        return TopicState(tag, *_stated(newest), *_stated(self.at(tag, size)), *_stated(kept))

    @property
    def stated_size(self) -> int:
        """The number of leaves whose changes are decided, in this log or in an earlier one."""
        if self.committed_size:
            return self.committed_size
        # Until a continuation is decided, no topic would have a decided change, and an undecided one would count alone.
        if self._last_carried[0] != self.history:
            self._last_carried = self.history, self._carried() if self.has_earlier_commits() else 0
        return self._last_carried[1]

    def _carried(self) -> int:
        """How many of this log's first leaves have only changes that an earlier log has decided, in the same order."""
        found = (self._keystore.select(_CARRIED, self._log, log.log, size)[0][0] for log, size in self._earlier_logs)
        return max((number(index) + 1 for index in found if index is not None), default=0)

    def index_of(self, digest: str) -> int | None:
        """The leaf of the valid change with this digest."""
        rows = self._keystore.select("SELECT leaf_index FROM changes WHERE log = ? AND digest = ?", self._log, digest)
        return number(rows[0][0]) if rows and digest else None

    def logs(self) -> list[tuple[LedgerChanges, int]]:
        """The logs that this custodian has followed, this one last. Each comes with the number of leaves that count."""
        return [*self._earlier_logs, (self, MAX_INTEGER)]

    @cached_property
    def _earlier_logs(self) -> list[tuple[LedgerChanges, int]]:
        rows = self._keystore.select(_EARLIER, self._log)
        return [(LedgerChanges(self._keystore, str(log), self.installed), number(decided)) for log, decided in rows]

    def valid(self, kinds: Collection[str], first: int) -> Iterator[tuple[str, InForce]]:
        """The valid changes of these kinds from leaf ``first`` on, in order, each with its kind. Without ``means``."""
        while rows := self._keystore.select(_VALID, self._log, first):
            for index, leaf, digest, sha256 in rows:
                first, kind = number(index) + 1, _kind_of(blob(leaf))
                if kind in kinds:
                    yield kind, InForce(str(digest), "", number(index), partial(self.content_of_entry, str(sha256)))

    @property
    def keys_followed(self) -> int:
        """The changes about keys in this many leaves were applied to this custodian's epochs."""
        return number(self._keystore.select("SELECT keys FROM ledger_reading WHERE log = ?", self._log)[0][0])

    def follow_keys(self, size: int) -> None:
        """Raises ``STORAGE``."""
        with self._keystore.transaction(durable=False):  # if this is lost, they are applied again
            self._keystore.change("UPDATE ledger_reading SET keys = ? WHERE log = ?", size, self._log)

    def before(self, size: int) -> tuple[str, int]:
        """The history and the ledger's time in the first ``size`` leaves."""
        for history, time in self._keystore.select(_LAST, self._log, size):
            return str(history), number(time)
        return NO_HISTORY, 0

    def knows(self, history: str, size: int = MAX_INTEGER) -> bool:
        """Whether the changes in the first ``size`` leaves begin with those of ``history``."""
        query = "SELECT 1 FROM changes WHERE log = ? AND history = ? AND leaf_index < ?"
        return history == NO_HISTORY or bool(self._keystore.select(query, self._log, history, size))

    def content(self, digest: str) -> bytes:
        """An envelope, by the digest of a valid change's payload, or else by its own. Raises ``NOT_FOUND``."""
        # A void content can be the bare payload of a valid one.
        query = "SELECT content_sha256 FROM changes WHERE log = ? AND digest = ?"
        rows = self._keystore.select(query, self._log, digest) if digest else ()
        return self.content_of_entry(str(rows[0][0]) if rows else digest)

    def content_of_entry(self, sha256: str) -> bytes:
        """The content with exactly this digest. Raises ``NOT_FOUND``."""
        for (content,) in self._keystore.select("SELECT content FROM change_contents WHERE sha256 = ?", sha256):
            return blob(content)
        raise StateError(Reason.NOT_FOUND, "this custodian has no such change", actual=ascii(sha256[:64]))

    # -- reading -------------------------------------------------------------------------------------------------------

    def apply(self, index: int, leaf: ChangeEntry, content: bytes) -> None:
        """Judge and store the next change, inside the caller's transaction. Raises ``STORAGE``."""
        self.history, self.time = next_history(self.history, leaf.to_bytes()), max(self.time, leaf.time)
        effect = self._judge(index, leaf, content)
        sha256 = hashlib.sha256(content).hexdigest()
        # Void changes are stored too: other custodians need them to read past this leaf.
        self._keystore.change("INSERT OR IGNORE INTO change_contents VALUES (?, ?)", sha256, content)
        row = self._log, index, leaf.to_bytes(), sha256, effect.digest if effect else "", self.history, self.time
        self._keystore.change("INSERT INTO changes VALUES (?, ?, ?, ?, ?, ?, ?)", *row)
        if effect is None:
            return
        for topic, means in {**effect.derived_entries, effect.topic: effect.value}.items():
            self._unused.pop(topic.tag, None)
            self._keystore.change("INSERT INTO change_topics VALUES (?, ?, ?, ?)", self._log, topic.tag, index, means)
        if effect.topic == ROSTER:
            self.roster = peek_roster(content)

    def _judge(self, index: int, leaf: ChangeEntry, content: bytes) -> Effect | None:
        effect = effect_of(leaf, content, self, lambda digest: self.index_of(digest) is not None)
        if isinstance(effect, KeyquorumError):
            logger().info("a change in the ledger was rejected", leaf=index, topic=leaf.kind, why=effect.message)
            return None
        return effect


def _nothing_retained(_tag: str, _size: int) -> list[InForce]:
    return []


@lru_cache(maxsize=8)  # each listener asks about a new change, when it is read and when it is decided
def _kind_of(leaf: bytes) -> str:
    return ChangeEntry.parse(leaf).kind


def _strictest(tag: str, kept: list[InForce]) -> InForce | None:
    """A statement has room for one kept change of a topic. It must allow no more than each of them."""
    if len({each.value for each in kept}) > 1 and (topic := name_of(kept[0].content).topic).tag == tag:
        if topic.kind == DataSetValue.KIND:
            return replace(kept[0], value="")
        if topic.kind == CipherValue.KIND:
            return max(kept, key=topic.read)
    return next(iter(kept), None)


def _stated(found: InForce | None) -> tuple[str, str]:
    return ("", "") if found is None else (found.digest, found.value)

"""Counts waiting periods by this custodian's own clock (docs/spec/changes.md, "Waiting periods").

The start of each period is in the keystore, so a restart loses nothing. It is in no backup: a restored custodian counts
the whole period again.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from keyquorum_core.changes import transfers, waiting
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.rules import WAITING_KINDS
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin
from keyquorum_core.policy.decision_point import SteadyTime
from keyquorum_core.times import moment
from keyquorum_custodian.decide.owners.vouching import TransferVouching
from keyquorum_custodian.decide.views import Sources
from keyquorum_custodian.keystore.database import blob
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.reader import EntryReader

_SINCE: Final = "waiting-since/"
"""In the table ``meta``, before a change's digest."""
_OFFERED: Final = 16
_UNVOUCHED: Final = 32
"""The most changes in memory for whose names this custodian has not vouched. Anyone can make them."""
_WARNED: Final = 4


class ReleaseNotices(Protocol):
    """See :class:`~keyquorum_custodian.trust.data_notices.DataNotices`."""

    def known_signer(self, release: Bulletin) -> str: ...

    def in_words(self, release: Bulletin) -> str: ...


class WaitingPeriods:
    """Used from one thread. A period lasts ``seconds``.

    - ``require_roster``: raises if the roster has expired.
    - ``vouching``: says whether this custodian may begin, continue and end the period of a transfer.
    - ``notices``: knows the signers of the notices that release small secrets.
    """

    def __init__(
        self,
        keystore: Keystore,
        reader: EntryReader,
        sources: Sources,
        time: SteadyTime,
        seconds: int,
        *,
        require_roster: Callable[[], None],
        vouching: TransferVouching,
        notices: ReleaseNotices,
    ) -> None:
        self._vouching = vouching
        self._notices = notices
        self._require_roster = require_roster
        self._keystore = keystore
        self._reader = reader
        self._changes = reader.changes
        self._sources = sources
        self._time = time
        self._seconds = seconds
        self._seen = 0
        self._open: dict[str, Bulletin] = {}
        """The decided changes that wait, by digest."""
        self._queued: OrderedDict[str, None] = OrderedDict()
        """The digests of those for which there is no room. They take turns."""
        self._of_owner: dict[str, OrderedDict[str, None]] = {}
        """By a known owner's fingerprint: the digests of its releases. The first one stays in memory."""
        self._objections: dict[str, str] = {}
        self._signed: dict[str, bytes] = {}
        self._changes.listeners.append(self.follow)
        self._changes.offers.append(self.offers)

    def follow(self) -> None:
        """Begin the periods of newly decided changes, and forget those that no longer wait. Raises ``STORAGE``."""
        changes = self._changes
        for digest in tuple(self._open):
            self._examine(digest)
        for _, change in changes.valid(WAITING_KINDS, self._seen):
            # In a fork, the coordinator could hide the change from the public while its period passes.
            if change.index >= changes.committed_size:  # check
                break
            if self._waits(change.digest):
                self._examine(change.digest)
                self._make_room()
            self._seen = change.index + 1
        self._seen = max(self._seen, changes.committed_size)
        self._load_first_releases()
        self.check_counts()

    def _catch_up(self) -> None:
        # After a start, the coordinator could avoid every call that makes the listeners run.
        if self._seen < self._changes.committed_size:
            self.follow()

    def _examine(self, digest: str) -> None:
        if not self._waits(digest):
            self._forget(digest)
            return
        if digest not in self._open:
            self._load(digest)
        since = self._since(digest)
        # After `forget-time`, a count that began while the clock was ahead begins again.
        if (since is None or since > self._time.now()) and self._passes(self._vouching.check_begin, self._open[digest]):
            with self._keystore.transaction():
                self._keystore.put_meta(_SINCE + digest, self._time.now().to_bytes(8, "big"))

    def _load(self, digest: str) -> None:
        change = self._open[digest] = peek_bulletin(self._changes.content(digest))
        self._queued.pop(digest, None)
        if change.kind == Notice.KIND and (fingerprint := self._notices.known_signer(change)):
            self._of_owner.setdefault(fingerprint, OrderedDict())[digest] = None

    def _load_first_releases(self) -> None:
        # A thief could put a decoy in front of its release, and cancel the decoy.
        for digests in tuple(self._of_owner.values()):
            while digests and not self._waits(next(iter(digests))):
                self._forget(digests.popitem(last=False)[0])
        for digest in self._first_releases() - self._open.keys():
            self._examine(digest)

    def _first_releases(self) -> set[str]:
        return {next(iter(digests)) for digests in self._of_owner.values() if digests}

    def _make_room(self) -> None:
        first = self._first_releases()
        # A stranger's transfer never stops waiting. Thousands would slow the reading of every later change.
        unvouched = [digest for digest in self._open if digest not in first and not self._is_vouched(digest)]
        for digest in unvouched[:-_UNVOUCHED]:
            self._unload(digest)
            self._queued[digest] = None

    def _is_vouched(self, digest: str) -> bool:
        return self._open[digest].kind == transfers.KIND and self._since(digest) is not None

    def _take_turns(self) -> None:
        for _ in range(min(_OFFERED, len(self._queued))):
            self._examine(next(iter(self._queued)))
        self._make_room()

    def check_counts(self) -> None:
        """Forget the counts that have become void. Raises ``STORAGE``."""
        self._catch_up()
        for digest, change in self._open.items():
            try:
                if change.kind == transfers.KIND and self._since(digest) is not None:
                    self._vouching.check_continue(change)
            except RefusedError as error:
                self._objections[digest] = error.message
                with self._keystore.transaction():
                    self._keystore.change("DELETE FROM meta WHERE name = ?", _SINCE + digest)

    def ends(self, digests: Iterable[str]) -> dict[str, int]:
        """Those of these changes that wait, each with the unix time at which this custodian's count ends. It is 0 if
        the count has not begun."""
        found = {each: self._since(each) for each in digests if self._waits(each)}
        return {digest: 0 if since is None else since + self._seconds for digest, since in found.items()}

    def offers(self) -> list[bytes]:
        """This custodian's word for each period that it has counted to its end. Raises ``STORAGE``."""
        self._take_turns()
        self.follow()
        roster, identity, now = self._changes.roster, self._keystore.identity, self._time.now()
        due = [digest for digest, end in self.ends(self._open).items() if 0 < end <= now]
        if not due or roster is None:
            return []
        try:
            # The coordinator could cut this custodian off, and hide a cancellation from it.
            self._reader.require_current(now)
            # It could also withhold the roster that replaces the operators who have ordered a transfer.
            self._require_roster()
        except KeyquorumError:
            return []
        me, offered = identity(), list[bytes]()
        # Each content enters only once, so it must not come before the roster that names these keys.
        if all(each.identity != me.public for each in roster.custodians):
            return []
        for digest in filter(self._waits, due):  # a new log may have been accepted just now, with a kept cancellation
            if digest not in self._open:  # the changes of that log have taken its room
                continue
            said = Waited(digest, me.public.fingerprint)
            entered = self._changes.newest(said.topic)  # a kept word can be void in the new log
            # Under a later roster, the words so far can be a quorum. Only another word makes the ledger count them.
            if entered is not None and self._changes.after(ROSTER.tag, entered.index) is None:
                continue
            if self._passes(self._vouching.check_end, self._open[digest]):
                last = 0 if entered is None else peek_bulletin(entered.content).issued_at
                date = max(now, last + 1)
                while not self._has_new_declaration(digest, last):
                    self._signed[digest] = said.sign(me, roster, date)
                    date += 1
                offered.append(self._signed[digest])
        return offered[:_OFFERED]

    def warnings(self) -> list[str]:
        """A sentence about each change that waits, for this custodian's admin and for everyone who asks for the
        cluster's status."""
        found = []
        for digest, end in self._by_importance():
            what, why = self._in_words(self._open[digest]), self._objections.get(digest)
            when = f"this custodian does not agree: {why}" if why or not end else f"it can take effect on {moment(end)}"
            found.append(f"WAITING: {what}; {when}")
        more = len(found[_WARNED:]) + len(self._queued)
        return [*found[:_WARNED], f"WAITING: {more} more changes"] if more else found

    def changes_of(self, kind: str) -> list[tuple[Bulletin, int]]:
        """The waiting changes of this kind that are in memory or signed by a known owner, each with its end as in
        :meth:`ends`. Raises ``STORAGE``."""
        self._catch_up()
        digests = {*self._open, *(digest for digests in self._of_owner.values() for digest in digests)}
        changes = (
            (self._open.get(digest) or peek_bulletin(self._changes.content(digest)), end)
            for digest, end in self.ends(digests).items()
        )
        return [(change, end) for change, end in changes if change.kind == kind]

    def due(self, most: int) -> list[tuple[int, str, str]]:
        """Periods that it counts, each with its end, and the kind and the words of its change."""
        counted = [(end, digest) for digest, end in self._by_importance() if end][:most]
        return [(end, self._open[digest].kind, self._in_words(self._open[digest])) for end, digest in counted]

    def _waits(self, digest: str) -> bool:
        """A period that has ended only in a lost log is counted again. One that was cancelled there is not."""
        topic = waiting.topic(digest)
        if any(topic.read(each).is_cancelled for each in self._sources.views().entries(topic)):
            return False
        return waiting.waiting(digest, self._changes) is not None

    def _has_new_declaration(self, digest: str, after: int) -> bool:
        """Whether the word that is signed for this change has a later date, and the ledger lacks it."""
        if digest not in self._signed:
            return False
        word = peek_bulletin(self._signed[digest])
        # The coordinator chooses the order, so the word that has entered last need not have the latest date.
        return word.issued_at > after and self._changes.index_of(word.digest) is None

    def _by_importance(self) -> list[tuple[str, int]]:
        self._catch_up()
        # Anyone can make changes that wait. They must not hide those for whose names this custodian has vouched.
        ends, first = self.ends(self._open).items(), self._first_releases()
        return sorted(ends, key=lambda each: (not each[1], not self._is_vouched(each[0]), each[0] not in first))

    def _in_words(self, change: Bulletin) -> str:
        return self._vouching.words(change) if change.kind == transfers.KIND else self._notices.in_words(change)

    def _passes(self, check_transfer: Callable[[Bulletin], None], change: Bulletin) -> bool:
        try:
            # A period that begins while the clock is behind would end early.
            self._time.check()
            if change.kind == transfers.KIND:
                check_transfer(change)
        except KeyquorumError as error:
            if error.reason is Reason.STORAGE:
                raise
            self._objections[change.digest] = error.message
            return False
        self._objections.pop(change.digest, None)
        return True

    def _since(self, digest: str) -> int | None:
        rows = self._keystore.select("SELECT value FROM meta WHERE name = ?", _SINCE + digest)
        return int.from_bytes(blob(rows[0][0]), "big") if rows else None

    def _forget(self, digest: str) -> None:
        with self._keystore.transaction(durable=False):
            self._keystore.change("DELETE FROM meta WHERE name = ?", _SINCE + digest)
        self._queued.pop(digest, None)
        self._unload(digest)

    def _unload(self, digest: str) -> None:
        self._open.pop(digest, None)
        self._objections.pop(digest, None)
        self._signed.pop(digest, None)

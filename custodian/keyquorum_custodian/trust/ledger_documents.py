"""Takes the operators' documents from the ledger (docs/spec/bulletin.md, "Changes at a custodian").

The newest change of each kind restricts at once. It is accepted when it is decided, when this custodian's admin has
approved it, and when it passes the checks that every document must pass. Every undecided revocation restricts too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Final, cast

from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import ROSTER, Topic, document_topic, number
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.encoding.strict_json import compact
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE, BulletinKind, peek_bulletin
from keyquorum_core.operators.roster import peek_roster
from keyquorum_core.policy.bundle import POLICY_KIND
from keyquorum_core.revocations import REVOCATIONS, Revocations
from keyquorum_custodian.config import CustodianConfig
from keyquorum_custodian.decide.documents import Accepted, DocumentSource, Operators
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.trust.bulletins import Bulletins, replace_file
from keyquorum_custodian.trust.review import ACCEPTED, BOARD, LEDGER, DocumentReview
from keyquorum_runtime.disk.file_stamps import settled, stamp_of
from keyquorum_runtime.disk.files import read_bytes

_TRANSIENT: Final = frozenset({Reason.NOT_YET_VALID, Reason.STORAGE})


@dataclass(slots=True)
class _Followed:
    """One kind of document. Digests are empty if there is no such change."""

    kind: BulletinKind[object]
    foreign: bool
    """Whether this custodian has signers of its own for the kind, so that the operators have no say."""
    expected: tuple[str, ...] = ()
    """The changes that restrict."""
    parsed: dict[str, Accepted[object] | None] = field(default_factory=dict)
    """The same by digest. None is one that cannot be read."""
    rivals: tuple[str, Sequence[InForce]] = ("", ())
    """A decided change's digest, and the earlier changes whose versions are not lower."""
    held: str = ""
    """The decided change that is not accepted."""
    why: str = ""
    refused: object = None
    """What was tried last and will fail again: the change, and the state of the board's copy."""
    shown: tuple[str, str] | None = None
    """The change and the accepted document in the files for the review."""


class LedgerDocuments:
    """Gives ``bulletins`` the changes of the ledger. ``own_kinds`` need the signers in this custodian's configuration.

    Used from one thread.
    """

    def __init__(
        self, config: CustodianConfig, changes: LedgerChanges, bulletins: Bulletins, own_kinds: tuple[str, ...]
    ) -> None:
        self._config = config
        self._own_kinds = own_kinds
        self._changes = changes
        self._bulletins = bulletins
        self._review = DocumentReview(config)
        foreign = own_kinds if config.policy_signers != config.operators else ()
        self._followed = [_Followed(bulletins.kind_of(name), name in foreign) for name, _, _ in bulletins.states()]
        self._tags = frozenset({ROSTER.tag, *(Topic(each.kind.name).tag for each in self._followed)})
        self._compared: object = None
        """The part of the ledger's state that the last complete update has seen."""
        self._named: dict[str, frozenset[str]] = {}
        """The ids of the custodians in policy bundles and rosters, by digest."""
        self._revoking: list[Accepted[Revocations]] = []
        self._revoking_leaves = range(0)
        """The leaves in which :meth:`_replaced_revocations` has found these lists."""
        for each in self._followed:
            bulletins.known(each.kind).skipped = partial(self._between, each.kind)
        # It comes first: a data notice is judged only once, and a lift that is decided with it must count by then.
        changes.listeners.insert(0, self._ledger_moved)
        changes.held_back.append(self.held_back)
        self.update()

    def update(self) -> None:
        """Compare with the ledger, and with the operator's decisions. Raises ``STORAGE``."""
        changes = self._changes
        # All restrictions first, so that a failure below cannot delay one.
        self._follow_roster()
        for each in self._followed:
            topic = document_topic(each.kind.name)
            newest = [self._own(each, change) for change in changes.restricting(topic)]
            replaced: list[Accepted[Revocations]] = []
            if each.kind is REVOCATIONS and not changes.stated_size and not changes.has_earlier_commits():
                # A half-read continuation serves no one. Its lists would end leases for entries that are lifted since.
                newest = [*changes.retained(topic.tag, 0)]
            elif each.kind is REVOCATIONS:
                # A revocation is reported as in force before its decision. A lift in a fork must not end it.
                replaced = self._replaced_revocations()
            decided = self._back_to_usable(each, changes.committed(topic))
            # An undecided lift must not end a decided restriction that this custodian cannot accept.
            restricting = {change.digest: change for change in (*newest, *decided) if change is not None}
            self._expect(each, restricting, cast("Sequence[Accepted[object]]", replaced))
            versions = self._bulletins.known(each.kind)
            versions.committed_digest = decided[-1].digest if decided else ""
            if each.kind.name == POLICY_KIND and decided:
                versions.replaced = topic.read(decided[-1]) if self._is_left(decided[-1]) else 0
        for each in self._followed:
            self._accept(each, self._own(each, changes.committed(Topic(each.kind.name))))
            with suppress(KeyquorumError, OSError):  # it is tried again, and `status` says that the change waits
                self._show(each)
        self._compared = self._ledger_state()

    def held_back(self) -> list[str]:
        """The digests of the decided changes that this custodian does not use."""
        return [each.held for each in self._followed if each.held]

    def warnings(self) -> list[str]:
        return [
            f"the ledger's {each.kind.name} is not in force here: {each.why}" for each in self._followed if each.held
        ]

    def _replaced_revocations(self) -> list[Accepted[Revocations]]:
        """The undecided lists before the newest one, each with only the entries that no later one of them has."""
        first, searched = self._changes.stated_size, self._revoking_leaves
        if first != searched.start:
            self._revoking, searched = [], range(first, first)
            self._revoking_leaves = searched
        # All lists are undecided while a new custodian catches up, so it must not begin again at each step.
        lists = self._changes.all_of(Topic(REVOCATIONS.name), searched.stop)
        if len(lists) > 1:
            self._revoking = _each_entry_once(chain(_readable(reversed(lists[:-1])), self._revoking))
            self._revoking_leaves = range(first, lists[-1].index)
        return self._revoking

    def _follow_roster(self) -> None:
        roster = self._changes.later_committed_roster()
        if roster is None:
            return
        for each in self._followed:
            if not each.foreign:
                own_threshold = 0 if each.kind.name in self._own_kinds else self._config.bulletin_threshold
                threshold = max(roster.operator_threshold, own_threshold)
                signers = Operators(identities=roster.operator_identities(), threshold=threshold)
                self._bulletins.known(each.kind).next_signers = signers

    def _ledger_state(self) -> object:
        """Differs after a document or a roster was read, decided or kept. Most changes are about other things."""
        changes, decided = self._changes, self._changes.committed_size
        kept = [changes.retained(tag, size) for tag in self._tags for size in (0, decided)]
        return changes.last_entry(self._tags, MAX_INTEGER), changes.last_entry(self._tags, changes.stated_size), kept

    def _ledger_moved(self) -> None:
        if self._ledger_state() != self._compared:
            self.update()

    def _expect(
        self, followed: _Followed, restricting: Mapping[str, InForce], replaced: Sequence[Accepted[object]]
    ) -> None:
        # The empty text keeps the two apart: a shortened list must be read again once it is the decided one.
        expected = (*restricting, "", *(each.digest for each in replaced))
        if expected == followed.expected or followed.foreign:
            return
        followed.parsed = {digest: self._parse(followed, change) for digest, change in restricting.items()}
        readable = [each for each in followed.parsed.values() if each is not None]
        self._bulletins.known(followed.kind).expect([*readable, *replaced], self._is_older)
        followed.expected = expected

    def _parse(self, followed: _Followed, change: InForce) -> Accepted[object] | None:
        accepted = self._bulletins.accepted(followed.kind)
        if accepted is not None and accepted.digest == change.digest:
            return accepted
        if change.digest not in followed.parsed:
            content = change.content
            try:
                followed.parsed[change.digest] = Accepted.of(peek_bulletin(content), followed.kind)
            except KeyquorumError:  # it is reported once it is decided
                followed.parsed[change.digest] = None
        return followed.parsed[change.digest]

    def _back_to_usable(self, followed: _Followed, decided: InForce | None) -> list[InForce]:
        """The decided change and those before it, back to one that can be read and has begun. If its version
        does not rise, also the change that it cannot replace.

        The other custodians still use the last one. The coordinator could turn to those that have skipped it.
        """
        found = []
        while not followed.foreign and (decided := self._own(followed, decided)) is not None:
            found.append(decided)
            if self._is_usable(followed, decided):
                higher = self._not_replaced_by(followed, decided)
                return found if higher is None else [*found, higher]
            decided = self._changes.at(Topic(followed.kind.name).tag, decided.index)
        return found

    def _is_usable(self, followed: _Followed, change: InForce) -> bool:
        parsed = self._parse(followed, change)
        return parsed is not None and parsed.issued_at <= self._bulletins.now()

    def _not_replaced_by(self, followed: _Followed, change: InForce) -> InForce | None:
        """The earlier change that a custodian keeps in place of this one, if it has accepted each as it came."""
        if followed.rivals[0] != change.digest:
            version = document_topic(followed.kind.name).read(change)
            followed.rivals = change.digest, self._not_lower(followed.kind.name, change.index, version)
        for each in followed.rivals[1]:
            if self._own(followed, each) is each and self._is_usable(followed, each):
                return each
        return None

    def _not_lower(self, kind: str, index: int, version: int) -> list[InForce]:
        """The changes before this leaf with at least this version. The highest is first, and of these the earliest."""
        topic = document_topic(kind)
        found: list[InForce] = []
        count = sum(number(each) >= version for each in self._changes.values_of(topic, index))
        while len(found) < count and (earlier := self._changes.at(topic.tag, index)) is not None:
            if topic.read(earlier) >= version:
                found.append(earlier)
            index = earlier.index
        return sorted(found, key=lambda each: (-topic.read(each), each.index))

    def _between(self, kind: BulletinKind[object], low: int, high: int) -> Iterator[Accepted[object]]:
        """The usable decided changes with a version between these two, the earliest first."""
        topic = document_topic(kind.name)
        digests: list[str] = []
        change = self._changes.committed(topic)
        while change is not None:
            if low < topic.read(change) < high:
                digests.append(change.digest)
            change = self._changes.at(topic.tag, change.index)
        for digest in reversed(digests):
            content = self._changes.content(digest)
            with suppress(KeyquorumError):
                if (parsed := Accepted.of(peek_bulletin(content), kind)).issued_at <= self._bulletins.now():
                    yield parsed

    def _is_older(self, change: Accepted[object], bases: Sequence[str]) -> bool:
        """Whether the change is one of ``bases``, or before one in the ledger. Its own date proves nothing."""
        index = self._changes.index_of(change.digest)
        if index is None:  # it is kept from a lost log
            return change.digest in bases
        known = (self._changes.index_of(each) for each in bases)
        is_before = any(each is not None and index <= each for each in known)
        # The ledger does not require that versions rise.
        return is_before and not self._not_lower(change.kind, index, change.version)

    def _accept(self, followed: _Followed, decided: InForce | None) -> None:
        name = followed.kind.name
        if decided is None or decided.digest == self._bulletins.digest(name):
            followed.held, followed.refused = "", None
            return
        attempt = decided.digest, self._board_stamp(name)
        if attempt == followed.refused:
            return
        followed.held = decided.digest
        try:
            if followed.foreign:
                followed.why = "this custodian has its own `policy_signers`"
            elif not self._review.approved(name, decided.digest):
                followed.why = "it waits for `keyquorum-custodian review`"
            # The coordinator could have this custodian skip the higher version, which the others keep.
            elif (higher := self._not_replaced_by(followed, decided)) is not None:
                version = document_topic(name).read
                raise RefusedError(
                    Reason.ROLLBACK,
                    "an earlier change has the same version, or a higher one",
                    expected=f"a version above {version(higher)}",
                    actual=version(decided),
                    next_step="Ask the operators to sign a new version.",
                )
            else:
                self._bulletins.accept(self._best_copy(name, decided), DocumentSource.LEDGER)
                followed.held = ""
        except KeyquorumError as error:
            followed.why = str(error)
            followed.refused = None if error.reason in _TRANSIENT else attempt

    def _own(self, followed: _Followed, change: InForce | None) -> InForce | None:
        """This change, or the last one before it that is for this custodian.

        All custodians' policies share one topic. A bundle for others must not hide the one before it.
        """
        while (
            followed.kind.name == POLICY_KIND and change is not None and self._config.id not in self._in_bundle(change)
        ):
            # A change that is kept from a lost log has no leaf.
            change = self._changes.at(Topic(POLICY_KIND).tag, change.index or MAX_INTEGER)
        return change

    def _is_left(self, own: InForce) -> bool:
        """Whether the other custodians of this bundle have got a later one, for a roster without this custodian."""
        later, change = set[frozenset[str]](), own
        while (following := self._changes.after(Topic(POLICY_KIND).tag, change.index)) is not None:
            change = following
            if self._config.id not in self._in_bundle(change):
                later.add(self._in_bundle(change))
        # The coordinator chooses the order of a roster and its policy, so each roster since this bundle counts.
        size = MAX_INTEGER
        while later and size > own.index and (roster := self._changes.at(ROSTER.tag, size)) is not None:
            size, remaining = roster.index, self._in_bundle(own) & self._in_roster(roster)
            if remaining and any(remaining <= each for each in later):
                return True
        return False

    def _in_roster(self, roster: InForce) -> frozenset[str]:
        if roster.digest not in self._named:
            self._named[roster.digest] = frozenset(each.id for each in peek_roster(roster.content).custodians)
        return self._named[roster.digest]

    def _in_bundle(self, bundle: InForce) -> frozenset[str]:
        if bundle.digest not in self._named:
            named = peek_bulletin(bundle.content).body.get("custodians")
            listed = named if isinstance(named, list) else []
            self._named[bundle.digest] = frozenset(each for each in listed if isinstance(each, str))
        return self._named[bundle.digest]

    def _board_stamp(self, kind: str) -> object:
        """A value that differs from every earlier one if the board's copy may have changed."""
        try:
            return settled(stamp_of(self._review.file(kind, BOARD))) or object()
        except OSError:
            return None

    def _best_copy(self, kind: str, decided: InForce) -> bytes:
        """The board's copy has the signatures of later operators, and those that ``bulletin_threshold`` asks for."""
        with suppress(KeyquorumError):
            copy = read_bytes(self._review.file(kind, BOARD), "the board's copy", MAX_BULLETIN_ENVELOPE)
            if peek_bulletin(copy).digest == decided.digest:
                return copy
        return decided.content

    def _show(self, followed: _Followed) -> None:
        """Keep the next change in a file while it is not accepted. The review runs in another process."""
        upcoming = self._bulletins.known(followed.kind).upcoming
        digest = next((each.digest for each in upcoming if self._changes.index_of(each.digest) is not None), "")
        name = followed.kind.name
        # Only the decided one can come into force now. The coordinator could hide it behind one that is never decided.
        if any(each.digest == followed.held for each in upcoming):
            digest = followed.held
        if (shown := (digest, self._bulletins.digest(name))) == followed.shown:
            return
        path, accepted = self._review.file(name, LEDGER), self._review.file(name, ACCEPTED)
        if digest:
            replace_file(accepted, self._bulletins.last_envelope(followed.kind))
            replace_file(path, compact(self._changes.content(digest), MAX_BULLETIN_ENVELOPE))
        else:
            path.unlink(missing_ok=True)
            accepted.unlink(missing_ok=True)
        followed.shown = shown


def _readable(lists: Iterable[InForce]) -> Iterator[Accepted[Revocations]]:
    for each in lists:
        with suppress(MalformedError):
            parsed = Accepted.of(peek_bulletin(each.content), REVOCATIONS)
            yield cast("Accepted[Revocations]", parsed)


def _each_entry_once(newest_first: Iterable[Accepted[Revocations]]) -> list[Accepted[Revocations]]:
    """Each list repeats the earlier entries, so whole lists would need memory for all entries at each lift."""
    found, seen = list[Accepted[Revocations]](), set[tuple[str, str]]()
    for each in newest_first:
        if more := {name: entry for name, entry in each.value.revoked.items() if name not in seen}:
            found.append(replace(each, value=replace(each.value, revoked=more, lifted={})))
            seen.update(more)
    return found

"""The operators' signed documents: accepts new versions, and provides the last accepted one of each kind.

A document arrives from the ledger (``ledger_documents``), through a listener (:meth:`Bulletins.take`), or as the file
``KIND.json`` in the custodian's folder of bulletins. The file is checked for changes whenever its kind is needed. A
large file takes so long to verify that it would delay releases. :meth:`Bulletins.refresh` reads it in a separate
thread. The format is in docs/spec/bulletin.md.

A new document must have valid signatures of the roster's operators, follow the last accepted one, and be valid for its
kind. Its version, digest and envelope are then stored in the keystore, so that an older document cannot return after a
restart or after the file was removed. If a file is refused, the last accepted document stays in force, and
:meth:`Bulletins.warnings` reports the problem. The dates of a document are checked at every use.

A change in the ledger restricts before it is accepted. Whoever decides with a document must therefore also ask for
:meth:`Bulletins.upcoming`, and permit only what all permit.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import Any, Generic, TypeVar, cast

from keyquorum_core.attestation.inventory import INVENTORY
from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.crypto.signing import PublicIdentity, peek_type
from keyquorum_core.encoding.strict_json import compact
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.operators.bulletin import (
    CHANGE_TYPE,
    MAX_BULLETIN_ENVELOPE,
    Bulletin,
    BulletinKind,
    check_cluster_id,
    check_successor,
    peek_bulletin,
    verify_bulletin,
)
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_core.times import between, moment
from keyquorum_custodian.keystore.database import blob
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.offload import Work, at_once, on_the_spot
from keyquorum_custodian.trust.owners import Operators
from keyquorum_runtime.disk import atomic
from keyquorum_runtime.disk.file_stamps import Stamp, settled, stamp_of
from keyquorum_runtime.disk.files import read_bytes

__all__ = ["BULLETIN_KINDS", "Accepted", "Bulletins", "Source", "bases_name", "replace_file"]

BULLETIN_KINDS: tuple[BulletinKind[object], ...] = (REFERENCE_VALUES, INVENTORY)
T = TypeVar("T", covariant=True)
_SOON = 14 * 86400
_LARGE = 128 << 10
"""From this size in bytes on, a file is left to :meth:`Bulletins.refresh`. Smaller ones take a few milliseconds."""
_TRANSIENT = frozenset({Reason.NOT_YET_VALID, Reason.STORAGE})
"""Errors that can disappear without a change of the file. Such a file is checked again, at most once a second."""

_MAX_BASES = 64
_BY_HAND = "SELECT value FROM meta WHERE name = ?"


class Source(Enum):
    """Who brought a document. The signatures and the version are checked for all of them."""

    OPERATOR = auto()
    """This custodian's admin. Under a roster without a cluster id, also the board or the coordinator."""
    LEDGER = auto()
    """The ledger, in which the change is decided."""
    TESTIMONY = auto()
    """Another custodian, after a restore."""


@dataclass(frozen=True, slots=True)
class Accepted(Generic[T]):
    """An accepted document. ``value`` is its parsed body."""

    kind: str
    version: int
    digest: str
    """SHA-256 of the payload, hex."""
    issued_at: int
    expires_at: int
    signers: tuple[str, ...]
    value: T

    @staticmethod
    def of(bulletin: Bulletin, kind: BulletinKind[object]) -> Accepted[object]:
        """Parse the body. Raises the errors of the kind's reader."""
        return Accepted(
            kind=bulletin.kind,
            version=bulletin.version,
            digest=bulletin.digest,
            issued_at=bulletin.issued_at,
            expires_at=bulletin.expires_at,
            signers=bulletin.signers,
            value=kind.read(bulletin),
        )


_IsOlder = Callable[[Accepted[object], Sequence[str]], bool]
_Skipped = Callable[[int, int], Iterable[Accepted[object]]]


@dataclass(slots=True)
class _Slot:
    """The state of one kind: the last accepted version, the document in force, and the result of the last look at its
    file."""

    kind: BulletinKind[object]
    path: Path
    version: int = 0
    digest: str = ""
    envelope_sha256: bytes = b""
    accepted: Accepted[object] | None = None
    last: object = None
    """The parsed body of the last accepted document, even if it is no longer in force."""
    is_change: bool = False
    """Whether the last accepted document has a cluster id."""
    expected: Sequence[Accepted[object]] = ()
    """The newest valid change, those that are kept from lost logs, undecided revocations, and the decided one."""
    decided: str = ""
    """The digest of the decided one."""
    replaced: int = 0
    """The highest version that the operators have replaced without naming this custodian."""
    next_signers: Operators | None = None
    """Who must sign under a decided roster that is not installed."""
    is_older: _IsOlder = lambda *_: False
    skipped: _Skipped = lambda *_: ()
    upcoming: Sequence[Accepted[object]] = ()
    """Those of them that are not accepted, nor overtaken by a later one that this custodian's admin has installed."""
    fallen: KeyquorumError | None = None
    """Why the last accepted document is no longer in force, for example because the operators changed."""
    problem: KeyquorumError | None = None
    """Why the file was refused."""
    tried: Stamp | None = None
    tried_at: int = -1
    settled: bool = False
    path_text: str = field(init=False)
    """Each release looks at the file, and a text is faster for that."""

    def __post_init__(self) -> None:
        self.path_text = str(self.path)


class Bulletins:
    """One custodian's documents of these ``kinds``. Used from one thread.

    ``clock`` returns unix seconds. ``own_signers`` has the kinds that need signatures of signers in this custodian's
    configuration, instead of the roster's operators. ``in_ledger`` gives the digest of the ledger's newest change
    of a kind.

    At the start, stored documents are verified again. If one is no longer valid, for example because the operators
    changed, no document of its kind is in force until a new one is accepted. Raises ``STORAGE``.
    """

    def __init__(
        self,
        folder: Path,
        kinds: Iterable[BulletinKind[object]],
        *,
        cluster: str,
        operators: Mapping[str, PublicIdentity],
        threshold: int,
        keystore: Keystore,
        clock: Callable[[], float],
        own_signers: Mapping[str, Operators] | None = None,
        cluster_id: str = "",
        in_ledger: Callable[[str], str] = lambda _: "",
    ) -> None:
        self._in_ledger = in_ledger
        self._cluster_id = cluster_id
        self._own_signers = dict(own_signers or {})
        self._folder = folder
        self._cluster = cluster
        self._operators = operators
        self._threshold = threshold
        self._keystore = keystore
        self._clock = clock
        self._slots = {kind.name: _Slot(kind, folder / f"{kind.name}.json") for kind in kinds}
        self._events: list[tuple[str, dict[str, object]]] = []
        for slot in self._slots.values():
            self._restore(slot)
        self.refresh_now()

    # -- use -------------------------------------------------------------------------------------------------------

    def find(self, kind: BulletinKind[T]) -> Accepted[T] | None:
        """The document of ``kind`` in force, or None if there never was one.

        Raises :class:`RefusedError` (``EXPIRED``, ``NOT_YET_VALID``) if the last accepted one is not in date. If it is
        no longer valid, for example because the operators changed, raises the reason.
        """
        slot = self._slots[kind.name]
        now = int(self._clock())
        stamp = self._changed(slot, now)
        if stamp is not None and stamp[3] < _LARGE:
            at_once(self._look(slot, stamp, now, on_the_spot))
        if slot.upcoming:
            self.require_unended(kind)
        found = slot.accepted
        if found is None:
            if slot.fallen is not None:
                raise slot.fallen
            return None
        # The coordinator could let a removed custodian return, and withhold the policy that names it again.
        if found.version <= slot.replaced:
            raise RefusedError(
                Reason.POLICY,
                f"this custodian's {found.kind} (version {found.version}) was replaced for a roster without it",
                next_step="Ask the operators for a version that names this custodian: `keyquorum cluster apply`.",
            )
        # The coordinator could show a withheld change in a false log. No decided one would restrict beside it.
        if slot.is_change and not slot.decided and self._is_by_testimony(slot):
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED,
                f"this custodian got its {found.kind} after a restore, and the ledger has not decided it",
                next_step=f"If this lasts, ask the operators to sign a version above {found.version}.",
            )
        if slot.next_signers is not None:
            self._require_signed(found, slot.next_signers)
        if not found.issued_at <= now < found.expires_at:
            early = now < found.issued_at
            raise RefusedError(
                Reason.NOT_YET_VALID if early else Reason.EXPIRED,
                f"this custodian's {found.kind} (version {found.version}) {'is not yet valid' if early else 'expired'}",
                expected=f"a time {between(found.issued_at, found.expires_at)}",
                actual=moment(now),
                next_step="Check the clock of this machine." if early else "Ask the operators to sign a new version.",
            )
        return cast("Accepted[T]", found)

    def _require_signed(self, document: Accepted[object], by: Operators) -> None:
        own = self._own_signers.get(document.kind)
        identities = self._operators if own is None else own.identities
        remaining = [name for name in document.signers if identities[name] in by.identities.values()]
        # What removed operators have signed could stay in use at the custodians whose review is late.
        if len(remaining) < by.threshold:
            raise RefusedError(
                Reason.SIGNATURE_MISSING,
                f"too few operators of the ledger's roster have signed this custodian's {document.kind}",
                expected=by.threshold,
                actual=len(remaining),
                next_step="This custodian's admin must install that roster, and its operators must sign the document.",
            )

    def get(self, kind: BulletinKind[T]) -> Accepted[T]:
        """Like :meth:`find`, but raises :class:`StateError` (``NOT_FOUND``) if there never was one."""
        found = self.find(kind)
        if found is None:
            step = f"Put it at {self._slots[kind.name].path}, or run `keyquorum-custodian install`."
            if kind.name in ("reference-values", "inventory"):
                step = (
                    "Only workers need it. Operators add `workers` and `evidence` to cluster.yaml, and apply it."
                    " If they have signed it already, the admin runs `keyquorum-custodian review` or `install`."
                )
            raise StateError(
                Reason.NOT_FOUND,
                f"this custodian has accepted no {kind.name}",
                expected=f"a document signed by {self._threshold} of the operators",
                next_step=step,
            )
        return found

    def upcoming(self, kind: BulletinKind[T]) -> Sequence[Accepted[T]]:
        """The ledger's newest and decided changes of ``kind``, and those kept from lost logs, unless they are accepted.
        For revocations, also earlier undecided lists. They restrict also outside their dates."""
        return cast("Sequence[Accepted[T]]", self._slots[kind.name].upcoming)

    def decided_place(self, kind: BulletinKind[object]) -> int | None:
        """The place of the decided change in :meth:`upcoming`. None if no decided change waits."""
        slot = self._slots[kind.name]
        return next((place for place, each in enumerate(slot.upcoming) if each.digest == slot.decided), None)

    def _decided_successor(self, kind: BulletinKind[object]) -> Accepted[object] | None:
        slot, place = self._slots[kind.name], self.decided_place(kind)
        if place is None or slot.upcoming[place].version <= slot.version:
            return None
        return slot.upcoming[place]

    def first_to_end(self) -> Iterator[Accepted[object]]:
        """For each kind, the accepted document or its decided successor, whichever expires first."""
        for _, slot in sorted(self._slots.items()):
            if found := [each for each in (slot.accepted, self._decided_successor(slot.kind)) if each is not None]:
                yield min(found, key=lambda each: each.expires_at)

    def has_begun(self, document: Accepted[object]) -> bool:
        """Whether this custodian's clock has reached the document's first moment."""
        return document.issued_at <= self._clock()

    def require_unended(self, kind: BulletinKind[object]) -> None:
        """Raises :class:`RefusedError` (``EXPIRED``) if a decided later version of ``kind`` waits, and has expired."""
        decided = self._decided_successor(kind)
        # The coordinator could go on with the custodians whose review is late, after all others have stopped.
        if decided is not None and self._clock() >= decided.expires_at:
            raise RefusedError(
                Reason.EXPIRED,
                f"the ledger's {decided.kind} (version {decided.version}) expired",
                expected=f"a time before {moment(decided.expires_at)}",
                next_step="Ask the operators to sign a new version.",
            )

    def is_own(self, kind: BulletinKind[object]) -> bool:
        """Whether the last accepted document of ``kind`` is older than the cluster's id, or was installed by hand."""
        slot = self._slots[kind.name]
        return slot.version > 0 and (not slot.is_change or self._is_by_hand(slot))

    def is_by_hand(self, kind: BulletinKind[object]) -> bool:
        """Whether this custodian's admin has installed that document, under a roster with a cluster id."""
        return self._is_by_hand(self._slots[kind.name])

    def accepted(self, kind: BulletinKind[T]) -> Accepted[T] | None:
        """The last accepted document of ``kind``, even if it has expired. Use it for display only, not for
        decisions."""
        return cast("Accepted[T] | None", self._slots[kind.name].accepted)

    def last(self, kind: BulletinKind[T]) -> T | None:
        """The parsed body of the last accepted document of ``kind``, even if it is no longer in force. Use it to
        compare with the next one."""
        return cast("T | None", self._slots[kind.name].last)

    def last_envelope(self, kind: BulletinKind[object]) -> bytes:
        """The envelope of that document, or nothing."""
        row = self._keystore.bulletin(kind.name)
        return b"" if row is None else row[2]

    def last_version(self, kind: BulletinKind[object]) -> int:
        """The version of that document, or 0."""
        return self._slots[kind.name].version

    def digest(self, kind: str) -> str:
        """The digest of the last accepted document of ``kind``, even if it has expired. Empty if there is none, or if
        this custodian does not use the kind. Caches use the digest as a key, so a new document makes their old entries
        unreachable."""
        slot = self._slots.get(kind)
        return "" if slot is None or slot.accepted is None else slot.accepted.digest

    def versions(self) -> tuple[str, ...]:
        """The digests of all accepted documents, waiting and decided ones. They change when any document does."""
        waiting = (" ".join(each.digest for each in slot.upcoming) for slot in self._slots.values())
        decided = (f"{slot.decided} {slot.replaced}" for slot in self._slots.values())
        return (*map(self.digest, self._slots), *waiting, *decided)

    # -- accepting -------------------------------------------------------------------------------------------------

    def expect(self, kind: BulletinKind[object], changes: Sequence[Accepted[object]], is_older: _IsOlder) -> None:
        """Note the changes of ``kind`` that restrict. They are not stored, so a fork has no lasting effect.

        ``is_older`` says whether the ledger shows one as older than a file that was made from one of some digests.
        """
        slot = self._slots[kind.name]
        slot.expected, slot.is_older = changes, is_older
        slot.upcoming = [each for each in changes if each.digest != slot.digest]  # also if the next line fails
        slot.upcoming = [each for each in slot.upcoming if not self._is_overtaken(slot, each)]

    def note_decided(self, kind: BulletinKind[object], digest: str) -> None:
        """Note which change of ``kind`` is decided. An empty ``digest`` means that no change is."""
        self._slots[kind.name].decided = digest

    def note_replaced(self, kind: BulletinKind[object], version: int) -> None:
        """Note that no document of ``kind`` up to this version is in force. 0 ends that."""
        self._slots[kind.name].replaced = version

    def note_history(self, kind: BulletinKind[object], skipped: _Skipped) -> None:
        """``skipped`` gives the decided changes of ``kind`` between two versions, in the ledger's order."""
        self._slots[kind.name].skipped = skipped

    def note_signers(self, kind: BulletinKind[object], signers: Operators) -> None:
        """Note who must sign ``kind`` under a decided roster that is not installed."""
        self._slots[kind.name].next_signers = signers

    def _is_by_hand(self, slot: _Slot) -> bool:
        """Whether this custodian's admin has installed the accepted document, under a roster with a cluster id."""
        return self._keystore.select(_BY_HAND, _by_hand(slot)) == [(slot.digest.encode(),)]

    def _is_by_testimony(self, slot: _Slot) -> bool:
        return self._keystore.select(_BY_HAND, _by_testimony(slot)) == [(slot.digest.encode(),)]

    def _bases(self, slot: _Slot) -> list[str]:
        """The digests of the changes from which the last files were made. A file that names none was made from the
        ledger's newest change at the time of its installation."""
        rows = self._keystore.select(_BY_HAND, bases_name(slot.kind.name))
        return [digest for (value,) in rows for digest in blob(value).decode().split()]

    def _is_overtaken(self, slot: _Slot, newest: Accepted[object]) -> bool:
        accepted = slot.accepted
        if accepted is None:
            return False
        if accepted.version <= newest.version or accepted.issued_at < newest.issued_at:
            return False
        # With testimony, the coordinator can bring a change that the ledger has refused.
        if not self._is_by_hand(slot):
            return False
        # One operator could draft a later change with an old version and date, so that it never restricts here.
        if not slot.is_older(newest, self._bases(slot)):
            return False
        # The coordinator could have shown its signers an old list of revocations.
        try:
            slot.kind.follows(newest.value, accepted.value)
        except RefusedError:
            return False
        return True

    async def take(
        self, kind: BulletinKind[T], envelope: bytes, work: Work = on_the_spot, source: Source = Source.OPERATOR
    ) -> Accepted[T]:
        """Accept a document of ``kind``, and write it to the file of its kind. ``work`` verifies it.

        Raises the reason if the document is refused.
        """
        slot = self._slots[kind.name]
        # With a padded file, the coordinator could make every later review fail.
        envelope = compact(envelope, MAX_BULLETIN_ENVELOPE)
        accepted = await self._judge(slot, envelope, int(self._clock()), work, source)
        slot.problem = None
        # The keystore already has the document. If the file stays outdated, warnings() reports it.
        with contextlib.suppress(UnavailableError):
            replace_file(slot.path, envelope)
        return cast("Accepted[T]", accepted)

    def accept(self, envelope: bytes, source: Source = Source.OPERATOR) -> Accepted[object]:
        """:meth:`take` for a document of any kind, without a separate thread. Also raises ``BULLETIN`` if this
        custodian does not use its kind."""
        return at_once(self.take(self.kind_of(peek_bulletin(envelope).kind), envelope, source=source))

    def kind_of(self, name: str) -> BulletinKind[object]:
        """The kind with this name. Raises ``BULLETIN`` if this custodian does not use it."""
        slot = self._slots.get(name)
        if slot is None:
            raise RefusedError(
                Reason.BULLETIN,
                "this custodian does not use bulletins of this kind",
                expected=", ".join(sorted(self._slots)),
                actual=name,
            )
        return slot.kind

    async def refresh(self, work: Work = on_the_spot) -> None:
        """Check all files for changes now. ``work`` reads and verifies the large ones.

        Small ones are read without a pause, because :meth:`find` would use the old document during that pause.
        """
        for slot in self._slots.values():
            now = int(self._clock())
            stamp = self._changed(slot, now)
            if stamp is not None:
                await self._look(slot, stamp, now, on_the_spot if stamp[3] < _LARGE else work)

    def refresh_now(self) -> None:
        """:meth:`refresh` as a normal function, without a separate thread."""
        at_once(self.refresh())

    def _restore(self, slot: _Slot) -> None:
        row = self._keystore.bulletin(slot.kind.name)
        if row is None:
            return
        slot.version, slot.digest, envelope = row
        with contextlib.suppress(KeyquorumError):  # reading it below gives the error
            slot.is_change = peek_type(envelope, "bulletin", MAX_BULLETIN_ENVELOPE) == CHANGE_TYPE
        try:
            bulletin, slot.accepted = self._read(slot, envelope)
            check_successor(bulletin, slot.version, slot.digest)
            slot.last = slot.accepted.value
        except KeyquorumError as error:
            slot.accepted, slot.fallen = None, error
            with contextlib.suppress(KeyquorumError):
                slot.last = slot.kind.read(peek_bulletin(envelope))

    def _changed(self, slot: _Slot, now: int) -> Stamp | None:
        """The stamp of the kind's file, if the file has changed since the last look."""
        try:
            stamp = stamp_of(slot.path_text)
        except FileNotFoundError:
            slot.tried, slot.problem = None, None
            return None
        except OSError:
            stamp = (0, 0, 0, 0)  # the attempt to read the file gives the exact error
        return None if stamp == slot.tried and (slot.settled or now == slot.tried_at) else stamp

    async def _look(self, slot: _Slot, stamp: Stamp, now: int, work: Work) -> None:
        """Read the kind's file and try to accept it."""
        slot.tried, slot.tried_at = stamp, now
        try:
            envelope = await work(read_bytes, slot.path, f"the file of {slot.kind.name}", MAX_BULLETIN_ENVELOPE)
            await self._judge(slot, envelope, now, work, Source.OPERATOR)
        except KeyquorumError as error:
            if str(error) != str(slot.problem):
                self._events.append(("bulletin refused", {"file": str(slot.path), **error.as_dict()}))
            slot.problem = error
        else:
            slot.problem = None
        transient = slot.problem is not None and slot.problem.reason in _TRANSIENT
        slot.settled = not transient and settled(stamp) is not None

    def _read(self, slot: _Slot, envelope: bytes) -> tuple[Bulletin, Accepted[object]]:
        """Verify a document's signatures and parse its body. Can run in any thread."""
        signers, threshold = self._operators, self._threshold
        own = self._own_signers.get(slot.kind.name)
        if own is not None:
            signers, threshold = own.identities, own.threshold
        bulletin = verify_bulletin(envelope, slot.kind.name, signers, threshold, cluster=self._cluster)
        return bulletin, Accepted.of(bulletin, slot.kind)

    def _check_origin(self, slot: _Slot, bulletin: Bulletin, source: Source) -> None:
        """Check that a new version was signed for this cluster, by people who knew what it replaces."""
        # Programs of release 0.2 write no id. Only this custodian's admin can vouch that such a file is ours.
        if source is Source.OPERATOR and not bulletin.cluster_id:
            return
        check_cluster_id(bulletin, self._cluster_id)
        # Revocations are urgent, and cannot drop an entry unseen. Without a predecessor, the signers saw everything.
        if source is not Source.OPERATOR or slot.kind is REVOCATIONS or not (bulletin.replaces and slot.is_change):
            return
        # Its signers may have seen only the difference to an old version, and so undo a change that they never saw.
        newest = [each.digest for each in slot.expected[:1]]
        if bulletin.replaces not in (slot.digest, *newest) and bulletin.digest not in newest:
            raise RefusedError(
                Reason.ROLLBACK,
                f"{bulletin.name} replaces another version than the one that this custodian has",
                expected=f"a change of version {slot.version}, {slot.digest}",
                actual=f"a change of {bulletin.replaces}",
                next_step="Install the versions in between first. If there are none, ask the operators to sign again.",
            )

    async def _judge(self, slot: _Slot, envelope: bytes, now: int, work: Work, source: Source) -> Accepted[object]:
        sha256 = hashlib.sha256(envelope).digest()
        if slot.accepted is not None and sha256 == slot.envelope_sha256:  # for example, the file that take() wrote
            return slot.accepted
        bulletin, accepted = await work(self._read, slot, envelope)
        # From here on, nothing waits, so no other document can be accepted between these checks and the change.
        check_successor(bulletin, slot.version, slot.digest)
        if slot.accepted is not None and slot.accepted.digest == accepted.digest:
            return slot.accepted
        if accepted.digest != slot.digest:  # otherwise new operators have signed what this custodian had accepted
            self._check_origin(slot, bulletin, source)
        # A decided change replaces its predecessor even if it has expired since.
        bulletin.check_time(min(now, bulletin.expires_at - 1) if source is Source.LEDGER else now)
        if slot.last is not None and accepted.version != slot.version:
            _require_follows(slot, accepted)
        if source is Source.OPERATOR and self._cluster_id and accepted.digest != slot.digest:
            bases = [*self._bases(slot), bulletin.replaces or self._in_ledger(slot.kind.name)]
            with self._keystore.transaction():
                self._keystore.put_meta(_by_hand(slot), accepted.digest.encode())
                self._keystore.put_meta(bases_name(slot.kind.name), " ".join(bases[-_MAX_BASES:]).encode())
        # For revocations, `OlderList` waits for the ledger.
        if source is Source.TESTIMONY and slot.kind is not REVOCATIONS and accepted.digest != slot.digest:
            with self._keystore.transaction():
                self._keystore.put_meta(_by_testimony(slot), accepted.digest.encode())
        self._keystore.save_bulletin(slot.kind.name, accepted.version, accepted.digest, envelope, now)
        slot.version, slot.digest, slot.accepted, slot.fallen = accepted.version, accepted.digest, accepted, None
        slot.last, slot.envelope_sha256, slot.is_change = accepted.value, sha256, bool(bulletin.cluster_id)
        self.expect(slot.kind, slot.expected, slot.is_older)
        self._events.append(
            (
                "bulletin accepted",
                {"kind": accepted.kind, "version": accepted.version, "digest": accepted.digest},
            )
        )
        return accepted

    # -- reports ---------------------------------------------------------------------------------------------------

    def states(self) -> list[tuple[str, Accepted[Any] | None, str]]:
        """For each kind: its name, the last accepted document (even if expired), and the problem or an empty text."""
        return [
            (name, slot.accepted, "; ".join(str(each) for each in (slot.fallen, slot.problem) if each is not None))
            for name, slot in sorted(self._slots.items())
        ]

    def warnings(self) -> list[str]:
        """Warnings for ``status``: refused documents, and documents that have expired or will expire soon."""
        out = []
        now = int(self._clock())
        for name, accepted, problem in self.states():
            if problem:
                stays = f"version {accepted.version} stays in force" if accepted else "none is in force"
                out.append(f"the {name} document is refused, {stays}: {problem}")
            slot = self._slots[name]
            if accepted is not None and not slot.is_change and self._is_by_hand(slot):
                out.append(f"the installed {name} names no cluster id; make sure that it is not another cluster's")
        for each in self.first_to_end():
            step = "ask the operators to sign a new version"
            if now >= each.expires_at:
                out.append(f"the {each.kind} expired, so requests that need it are refused; {step}")
            elif each.expires_at - now < _SOON:
                out.append(f"the {each.kind} expires within 14 days; {step}")
        return out

    def take_events(self) -> list[tuple[str, dict[str, object]]]:
        """The log events since the last call: each has a message and its fields."""
        events, self._events = self._events, []
        return events


def _require_follows(slot: _Slot, new: Accepted[object]) -> None:
    """Also passes if it does step by step, along the ledger's decided changes.

    A list need not keep a lift, so only one that this custodian has skipped may show why an entry is gone."""
    try:
        slot.kind.follows(slot.last, new.value)
    except RefusedError:
        last, version = slot.last, slot.version
        for each in slot.skipped(slot.version, new.version):
            if each.version > version:
                with contextlib.suppress(RefusedError):
                    slot.kind.follows(last, each.value)
                    last, version = each.value, each.version
        slot.kind.follows(last, new.value)


def _by_hand(slot: _Slot) -> str:
    """The name under which the keystore has the digest of the last change that this custodian's admin installed."""
    return f"by-hand-{slot.kind.name}"


def _by_testimony(slot: _Slot) -> str:
    """The name under which the keystore has the digest of the last document that came with testimony."""
    return f"by-testimony-{slot.kind.name}"


def bases_name(kind: str) -> str:
    """The name under which the keystore has the digests of the changes from which the admin's files were made."""
    return f"by-hand-{kind}-bases"


def replace_file(path: Path, data: bytes) -> None:
    """Replace a file atomically, and create its folder if it is missing. Raises ``STORAGE``."""
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{path} could not be written", actual=error.strerror) from None
    atomic.replace_file(path, data)

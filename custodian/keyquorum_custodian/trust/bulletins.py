"""The operators' signed documents: accepts new versions, and provides the last accepted one of each kind.

A document has two ways in (:class:`DocumentSource`). ``ledger_documents`` brings the ledger's changes. The admin's pins
come through its listener, or as the file ``KIND.json`` in the folder of bulletins. That file is checked for changes
whenever its kind is needed. A large one would delay releases, so :meth:`Bulletins.refresh` reads it in a separate
thread.

This module verifies and stores. :mod:`keyquorum_custodian.decide.documents` has the rules. Version, digest and envelope
are in the keystore, so that an older document cannot return after a restart or after the file was removed. If a file is
refused, the last accepted document stays in force, and :meth:`Bulletins.warnings` reports the problem.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from keyquorum_core.attestation.inventory import INVENTORY
from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.crypto.signing import PublicIdentity, peek_type
from keyquorum_core.encoding.strict_json import compact
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.operators.bulletin import (
    CHANGE_TYPE,
    MAX_BULLETIN_ENVELOPE,
    Bulletin,
    BulletinKind,
    check_successor,
    peek_bulletin,
    verify_bulletin,
)
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.decide.ceremonies.context import Offload
from keyquorum_custodian.decide.documents import Accepted, DocumentSource, Operators, Pin, Versions
from keyquorum_custodian.keystore.database import blob
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.offload import at_once, on_the_spot
from keyquorum_runtime.disk import atomic
from keyquorum_runtime.disk.file_stamps import Stamp, settled, stamp_of
from keyquorum_runtime.disk.files import read_bytes

BULLETIN_KINDS: tuple[BulletinKind[object], ...] = (REFERENCE_VALUES, INVENTORY)
_SOON = 14 * 86400
_LARGE = 128 << 10
"""From this size in bytes on, a file is left to :meth:`Bulletins.refresh`. Smaller ones take a few milliseconds."""
_TRANSIENT = frozenset({Reason.NOT_YET_VALID, Reason.STORAGE})
"""Errors that can disappear without a change of the file. Such a file is checked again, at most once a second."""

_MAX_BASES = 64


@dataclass(slots=True)
class _Slot:
    """One kind of document, and the result of the last look at its file."""

    versions: Versions
    envelope_sha256: bytes = b""
    problem: KeyquorumError | None = None
    """Why the file was refused."""
    tried: Stamp | None = None
    tried_at: int = -1
    settled: bool = False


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
        own_signers: Mapping[str, Operators],
        cluster_id: str,
        in_ledger: Callable[[str], str],
    ) -> None:
        self._in_ledger = in_ledger
        self._cluster_id = cluster_id
        self._cluster = cluster
        self._keystore = keystore
        self._clock = clock
        signers = defaultdict(lambda: Operators(threshold, operators), own_signers)
        self._slots = {
            kind.name: _Slot(Versions(kind, signers[kind.name], str(folder / f"{kind.name}.json"))) for kind in kinds
        }
        self._events: list[tuple[str, dict[str, object]]] = []
        for slot in self._slots.values():
            self._restore(slot)
        self.refresh_now()

    # -- use -------------------------------------------------------------------------------------------------------

    def now(self) -> int:
        return int(self._clock())

    def versions_of(self, kind: BulletinKind[object]) -> Versions:
        """What is known of ``kind``, after a look at its file. Checks read it through views."""
        slot = self._slots[kind.name]
        now = self.now()
        stamp = self._changed(slot, now)
        if stamp is not None and stamp[3] < _LARGE:
            at_once(self._look(slot, stamp, now, on_the_spot))
        return slot.versions

    def known(self, kind: BulletinKind[object]) -> Versions:
        """As :meth:`versions_of`, without a look at the file."""
        return self._slots[kind.name].versions

    def find[T](self, kind: BulletinKind[T]) -> Accepted[T] | None:
        """The accepted document, or None if there never was one. Raises as :meth:`Versions.in_force`."""
        return self.versions_of(kind).in_force(self.now())

    def get[T](self, kind: BulletinKind[T]) -> Accepted[T]:
        """Like :meth:`find`, but raises :class:`StateError` (``NOT_FOUND``) if there never was one."""
        found = self.find(kind)
        if found is None:
            raise self.known(kind).missing()
        return found

    def first_to_end(self) -> Iterator[Accepted[object]]:
        """For each kind, the accepted document or its decided successor, whichever expires first."""
        for _, slot in sorted(self._slots.items()):
            if found := [each for each in (slot.versions.accepted, slot.versions.committed_successor) if each]:
                yield min(found, key=lambda each: each.expires_at)

    def is_own(self, kind: BulletinKind[object]) -> bool:
        """Whether the last accepted document of ``kind`` is older than the cluster's id, or was installed by hand."""
        versions = self.known(kind)
        return versions.version > 0 and (not versions.is_change or versions.is_pinned)

    def is_by_hand(self, kind: BulletinKind[object]) -> bool:
        """Whether this custodian's admin has installed that document, under a roster with a cluster id."""
        return self.known(kind).is_pinned

    def accepted[T](self, kind: BulletinKind[T]) -> Accepted[T] | None:
        """The last accepted document of ``kind``, even if it has expired. Use it for display only, not for
        decisions."""
        return self.known(kind).accepted

    def last[T](self, kind: BulletinKind[T]) -> T | None:
        """The parsed body of the last accepted document of ``kind``, even if it is no longer in force. Use it to
        compare with the next one."""
        last = self.known(kind).last
        return None if last is None else cast("T", last.value)

    def last_envelope(self, kind: BulletinKind[object]) -> bytes:
        """The envelope of that document, or nothing."""
        row = self._keystore.bulletin(kind.name)
        return b"" if row is None else row[2]

    def digest(self, kind: str) -> str:
        """The digest of the last accepted document of ``kind``, even if it has expired. Empty if there is none, or if
        this custodian does not use the kind. Caches use the digest as a key, so a new document makes their old entries
        unreachable."""
        slot = self._slots.get(kind)
        return "" if slot is None or slot.versions.accepted is None else slot.versions.accepted.digest

    def versions(self) -> tuple[str, ...]:
        """The digests of all accepted documents, waiting and decided ones. They change when any document does."""
        kinds = [slot.versions for slot in self._slots.values()]
        waiting = (" ".join(each.digest for each in kind.upcoming) for kind in kinds)
        decided = (f"{kind.committed_digest} {kind.replaced}" for kind in kinds)
        return (*map(self.digest, self._slots), *waiting, *decided)

    # -- accepting -------------------------------------------------------------------------------------------------

    async def take[T](
        self,
        kind: BulletinKind[T],
        envelope: bytes,
        work: Offload = on_the_spot,
        source: DocumentSource = DocumentSource.PIN,
        *,
        early: bool = False,
    ) -> Accepted[T]:
        """Accept a document of ``kind``, and write it to the file of its kind. ``work`` verifies it.

        ``early``: a change from the ledger may be undecided. Raises the reason if the document is refused.
        """
        slot = self._slots[kind.name]
        # With a padded file, the coordinator could make every later review fail.
        envelope = compact(envelope, MAX_BULLETIN_ENVELOPE)
        accepted = await self._judge(slot, envelope, int(self._clock()), work, source, early=early)
        slot.problem = None
        # The keystore already has the document. If the file stays outdated, warnings() reports it.
        with contextlib.suppress(UnavailableError):
            replace_file(Path(slot.versions.path), envelope)
        return cast("Accepted[T]", accepted)

    def accept(
        self, envelope: bytes, source: DocumentSource = DocumentSource.PIN, *, early: bool = False
    ) -> Accepted[object]:
        """:meth:`take` for a document of any kind, without a separate thread. Also raises ``BULLETIN`` if this
        custodian does not use its kind."""
        return at_once(self.take(self.kind_of(peek_bulletin(envelope).kind), envelope, source=source, early=early))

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
        return slot.versions.kind

    async def refresh(self, work: Offload = on_the_spot) -> None:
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
        versions = slot.versions
        name = versions.kind.name
        versions.pin = Pin(self._noted(_by_hand(name)), tuple(self._noted(bases_name(name)).split()))
        versions.early = self._noted(_by_recovery_statement(name))
        row = self._keystore.bulletin(name)
        if row is None:
            return
        versions.version, versions.digest, envelope = row
        with contextlib.suppress(KeyquorumError):  # reading it below gives the error
            versions.is_change = peek_type(envelope, "bulletin", MAX_BULLETIN_ENVELOPE) == CHANGE_TYPE
        try:
            bulletin, accepted = self._read(versions, envelope)
            check_successor(bulletin, versions.version, versions.digest)
            versions.accepted = versions.last = accepted
        except KeyquorumError as error:
            versions.fallen = error
            with contextlib.suppress(KeyquorumError):
                versions.last = Accepted.of(peek_bulletin(envelope), versions.kind)

    def _noted(self, name: str) -> str:
        rows = self._keystore.select("SELECT value FROM meta WHERE name = ?", name)
        return blob(rows[0][0]).decode() if rows else ""

    def _changed(self, slot: _Slot, now: int) -> Stamp | None:
        """The stamp of the kind's file, if the file has changed since the last look."""
        try:
            stamp = stamp_of(slot.versions.path)
        except FileNotFoundError:
            slot.tried, slot.problem = None, None
            return None
        except OSError:
            stamp = (0, 0, 0, 0)  # the attempt to read the file gives the exact error
        return None if stamp == slot.tried and (slot.settled or now == slot.tried_at) else stamp

    async def _look(self, slot: _Slot, stamp: Stamp, now: int, work: Offload) -> None:
        """Read the kind's file and try to accept it."""
        slot.tried, slot.tried_at = stamp, now
        try:
            what = f"the file of {slot.versions.kind.name}"
            envelope = await work(read_bytes, Path(slot.versions.path), what, MAX_BULLETIN_ENVELOPE)
            await self._judge(slot, envelope, now, work, DocumentSource.PIN)
        except KeyquorumError as error:
            if str(error) != str(slot.problem):
                self._events.append(("bulletin refused", {"file": slot.versions.path, **error.as_dict()}))
            slot.problem = error
        else:
            slot.problem = None
        transient = slot.problem is not None and slot.problem.reason in _TRANSIENT
        slot.settled = not transient and settled(stamp) is not None

    def _read(self, versions: Versions, envelope: bytes) -> tuple[Bulletin, Accepted[object]]:
        """Verify a document's signatures and parse its body. Can run in any thread."""
        by = versions.signers
        bulletin = verify_bulletin(envelope, versions.kind.name, by.identities, by.threshold, cluster=self._cluster)
        return bulletin, Accepted.of(bulletin, versions.kind)

    async def _judge(
        self, slot: _Slot, envelope: bytes, now: int, work: Offload, source: DocumentSource, *, early: bool = False
    ) -> Accepted[object]:
        versions = slot.versions
        sha256 = hashlib.sha256(envelope).digest()
        if versions.accepted is not None and sha256 == slot.envelope_sha256:  # for example, the file that take() wrote
            return versions.accepted
        bulletin, new = await work(self._read, versions, envelope)
        # From here on, nothing waits, so no other document can be accepted between these checks and the change.
        check_successor(bulletin, versions.version, versions.digest)
        if versions.accepted is not None and versions.accepted.digest == new.digest:
            return versions.accepted
        versions.check_next(bulletin, new, source, self._cluster_id, now, early=early)
        if new.digest != versions.digest:
            self._note_source(versions, bulletin, source, early=early)
        self._keystore.save_bulletin(new.kind, new.version, new.digest, envelope, now)
        slot.envelope_sha256 = sha256
        versions.take(new, is_change=bool(bulletin.cluster_id))
        self._events.append(("bulletin accepted", {"kind": new.kind, "version": new.version, "digest": new.digest}))
        return new

    def _note_source(self, versions: Versions, new: Bulletin, source: DocumentSource, *, early: bool) -> None:
        if source is DocumentSource.PIN:
            # A file that names no predecessor was made from the ledger's newest change at this time.
            bases = *versions.pin.bases, new.replaces or self._in_ledger(new.kind)
            pin = Pin(new.digest, tuple(filter(None, bases))[-_MAX_BASES:])
            with self._keystore.transaction():
                self._keystore.put_meta(_by_hand(new.kind), pin.digest.encode())
                self._keystore.put_meta(bases_name(new.kind), " ".join(pin.bases).encode())
            versions.pin = pin
        # For revocations, `OlderList` waits for the ledger.
        elif early and versions.kind is not REVOCATIONS:
            with self._keystore.transaction():
                self._keystore.put_meta(_by_recovery_statement(new.kind), new.digest.encode())
            versions.early = new.digest

    # -- reports ---------------------------------------------------------------------------------------------------

    def states(self) -> list[tuple[str, Accepted[Any] | None, str]]:
        """For each kind: its name, the last accepted document (even if expired), and the problem or an empty text."""
        return [
            (
                name,
                slot.versions.accepted,
                "; ".join(str(each) for each in (slot.versions.fallen, slot.problem) if each),
            )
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
            versions = self._slots[name].versions
            if accepted is not None and not versions.is_change and versions.is_pinned:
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


def _by_hand(kind: str) -> str:
    """The name under which the keystore has the digest of the last change that this custodian's admin installed."""
    return f"by-hand-{kind}"


def _by_recovery_statement(kind: str) -> str:
    """The name under which the keystore has the digest of the last change that was accepted undecided."""
    return f"by-testimony-{kind}"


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

"""This custodian as a witness of the ledger: accepts and cosigns checkpoints, and detects forks (docs/spec/ledger.md).

The witness stores the newest accepted checkpoint. Releases, cosignatures for the coordinator and C2SP's
``add-checkpoint`` all use it. A new checkpoint is accepted if the log signed it with both keys and a proof shows that
it extends the stored one. It is on the disk before the custodian cosigns it or releases anything that depends on it.

Only proof of misbehaviour stops releases, because otherwise any sender of bad data could stop this custodian
(docs/adr/0011-provable-forks.md). There are two kinds of proof:

- **fork**: the log signed two checkpoints of the same size with different roots.
- **rollback**: this custodian's own cosignature is on a larger tree than the stored one. It cosigns only stored
  checkpoints, so its disk was set back.

The custodian stores an alarm with both signed notes, and releases nothing until an operator clears it.

Other errors raise no alarm. An invalid proof is only refused, because anyone on the way could have changed it. If
neither the proof nor the leaves connect a checkpoint with the newest one, the error tells the sender the newest size.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, Protocol, override

from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.ledger.add_checkpoint import conflict, require_extension
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.cosignatures import CLOCK_SKEW, Cosigner, Cosigners, verify_signature
from keyquorum_core.ledger.log_keys import SignedCheckpoint, bare, log_name, origin_digest
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.ledger.merkle import EMPTY_ROOT, MAX_PROOF, verify_consistency, verify_inclusion
from keyquorum_core.ledger.notes import NoteSignature, SignedNote
from keyquorum_core.times import duration
from keyquorum_custodian.decide.release.request import Inclusion
from keyquorum_custodian.ledger.store import LedgerStore, StoredAlarm, StoredCheckpoint
from keyquorum_custodian.ledger.vouchers import Vouchers

FORK: Final = "fork"
ROLLBACK: Final = "rollback"
_REMEMBERED: Final = 256
"""Number of accepted checkpoints to remember, because requests in progress can still name them."""
_PUBLISHED_SECONDS: Final = 60
_OLDER_COPY: Final = "this custodian was started from an older copy of its folder"
_WARNING_SECONDS: Final = 7 * 86400


@dataclass(frozen=True, slots=True)
class CosignedNote:
    """A cosigned earlier checkpoint, as a signed note. ``proof`` shows that the newest checkpoint extends it."""

    note: bytes
    proof: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Tail:
    """The last leaves of a checkpoint, from number ``first`` on, and the contents of the changes among them."""

    first: int
    leaves: tuple[bytes, ...]
    contents: tuple[bytes, ...] = ()


class Follower(Protocol):
    """The reader of the log's leaves (:mod:`keyquorum_custodian.ledger.reader`)."""

    @property
    def read(self) -> int: ...

    def follow(self, tail: Tail, size: int, root: bytes) -> None: ...

    def root_of(self, size: int, tail: Tail | None) -> bytes | None: ...

    def settle(self) -> None: ...

    def require_complete(self) -> None: ...


@dataclass(frozen=True, slots=True)
class CheckpointUpdate:
    """A new ``checkpoint`` (a signed note) for a custodian, with the proofs that it needs.

    - ``old_size``: the size of the custodian's newest checkpoint, as far as the sender knows.
    - ``proof``: shows that ``checkpoint`` extends the tree of ``old_size``.
    - ``cosigned``: the latest checkpoint that a quorum cosigned; empty if it was already sent. ``cosigned_proof`` shows
      that ``checkpoint`` extends it.
    - ``vouched``: the newest cosignatures of custodians and witnesses that are not in ``cosigned``.
    - ``tail``: the leaves that the custodian has not read yet, unless they are too many.
    """

    old_size: int
    proof: tuple[bytes, ...]
    checkpoint: bytes
    cosigned: bytes = b""
    cosigned_proof: tuple[bytes, ...] = ()
    vouched: tuple[CosignedNote, ...] = ()
    tail: Tail | None = None


class CheckpointHistory:
    """The accepted checkpoints of one log, and the alarms about it. Used from one thread.

    It neither cosigns nor vouches for a ledger entry, so a drill can use it alone for a log of its own.

    - ``trust``: the keys of the log and its witnesses.
    - ``cosigner``: this custodian's keys, whose cosignatures reveal a rollback.
    - ``clock``: returns unix seconds.
    - ``on_alarm``: called with each new alarm after it is on the disk.

    Raises ``STORAGE`` if the stored checkpoint does not belong to this log.
    """

    def __init__(
        self,
        trust: LogTrust,
        cosigner: Cosigner,
        store: LedgerStore,
        clock: Callable[[], float],
        on_alarm: Callable[[StoredAlarm], None] = lambda alarm: None,
    ) -> None:
        self._trust = trust
        self._name = log_name(trust.log)
        self._cosigner = cosigner
        self._store = store
        self._clock = clock
        self._on_alarm = on_alarm
        self._open_alarms: tuple[StoredAlarm, ...] = ()
        self._forgiven = 0
        self._read_alarms()
        self._last = self._restore()
        self._seen: OrderedDict[int, StoredCheckpoint] = OrderedDict({self._last.size: self._last})
        self._opened: tuple[bytes, SignedCheckpoint] | None = None

    def _restore(self) -> StoredCheckpoint:
        row = self._store.newest(self._name)
        if row is None:
            # Every log begins with the empty tree, which needs no signature.
            return StoredCheckpoint(0, EMPTY_ROOT, b"")
        try:
            checkpoint = self._trust.open(row.note).checkpoint
        except KeyquorumError as error:
            raise _damaged(f"{error.reason}: {error.message}") from None
        # Someone with access to the disk could set the row back to a tree from which a fork can begin.
        if (checkpoint.size, checkpoint.root) != (row.size, row.root):
            raise _damaged(f"a note of size {checkpoint.size} in the row of size {row.size}")
        return row

    def _read_alarms(self) -> None:
        alarms = self._store.alarms()
        self._open_alarms = tuple(alarm for alarm in alarms if alarm.cleared_at is None)
        self._older_copy_at = max((alarm.raised_at for alarm in alarms if alarm.why == _OLDER_COPY), default=0)
        # After an operator cleared a rollback, older cosignatures of this custodian on larger trees are no new proof.
        self._forgiven = max((alarm.cleared_at or 0 for alarm in alarms if alarm.kind == ROLLBACK), default=0)

    @property
    def log(self) -> str:
        """The name of the log in the keystore."""
        return self._name

    @property
    def size(self) -> int:
        """Number of leaves in the newest accepted checkpoint; 0 before the first."""
        return self._last.size

    @property
    def root(self) -> bytes:
        return self._last.root

    @property
    def open_alarms(self) -> tuple[StoredAlarm, ...]:
        """The alarms that are not cleared. They stop releases."""
        return self._open_alarms

    def warnings(self) -> list[str]:
        """For a week, says that this custodian's disk was set back."""
        if not self._older_copy_at or self._clock() - self._older_copy_at > _WARNING_SECONDS:
            return []
        return [
            f"OLDER COPY: {_OLDER_COPY}. It may have forgotten revocations and releases; see"
            " docs/guides/custodian/alarms.md."
        ]

    def alarms(self) -> tuple[StoredAlarm, ...]:
        """All alarms, including cleared ones."""
        return self._store.alarms()

    def clear(self, number: int, why: str) -> None:
        """Clear an alarm after an operator has investigated it. Releases continue when no alarm is open.

        The newest accepted checkpoint stays the same. The same proof is still refused later, but does not raise the
        alarm again. Raises ``MALFORMED`` without a reason, and ``NOT_FOUND``.
        """
        self._store.clear_alarm(number, why, int(self._clock()))
        self._read_alarms()

    def root_at(self, size: int) -> bytes:
        """The root of a recently accepted checkpoint. Raises ``LEDGER_CONFLICT`` for another size."""
        seen = self._seen.get(size)
        if seen is None:
            raise conflict(self._last.size, f"a tree of {size}")
        return seen.root

    def require_included(self, leaf_hash: bytes, inclusion: Inclusion) -> None:
        """Check that an accepted tree contains the leaf. Raises ``LEDGER_CONFLICT``, ``LEDGER_PROOF``."""
        if inclusion.size == 0 or len(inclusion.proof) > MAX_PROOF:
            raise MalformedError(
                Reason.LEDGER_PROOF,
                "the request does not prove that the ledger contains its entry",
                expected=f"an inclusion proof of at most {MAX_PROOF} hashes in a tree of one entry or more",
                actual=f"{len(inclusion.proof)} hashes in a tree of {inclusion.size}",
            )
        root = self.root_at(inclusion.size)
        verify_inclusion(leaf_hash, inclusion.index, inclusion.size, inclusion.proof, root)

    def require_quiet(self) -> None:
        """Raises :class:`StateError` (``LEDGER_FORK``) while an alarm is open."""
        if self._open_alarms:
            first = self._open_alarms[0]
            raise StateError(
                Reason.LEDGER_FORK,
                f"this custodian has proof of a {first.kind}, and releases nothing until its admin clears the alarm",
                expected="no open ledger alarm",
                actual=", ".join(f"alarm {alarm.number} ({alarm.kind})" for alarm in self._open_alarms[:8]),
                next_step="This custodian's admin must run `keyquorum-custodian ledger alarms`.",
                details={"alarm": first.kind, "evidence": first.evidence.hex()},
            )

    def advance(self, update: CheckpointUpdate) -> StoredCheckpoint:
        """Accept the update's checkpoint, unless it is already accepted. Raises as :meth:`Witness.update`."""
        note = update.checkpoint
        self.require_quiet()
        if note == self._last.note and note:
            return self._last
        signed = self._open(note)
        known = self._seen.get(signed.checkpoint.size)
        if known is not None:
            return known
        size, root = signed.checkpoint.size, signed.checkpoint.root
        # Another coordinator has moved this custodian on, so the proof begins too early. The leaves prove the same.
        overtaken = update.old_size < self._last.size
        if overtaken and self._has_leaves_for(update, size, root):
            return self._keep(StoredCheckpoint(size, root, note))
        return self._accept(update.old_size, update.proof, signed, note)

    def _has_leaves_for(self, update: CheckpointUpdate, size: int, root: bytes) -> bool:
        """Whether known leaves connect the update's checkpoint with the newest one. This class reads none."""
        return False

    def _open(self, note: bytes) -> SignedCheckpoint:
        """Verify a checkpoint's signatures. Raises an alarm if it proves a fork or rollback."""
        # The same note comes with a release, to be cosigned, and with the cosignatures of the others.
        if self._opened is None or self._opened[0] != note:
            self._opened = note, self._trust.open(note)
        signed = self._opened[1]
        checkpoint = signed.checkpoint
        known = self._seen.get(checkpoint.size)
        # The log has signed two trees of one size, to show custodians different histories.
        if known is not None and known.root != checkpoint.root:
            self._alarm(FORK, known, signed)
        # Someone has set this custodian's disk back, so that it would cosign another history.
        if self._is_forgotten(signed):
            self._alarm(ROLLBACK, self._last, signed)
        return signed

    def _notice_older_copy(self, vouched: tuple[CosignedNote, ...]) -> None:
        """Keep the evidence if a coordinator shows this custodian, right after its start, that it has cosigned more
        than it knows. That stops nothing: the custodian reads the missing leaves."""
        for each in vouched:
            signed = self._trust.open(each.note)
            if self._is_forgotten(signed):
                evidence = H("keyquorum/v1/ledger-alarm", b"older copy", signed.checkpoint.text())
                now = int(self._clock())
                self._store.keep_evidence(ROLLBACK, evidence, self._last.note, each.note, now, _OLDER_COPY)
                self._read_alarms()

    def _is_forgotten(self, signed: SignedCheckpoint) -> bool:
        """Whether this custodian has cosigned this tree, although it knows only a smaller one."""
        if signed.checkpoint.size <= self._last.size:
            return False
        return self._cosigned_at(signed.note, signed.checkpoint) > self._forgiven

    def _cosigned_at(self, note: SignedNote, checkpoint: Checkpoint) -> int:
        """When this custodian cosigned the checkpoint with both its keys; 0 if it did not. Raises ``SIGNATURE``."""
        lines = [(key, line) for key in self._cosigner.keys if (line := note.signature_of(key)) is not None]
        times = [verify_signature(key, checkpoint, line) for key, line in lines]
        return min(times) if len(times) == len(self._cosigner.keys) else 0

    def _alarm(self, kind: str, known: StoredCheckpoint, shown: SignedCheckpoint) -> None:
        """Store an alarm with both notes, which stops releases. Always raises ``LEDGER_FORK`` or
        ``LEDGER_ROLLBACK``."""
        now = int(self._clock())
        text = known.note.partition(b"\n\n")[0]
        evidence = H("keyquorum/v1/ledger-alarm", kind.encode(), text, shown.checkpoint.text())
        # The log could sign any number of forks, and the admin would have to clear each one.
        is_open = any(each.kind == kind for each in self._open_alarms)
        if not is_open and self._store.raise_alarm(kind, evidence, known.note, shown.encode(), now):
            self._read_alarms()
            self._on_alarm(self._open_alarms[-1])
        theirs = shown.checkpoint
        raise RefusedError(
            Reason.LEDGER_FORK if kind == FORK else Reason.LEDGER_ROLLBACK,
            f"the log forked: it signed two different trees of {theirs.size} entries"
            if kind == FORK
            else "this custodian cosigned a larger tree than the one on its disk: the disk was set back",
            expected=f"size {known.size}, root {known.root.hex()}",
            actual=f"size {theirs.size}, root {theirs.root.hex()}",
            next_step="This custodian has stored an alarm. Its admin must run `keyquorum-custodian ledger alarms`.",
            details={"alarm": kind, "evidence": evidence.hex()},
        )

    def _accept(
        self, old_size: int, proof: tuple[bytes, ...], signed: SignedCheckpoint, note: bytes
    ) -> StoredCheckpoint:
        """Store the checkpoint as the newest one, after checking the proof that it extends the previous one."""
        size, root = signed.checkpoint.size, signed.checkpoint.root
        # The log could drop or change leaves that this custodian has accepted.
        require_extension(self._last.size, self._last.root, old_size, proof, signed.checkpoint)
        if size == self._last.size and self._last.note:
            return self._last
        return self._keep(StoredCheckpoint(size, root, note))

    def _keep(self, seen: StoredCheckpoint) -> StoredCheckpoint:
        """Remember a checkpoint of this custodian's history. Unless it is an earlier one, it becomes the newest."""
        # No backup can hold such a size. All later backups would fail, also after a continuation.
        if seen.size > MAX_INTEGER:
            raise MalformedError(
                Reason.MALFORMED, "bad size in a checkpoint", expected=f"0…{MAX_INTEGER}", actual=str(seen.size)
            )
        if seen.size >= self._last.size:
            self._store.accept(self._name, seen, int(self._clock()))
            self._last = seen
        self._seen[seen.size] = seen
        self._seen.move_to_end(self._last.size)
        if len(self._seen) > _REMEMBERED:
            self._seen.popitem(last=False)
        return seen


class Witness[Reader: Follower = Follower](CheckpointHistory):
    """One custodian's view of the cluster's log, which it cosigns and on which its releases depend.

    - ``max_age``: seconds for which a quorum's cosignatures vouch for the log.
    - ``vouchers``: records until when a commit quorum has vouched for it.
    - ``open_follower``: creates the reader of the log's leaves. It must not call the witness yet.
    - ``may_cosign``: raises an error while this custodian must not cosign. Checkpoints are still accepted then.
    """

    def __init__(
        self,
        trust: LogTrust,
        cosigner: Cosigner,
        store: LedgerStore,
        clock: Callable[[], float],
        *,
        max_age: int,
        vouchers: Vouchers,
        open_follower: Callable[[Witness], Reader],
        may_cosign: Callable[[], None],
        on_alarm: Callable[[StoredAlarm], None] = lambda alarm: None,
    ) -> None:
        super().__init__(trust, cosigner, store, clock, on_alarm)
        self._may_cosign = may_cosign
        self._max_age = max_age
        self._just_started = True
        self._cosigned = b""
        self._published = 0, b""
        self._witnessed_at = 0
        self.vouchers = vouchers
        self.on_vouched: list[Callable[[int, int], None]] = []
        """Functions to call for each tree that a quorum cosigned, with its size and the time of the cosignatures in
        unix seconds."""
        self.follower: Final = open_follower(self)

    @property
    def witnessed_at(self) -> int:
        """Time of the latest known cosignatures of a quorum, in unix seconds; 0 if none came since the start."""
        return self._witnessed_at

    @property
    def decided_at(self) -> int:
        """The time until which enough others have vouched for this view of the log, in unix seconds."""
        return self.vouchers.decided_at

    @property
    def committed_size(self) -> int:
        """The number of leaves that a commit quorum is known to have cosigned. No fork can replace them."""
        return self.vouchers.committed_size(self._last.size)

    @property
    def vouched_until(self) -> Mapping[str, int]:
        """For each other custodian and independent witness, the time until which it has vouched."""
        return self.vouchers.until

    def update(self, update: CheckpointUpdate) -> None:
        """Accept a checkpoint, and a quorum's cosignatures if the update has them. Known data is not verified again.

        Raises:

        - :class:`MalformedError`, ``SIGNATURE_MISSING``, ``SIGNATURE``, ``LEDGER_PROOF``, ``STORAGE``
        - ``LEDGER_ORIGIN``: the checkpoint is from another log
        - ``LEDGER_FORK``, ``LEDGER_ROLLBACK``: this raised an alarm, or an alarm is open
        - ``LEDGER_CONFLICT``: the proof does not start at the newest accepted checkpoint, whose size is in the details
        - ``LEDGER_UNWITNESSED``: the cosignatures in ``cosigned`` are not enough; the checkpoint is still accepted
        """
        cosigned = None
        if update.cosigned and update.cosigned != self._cosigned:
            self.require_quiet()
            # This must happen before the new checkpoint is accepted, to compare it with the stored state until now.
            cosigned = self._open(update.cosigned)
        if self._just_started:
            self._notice_older_copy(update.vouched)
        reached = self.advance(update)
        self._just_started = False
        if update.tail is not None:
            self.follower.follow(update.tail, reached.size, reached.root)
        if cosigned is not None:
            self._take_cosigned(cosigned, update, reached)
        for each in update.vouched:
            self._take_vouched(each, reached)
        if cosigned is not None or update.vouched:
            self.follower.settle()

    def cosign(self, old_size: int, proof: tuple[bytes, ...], note: bytes) -> tuple[NoteSignature, NoteSignature]:
        """C2SP ``add-checkpoint``: accept a checkpoint, and cosign it with both keys.

        Raises the errors of :meth:`update`. Also raises ``LEDGER_CONFLICT`` unless ``old_size`` is the newest accepted
        size.
        """
        # With an old backup, this custodian could cosign a second history.
        self._may_cosign()
        try:
            signed = self._open(note)  # verify known checkpoints too: only those that the log signed are cosigned
        except RefusedError as error:
            if error.reason is Reason.LEDGER_FORK and old_size != self._last.size:
                raise conflict(self._last.size, f"a proof from {old_size}") from None  # as C2SP requires
            raise
        self.require_quiet()  # after that, so that a fork gets the same answer each time
        self._accept(old_size, proof, signed, note)
        # The coordinator could have a change cosigned, and so decided, that this custodian does not obey yet.
        self.follower.require_complete()
        return self._cosigner.cosign(signed.checkpoint, int(self._clock()))

    def published(self, origin_sha256: str) -> bytes:
        """The ``checkpoint`` of C2SP tlog-witness: the newest accepted one, cosigned with both keys. It can be up to a
        minute old.

        Raises ``NOT_FOUND`` for another log or before the first checkpoint, and the errors of :meth:`cosign`.
        """
        if not self._last.note or origin_sha256 != origin_digest(self._trust.log.origin):
            raise StateError(Reason.NOT_FOUND, "this witness has not cosigned a checkpoint of this log")
        self._may_cosign()
        self.follower.require_complete()
        self.require_quiet()
        now = int(self._clock())
        if not 0 <= now - self._published[0] < _PUBLISHED_SECONDS:
            signed = self._open(self._last.note)
            lines = self._cosigner.cosign(signed.checkpoint, now)
            self._published = now, bare(signed).with_signatures(*lines).encode()
        return self._published[1]

    def newest(self, log: str) -> bytes:
        """The newest accepted checkpoint of a log, for a coordinator that may have an older one. Empty without one.

        ``log`` is the log's name in the keystore. The checkpoint of the roster's log has this custodian's cosignature,
        unless the custodian must not cosign now.
        """
        if log != self._name or not self._last.note:
            known = self._store.newest(log)
            return known.note if known is not None else b""
        signed = self._trust.open(self._last.note)
        try:
            self._may_cosign()
            self.follower.require_complete()
            self.require_quiet()
        except KeyquorumError:
            return bare(signed).encode()
        return bare(signed).with_signatures(*self._cosigner.cosign(signed.checkpoint, int(self._clock()))).encode()

    def serve(self, update: CheckpointUpdate, *, cosign: bool) -> tuple[NoteSignature, ...]:
        """:meth:`update`. If ``cosign`` is true, also returns both cosignatures on the checkpoint.

        Raises the errors of :meth:`update`, and ``LEDGER_CONFLICT`` to cosign a checkpoint that is older than the
        newest one.
        """
        self.update(update)
        if not cosign:
            return ()
        self._may_cosign()
        self.follower.require_complete()
        checkpoint = self._open(update.checkpoint).checkpoint
        # With a new cosignature, a coordinator could show an old tree as the present one.
        if checkpoint.size < self._last.size:
            raise conflict(self._last.size, f"a tree of {checkpoint.size}")
        return self._cosigner.cosign(checkpoint, int(self._clock()))

    def require_shown(self, leaf_hash: bytes, inclusion: Inclusion) -> None:
        """Check that the log contains ``leaf_hash``, and that others vouched for the log recently (guarantee G3).

        A quorum must have cosigned it in the last ``max_age`` seconds, and a commit quorum in the last
        ``max_decision_age`` seconds. Raises ``LEDGER_ORIGIN``, ``LEDGER_FORK``, ``LEDGER_CONFLICT`` (this custodian has
        not accepted the tree), ``LEDGER_PROOF``, ``LEDGER_UNWITNESSED``.
        """
        # After a proven fork, a proof of inclusion shows nothing.
        self.require_quiet()
        # A coordinator could ask for a release that no auditor will see.
        self.require_included(leaf_hash, inclusion)
        # It could withhold a revocation that is in the tree.
        self.follower.require_complete()
        now = int(self._clock())
        age = now - self._witnessed_at
        # It could cut this custodian off, and show it a history of its own. A time in the future means that the clock
        # was set back.
        if not -CLOCK_SKEW <= age <= self._max_age:
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED,
                "no quorum of custodians has cosigned the ledger recently",
                expected=f"cosignatures of the last {duration(self._max_age)} by {self._trust.quorum.words()}",
                actual=f"cosignatures that are {duration(age)} old"
                if self._witnessed_at
                else "no cosignatures since this custodian started",
                next_step="Check that a quorum of custodians is running. The coordinator then collects cosignatures.",
            )
        # Two quorums without a common honest custodian could each follow their own history.
        self.vouchers.require(now)

    @override
    def _has_leaves_for(self, update: CheckpointUpdate, size: int, root: bytes) -> bool:
        return self.follower.root_of(size, update.tail) == root

    @override
    def _keep(self, seen: StoredCheckpoint) -> StoredCheckpoint:
        size_before = self._last.size
        super()._keep(seen)
        if seen.size >= size_before:
            self.vouchers.grew(size_before, int(self._clock()))
        return seen

    def _take_cosigned(self, cosigned: SignedCheckpoint, update: CheckpointUpdate, reached: StoredCheckpoint) -> None:
        """Check and record a quorum's cosignatures on an earlier checkpoint of this custodian's history."""
        now = int(self._clock())
        seen = self._take(cosigned, update.cosigned_proof, reached, now)
        try:
            vouched = self._trust.judge(cosigned, seen, now=now, oldest=now - self._max_age)
        except RefusedError as error:
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED, error.message, expected=error.expected, actual=error.actual
            ) from None
        self._cosigned = update.cosigned
        # A cosignature with a later date must not vouch for longer.
        vouched_at = min(vouched.quorum_time, now)
        self._witnessed_at = max(self._witnessed_at, vouched_at)
        for hear in self.on_vouched:
            hear(cosigned.checkpoint.size, vouched_at)

    def _take_vouched(self, vouched: CosignedNote, reached: StoredCheckpoint) -> None:
        self._take(self._open(vouched.note), vouched.proof, reached, int(self._clock()))

    def _take(
        self, cosigned: SignedCheckpoint, proof: tuple[bytes, ...], reached: StoredCheckpoint, now: int
    ) -> Cosigners:
        """The signers of a cosigned checkpoint, after checking that it is part of this custodian's history. Raises
        ``SIGNATURE``, ``LEDGER_PROOF``."""
        checkpoint = cosigned.checkpoint
        known = self._seen.get(checkpoint.size)
        if known is None:
            # A coordinator could bring fresh cosignatures from another fork.
            verify_consistency(checkpoint.size, checkpoint.root, reached.size, reached.root, proof)
        elif known.root != checkpoint.root:  # the update itself has another root for this size
            self._alarm(FORK, known, cosigned)
        seen = self._trust.look(cosigned, now=now, oldest=now - self._max_age)
        self.vouchers.take({**seen.stale, **seen.current}, checkpoint.size, self._last.size, now)
        return seen


def _damaged(actual: str) -> UnavailableError:
    return UnavailableError(
        Reason.STORAGE,
        "the ledger checkpoint in the keystore is not from the log that the roster names",
        expected="a checkpoint that this log signed",
        actual=actual,
        next_step="Restore the keystore from a backup.",
    )

"""Decides which version of an operators' document is in force, and which others also restrict (docs/spec/bulletin.md).

Invariants:

- A version is accepted from one of two sources: the ledger, or a *pin*, which is a document that this custodian's admin
  has installed. Both need the operators' signatures, and a higher version than the last accepted one.
- A change restricts as soon as it is in the ledger. It permits something only once it is committed and accepted.
- A pin overrides only the changes on which it was based. Every later change restricts in addition to the pin.
- Revocations accumulate: an entry applies until the custodian accepts the list that reinstates its subject.
- A version's validity period is enforced only once it is accepted or committed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any, NamedTuple

from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_core.operators.bulletin import Bulletin, BulletinKind, check_cluster_id
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_core.times import between, moment


class DocumentSource(Enum):
    """The party that vouches for a document, in addition to its signers."""

    PIN = auto()
    """This custodian's admin."""
    LEDGER = auto()
    """The ledger, in which it is a valid change."""


@dataclass(frozen=True, slots=True)
class Operators:
    """The operators who may sign rosters and ceremony plans. A roster needs signatures of ``threshold`` of them."""

    threshold: int
    identities: Mapping[str, PublicIdentity]


@dataclass(frozen=True, slots=True)
class Accepted[T]:
    """A version of a document. ``value`` is its parsed body."""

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


class Pin(NamedTuple):
    """The digest of the last document that the admin has installed, and those of the changes that it overrides."""

    digest: str = ""
    bases: tuple[str, ...] = ()


_IsOlder = Callable[[Accepted[object], Sequence[str]], bool]


@dataclass(slots=True)
class Versions:
    """What this custodian knows of one kind of document. ``signers`` must sign it, and ``path`` appears in messages."""

    kind: BulletinKind[object]
    signers: Operators
    path: str = ""

    # These fields describe what the custodian has accepted.
    version: int = 0
    digest: str = ""
    is_change: bool = False
    """Whether the last accepted version has a cluster id."""
    accepted: Accepted[Any] | None = None
    """The last accepted version, if its signatures are still valid."""
    last: Accepted[Any] | None = None
    """The last accepted version, if it can be parsed."""
    fallen: KeyquorumError | None = None
    """The reason why its signatures are no longer valid."""
    pin: Pin = Pin()  # noqa: RUF009 - it is immutable
    early: str = ""
    """The digest of the last change that was accepted before it was committed. That happens only after a restore."""

    # These fields describe what the ledger contains.
    expected: Sequence[Accepted[Any]] = ()
    """The newest valid change, the changes retained from lost logs, pending revocations, and the committed change."""
    upcoming: Sequence[Accepted[Any]] = ()
    """The changes in ``expected`` that are neither accepted nor overridden by a pin."""
    committed_digest: str = ""
    """The digest of the committed change."""
    replaced: int = 0
    """The highest version that the operators have replaced without naming this custodian."""
    next_signers: Operators | None = None
    """The operators who must sign under a committed roster that is not installed yet."""
    is_older: _IsOlder = lambda *_: False
    """Says whether the ledger shows a change as one of these bases, or as an earlier change."""
    skipped: Callable[[int, int], Iterable[Accepted[object]]] = lambda *_: ()
    """Returns the committed changes between two versions, in the ledger's order."""

    @property
    def is_pinned(self) -> bool:
        return bool(self.digest) and self.pin.digest == self.digest

    @property
    def committed_upcoming(self) -> Accepted[Any] | None:
        return next((change for change in self.upcoming if change.digest == self.committed_digest), None)

    @property
    def committed_successor(self) -> Accepted[Any] | None:
        committed = self.committed_upcoming
        return committed if committed is not None and committed.version > self.version else None

    def in_force(self, now: int) -> Accepted[Any] | None:
        """Return the accepted version, or None if there never was one.

        Raises :class:`RefusedError` if it permits nothing now: ``EXPIRED``, ``NOT_YET_VALID``, ``SIGNATURE…``,
        ``POLICY`` or ``LEDGER_UNWITNESSED``.
        """
        self.require_unended(now)
        held = self.accepted
        if held is None:
            if self.fallen is not None:
                raise self.fallen
            return None
        # The coordinator could let a removed custodian return, and withhold the policy that names it again.
        if held.version <= self.replaced:
            raise RefusedError(
                Reason.POLICY,
                f"this custodian's {held.kind} (version {held.version}) was replaced for a roster without it",
                next_step="Ask the operators for a version that names this custodian: `keyquorum cluster apply`.",
            )
        # The coordinator could show a withheld change in a false log. No committed change would then restrict it.
        if self.is_change and not self.committed_digest and self.early == self.digest:
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED,
                f"this custodian got its {held.kind} after a restore, and the ledger has not committed it",
                next_step=f"If this lasts, ask the operators to sign a version above {held.version}.",
            )
        if self.next_signers is not None:
            self._require_signed(held, self.next_signers)
        if not held.issued_at <= now < held.expires_at:
            early = now < held.issued_at
            raise RefusedError(
                Reason.NOT_YET_VALID if early else Reason.EXPIRED,
                f"this custodian's {held.kind} (version {held.version}) {'is not yet valid' if early else 'expired'}",
                expected=f"a time {between(held.issued_at, held.expires_at)}",
                actual=moment(now),
                next_step="Check the clock of this machine." if early else "Ask the operators to sign a new version.",
            )
        return held

    def require_unended(self, now: int) -> None:
        """Raises :class:`RefusedError` (``EXPIRED``) if a committed later version waits, and has expired."""
        committed = self.committed_successor if self.upcoming else None
        # The coordinator could go on with the custodians whose review is late, after all others have stopped.
        if committed is not None and now >= committed.expires_at:
            raise RefusedError(
                Reason.EXPIRED,
                f"the ledger's {committed.kind} (version {committed.version}) expired",
                expected=f"a time before {moment(committed.expires_at)}",
                next_step="Ask the operators to sign a new version.",
            )

    def _require_signed(self, document: Accepted[object], by: Operators) -> None:
        remaining = [name for name in document.signers if self.signers.identities[name] in by.identities.values()]
        # What removed operators have signed could stay in use at the custodians whose review is late.
        if len(remaining) < by.threshold:
            raise RefusedError(
                Reason.SIGNATURE_MISSING,
                f"too few operators of the ledger's roster have signed this custodian's {document.kind}",
                expected=by.threshold,
                actual=len(remaining),
                next_step="This custodian's admin must install that roster, and its operators must sign the document.",
            )

    def missing(self) -> StateError:
        """Return the error for a required document that never came."""
        step = f"Put it at {self.path}, or run `keyquorum-custodian install`."
        if self.kind.name in ("reference-values", "inventory"):
            step = (
                "Only workers need it. Operators add `workers` and `evidence` to cluster.yaml, and apply it."
                " If they have signed it already, the admin runs `keyquorum-custodian review` or `install`."
            )
        return StateError(
            Reason.NOT_FOUND,
            f"this custodian has accepted no {self.kind.name}",
            expected=f"a document signed by {self.signers.threshold} of the operators",
            next_step=step,
        )

    # -- the ledger's changes ------------------------------------------------------------------------------------------

    def expect(self, changes: Sequence[Accepted[object]], is_older: _IsOlder) -> None:
        """Note the changes that restrict. They are not stored, so a fork has no lasting effect."""
        self.expected = changes
        self.is_older = is_older
        self.upcoming = [change for change in changes if change.digest != self.digest]  # also if the next line fails
        self.upcoming = [change for change in self.upcoming if not self._is_overridden(change)]

    def _is_overridden(self, change: Accepted[object]) -> bool:
        pinned = self.accepted
        if pinned is None or pinned.version <= change.version or pinned.issued_at < change.issued_at:
            return False
        # After a restore, the coordinator can bring a change that the ledger has refused.
        if not self.is_pinned:
            return False
        # One operator could draft a later change with an old version and date, so that it never restricts here.
        if not self.is_older(change, self.pin.bases):
            return False
        # The coordinator could have shown its signers an old list of revocations.
        try:
            self.kind.follows(change.value, pinned.value)
        except RefusedError:
            return False
        return True

    # -- a new version -------------------------------------------------------------------------------------------------

    def check_next(
        self,
        bulletin: Bulletin,
        new: Accepted[object],
        source: DocumentSource,
        cluster_id: str,
        now: int,
        *,
        early: bool,
    ) -> None:
        """Check a verified version that is not lower than the accepted one. Raises :class:`RefusedError`."""
        if new.digest != self.digest:  # otherwise new operators have signed what this custodian had accepted
            self._check_origin(bulletin, source, cluster_id)
        # A committed change replaces its predecessor even if it has expired since.
        is_committed = source is DocumentSource.LEDGER and not early
        bulletin.check_time(min(now, bulletin.expires_at - 1) if is_committed else now)
        if self.last is not None and new.version != self.version:
            self._require_follows(self.last, new)

    def take(self, new: Accepted[object], *, is_change: bool) -> None:
        """Accept a version that has passed :meth:`check_next`, and is stored."""
        self.version = new.version
        self.digest = new.digest
        self.is_change = is_change
        self.accepted = self.last = new
        self.fallen = None
        self.expect(self.expected, self.is_older)

    def _check_origin(self, bulletin: Bulletin, source: DocumentSource, cluster_id: str) -> None:
        """Check that a new version was signed for this cluster, by operators who knew what it replaces."""
        # Documents from before the migration have no id. Only this custodian's admin can vouch that they are ours.
        if source is DocumentSource.PIN and not bulletin.cluster_id:
            return
        check_cluster_id(bulletin, cluster_id)
        # Revocations are urgent, and cannot drop an entry unseen. Without a predecessor, the signers saw everything.
        if source is DocumentSource.LEDGER or self.kind is REVOCATIONS or not (bulletin.replaces and self.is_change):
            return
        # Its signers may have seen only the difference to an old version, and so undo a change that they never saw.
        newest = [change.digest for change in self.expected[:1]]
        if bulletin.replaces not in (self.digest, *newest) and bulletin.digest not in newest:
            raise RefusedError(
                Reason.ROLLBACK,
                f"{bulletin.name} replaces another version than the one that this custodian has",
                expected=f"a change of version {self.version}, {self.digest}",
                actual=f"a change of {bulletin.replaces}",
                next_step="Install the versions in between first. If there are none, ask the operators to sign again.",
            )

    def _require_follows(self, last: Accepted[object], new: Accepted[object]) -> None:
        """Check that ``new`` follows ``last``, either directly or step by step along the ledger's committed changes.

        A list need not repeat a reinstatement, so the reason why an entry is gone may be only in a list that this
        custodian has skipped.
        """
        try:
            self.kind.follows(last.value, new.value)
        except RefusedError:
            last = replace(last, version=self.version)
            for skipped in self.skipped(self.version, new.version):
                if skipped.version > last.version:
                    with contextlib.suppress(RefusedError):
                        self.kind.follows(last.value, skipped.value)
                        last = skipped
            self.kind.follows(last.value, new.value)

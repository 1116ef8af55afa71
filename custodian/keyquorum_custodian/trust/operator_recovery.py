"""One custodian's part in naming new operators, after the cluster's operators lost their keys.

There are three steps:

1. The custodian's own operator announces a roster with new operators.
2. During the waiting period, the custodian shows the announcement in its status and to every coordinator.
3. After the waiting period, the custodian can sign the roster, if it would know of one that the operators have signed.

A custodian has only one announcement at a time. It ends if the present operators sign a new roster, because the
announced roster then no longer follows the current one. The rules for the roster itself are in
:mod:`keyquorum_core.operators.recovery`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.ledger.log_keys import log_name
from keyquorum_core.operators.recovery import WAITING_SECONDS, differences, open_recovery
from keyquorum_core.operators.roster import MAX_ROSTER, Roster, peek_roster, sign_roster
from keyquorum_core.policy.decision_point import SteadyTime
from keyquorum_core.times import moment
from keyquorum_custodian.keystore.database import number
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges

_TABLE: Final = "operator_recoveries"


@dataclass(frozen=True, slots=True)
class Announcement:
    """A roster with new operators, and the differences to the present one, one per line. Times are in unix seconds, and
    0 before the event."""

    roster: Roster
    differences: tuple[str, ...]
    announced_at: int = 0
    signed_at: int = 0
    number: int = 0

    @property
    def signable_at(self) -> int:
        """When the waiting period ends; 0 before it has begun."""
        return self.announced_at + WAITING_SECONDS if self.announced_at else 0


class OperatorRecovery:
    """One custodian's announcement of new operators. Used from the keystore's thread. ``time`` never goes back.

    ``require_current`` gets the time, and raises unless this custodian would know of a decided roster.
    """

    def __init__(self, keystore: Keystore, time: SteadyTime, require_current: Callable[[int], None]) -> None:
        self._require_current = require_current
        self._keystore = keystore
        self._time = time
        self._open = self._read()

    @property
    def announced(self) -> Announcement | None:
        """The announcement in force, or None. Its roster must follow the present one, and it must not be cancelled."""
        return self._open

    def warnings(self) -> list[str]:
        """The warning about an announcement, for everyone who looks at this custodian's status."""
        found = self._open
        if found is None:
            return []
        names = ", ".join(each.name for each in found.roster.operators)
        return [
            f"NEW OPERATORS ANNOUNCED on {moment(found.announced_at)}: {names}. This custodian"
            f" {'signed' if found.signed_at else 'may sign'} for them from {moment(found.signable_at)} on; see"
            " `keyquorum-custodian operators show`."
        ]

    def compare(self, envelope: bytes) -> Announcement:
        """Show what a roster with new operators would change. Stores nothing.

        Raises the errors of :func:`open_recovery`, and ``ROSTER`` if the present roster does not have this custodian's
        identity.
        """
        current = self._current()
        mine = self._keystore.identity().public
        if current.custodian(self._keystore.custodian_id).identity != mine:
            raise RefusedError(
                Reason.ROSTER,
                "this custodian's signature does not count: the present roster has another identity for its id",
                expected=current.custodian(self._keystore.custodian_id).identity.fingerprint,
                actual=mine.fingerprint,
            )
        self._require_no_veto(current)
        following = open_recovery(envelope, current, self._time.check())
        return Announcement(following, (*differences(current, following), *self._signed_before(following)))

    def announce(self, envelope: bytes) -> Announcement:
        """Announce a roster, and begin the waiting period. Announcing the same roster again changes nothing.

        Raises the errors of :meth:`compare`, ``EXISTS`` if another roster is announced, and ``STORAGE``.
        """
        found = self.compare(envelope)
        if self._open is not None:
            if self._open.roster.digest == found.roster.digest:
                return self._open
            raise StateError(
                Reason.EXISTS,
                "this custodian has already announced another roster with new operators",
                expected=self._open.roster.digest,
                actual=found.roster.digest,
                next_step="Agree on one roster with the other custodians. To withdraw the announced one, run"
                " `keyquorum-custodian operators cancel`.",
            )
        now = self._time.now()
        with self._keystore.transaction():
            self._keystore.change(
                "INSERT INTO operator_recoveries (announced_at, sealed) VALUES (?, ?)",
                now,
                self._keystore.seal_row(found.roster.payload(), _TABLE, str(now)),
            )
        self._open = self._read()
        return self._open or found

    def sign(self, envelope: bytes) -> bytes:
        """Add this custodian's signature to the envelope, and keep the other signatures. This can be repeated.

        Raises ``APPROVAL`` unless exactly this roster is announced, ``STATE`` before the end of the waiting period or
        if the clock was set back, ``EXPIRED``, ``ROSTER``, ``STORAGE``, and the errors of ``require_current``.
        """
        found, digest = self._open, peek_roster(envelope).digest
        if found is None or found.roster.digest != digest:
            raise StateError(
                Reason.APPROVAL,
                "this custodian's admin has not announced this roster",
                expected=found.roster.digest if found is not None else "an announced roster",
                actual=digest,
                next_step="Run `keyquorum-custodian operators announce` first. This begins the waiting period.",
            )
        self._require_no_veto(self._current())
        now = self._time.check()
        if now < found.signable_at:
            raise StateError(
                Reason.STATE,
                "the waiting period is not over yet",
                expected=f"{moment(found.signable_at)} or later",
                actual=moment(now),
                next_step="Wait until then. The announcement ends early if the present operators sign another roster.",
            )
        if now >= found.roster.expires_at:
            raise RefusedError(
                Reason.EXPIRED,
                "the announced roster has expired",
                expected=f"before {moment(found.roster.expires_at)}",
                actual=moment(now),
                next_step="Cancel the announcement, and announce a new roster.",
            )
        # The coordinator could cut this custodian off from the roster with which the operators stop the recovery.
        self._require_current(now)
        with self._keystore.transaction():  # before the signature leaves
            self._keystore.change(
                "UPDATE operator_recoveries SET signed_at = ? WHERE number = ? AND signed_at IS NULL", now, found.number
            )
        self._open = self._read()
        signed = sign_roster(found.roster, [self._keystore.identity()])
        return merge([envelope, signed], "roster", max_bytes=2 * MAX_ROSTER)

    def _require_no_veto(self, current: Roster) -> None:
        current.require_migrated()
        newest = LedgerChanges(self._keystore, log_name(current.log_key), current).roster
        # The present operators have signed it, so they have not lost their keys.
        if newest is not None and newest.version > current.version:
            raise RefusedError(
                Reason.ROSTER,
                f"the ledger has roster {newest.version}, which this custodian has not installed",
                next_step="Install it. If new operators are still needed, their roster must follow that one.",
            )

    def cancel(self) -> Announcement:
        """Withdraw the announcement. A signature that this custodian already gave stays valid.

        Raises ``NOT_FOUND`` if nothing is announced, and ``STORAGE``.
        """
        found = self._open
        if found is None:
            raise StateError(Reason.NOT_FOUND, "this custodian has announced no new operators")
        with self._keystore.transaction():
            self._keystore.change(
                "UPDATE operator_recoveries SET cancelled_at = ? WHERE number = ?", self._time.now(), found.number
            )
        self._open = None
        return found

    # -- inside ----------------------------------------------------------------------------------------------------

    def _current(self) -> Roster:
        newest = self._keystore.newest_roster()
        if newest is None:
            raise StateError(
                Reason.STATE,
                "this custodian never had a roster",
                next_step="Only custodians of the present roster can sign for new operators.",
            )
        return Roster.parse(newest[2])

    def _read(self) -> Announcement | None:
        rows = self._keystore.select(
            "SELECT sealed, announced_at, coalesce(signed_at, 0), number FROM operator_recoveries"
            " WHERE cancelled_at IS NULL ORDER BY number DESC LIMIT 1"
        )
        if not rows:
            return None
        current, roster = self._current(), self._roster(*rows[0][:2])
        if roster.previous != current.digest:
            return None
        return Announcement(roster, tuple(differences(current, roster)), *map(number, rows[0][1:]))

    def _roster(self, sealed: object, announced_at: object) -> Roster:
        return Roster.parse(self._keystore.unseal_row(sealed, _TABLE, str(announced_at)))

    def _signed_before(self, following: Roster) -> list[str]:
        """Warnings about other successors of the same roster that this custodian signed: they could also come into
        force."""
        rows = self._keystore.select("SELECT sealed, announced_at FROM operator_recoveries WHERE signed_at IS NOT NULL")
        return [
            f"! this custodian also signed {each.digest}, which can still come into force if enough others sign it"
            for each in (self._roster(*row) for row in rows)
            if each.previous == following.previous and each.digest != following.digest
        ]

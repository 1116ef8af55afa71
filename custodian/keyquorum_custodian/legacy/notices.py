"""Data notices in a cluster without a minimum cluster version (docs/spec/data-notice.md).

The owner sends each notice to every custodian, which answers with a signed receipt.
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.ceremony.plan import MAX_SKIPPED, CeremonyPlan
from keyquorum_core.ceremony.states import PLAN_LIFETIME, PLAN_SKEW, CeremonyKind, CeremonyState
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.job.data_notice import (
    POSTPONE,
    DataNotice,
)
from keyquorum_core.legacy.signed_notices import read_notice, sign_receipt
from keyquorum_custodian.decide.records import DESTROYED
from keyquorum_custodian.keystore.database import number
from keyquorum_custodian.trust.data_notices import DataNotices

_MAX_FILES: Final = 100_000
"""Files of one owner under one key. They include files that are no longer registered, until the epoch is destroyed."""


class OlderNotices(DataNotices):
    def keep(self, envelope: bytes) -> bytes:
        """Store a notice, and return this custodian's signed receipt. Repeating it changes nothing.

        Raises :class:`MalformedError`, and :class:`RefusedError` or :class:`StateError`: ``UNKNOWN_OWNER``,
        ``SIGNATURE…``, ``REVOKED``, ``NOT_YET_VALID``, ``UNKNOWN_KEY``, ``KEY_STATE`` (the epoch is destroyed) and
        ``QUOTA``.
        """
        unverified, notice = read_notice(envelope)
        owner = self._control.identity(notice.owner)
        unverified.open(owner, DataNotice.NAME)
        self._withdrawn.current().require_standing("owner", owner.fingerprint)
        notice.check_time(int(self._clock()))
        self._check_epoch(notice)
        with self._keystore.transaction():
            if notice.change == POSTPONE:
                self._set(notice, notice.owner, ["until"], notice.until)
            else:
                self._store_files(notice, notice.owner)
            if notice.files:
                self._check_quota(notice)  # a refusal undoes the transaction
        return sign_receipt(notice, self._me, self._identity)

    def _check_epoch(self, notice: DataNotice) -> None:
        newest = self._keystore.newest_epoch(notice.key_id)
        # This custodian may have missed the newest epochs.
        if notice.cluster != self._cluster or newest is None or notice.epoch > newest.epoch + MAX_SKIPPED:
            raise RefusedError(
                Reason.UNKNOWN_KEY,
                "the data notice is about a key or epoch that this custodian does not know",
                expected=f"a key of cluster {self._cluster}",
                actual=f"{notice.key_id} epoch {notice.epoch} of cluster {notice.cluster}",
            )
        row = self._keystore.epoch(notice.key_id, notice.epoch)
        if (row is not None and row.state == DESTROYED) or self._has_consented(notice):
            raise StateError(
                Reason.KEY_STATE,
                f"it is too late for a data notice: key {notice.key_id} epoch {notice.epoch} is being destroyed",
                expected="an epoch that is active or retired",
                actual="destroyed, or this custodian has agreed to it",
                next_step="Rewrap the files at once: keyquorum data rewrap FILE",
            )

    def _has_consented(self, notice: DataNotice) -> bool:
        """Whether this custodian has agreed to destroy the epoch, and the others may still erase it for that reason."""
        oldest = int(self._clock()) - PLAN_LIFETIME - PLAN_SKEW
        return any(
            row.kind is CeremonyKind.DESTROY
            # A cancellation does not take the signed consent back.
            and (row.cancelled_from or row.state) in (CeremonyState.PROPOSED, CeremonyState.ERASED)
            and CeremonyPlan.parse(row.plan).created_at >= oldest
            for row in self._keystore.ceremonies_of(notice.key_id, notice.epoch)
        )

    def _check_quota(self, notice: DataNotice) -> None:
        query = "SELECT count(*) FROM data_notices WHERE key_id = ? AND owner = ? AND length(subject) = 64"
        known = number(self._keystore.select(query, notice.key_id, notice.owner)[0][0])
        if known > _MAX_FILES:
            raise RefusedError(
                Reason.QUOTA,
                f"owner {notice.owner} has registered too many files under key {notice.key_id}",
                expected=f"at most {_MAX_FILES}",
                actual=known,
                next_step="The epoch stays while any file is registered. To keep it for the others, ask for a date with"
                " `keyquorum data postpone`.",
            )

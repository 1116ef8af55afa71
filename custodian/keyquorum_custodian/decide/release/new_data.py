"""Decides whether this custodian endorses an epoch's sealing key for new data (docs/spec/data-set.md).

Invariant: new data is sealed only to the newest epoch of a key that is not a canary, and whose seeds only the present
custodians hold. An epoch with a previous quorum rule is still endorsed for a week. This custodian must have read the
whole ledger recently.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from keyquorum_core.datasets.sealing_key import SHORTEST_SECONDS, require_sealable
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.previous_rules import previous_rules
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_core.quorum import Quorum
from keyquorum_custodian.decide.permits import EndorsementPermit
from keyquorum_custodian.decide.records import EpochWithSeeds
from keyquorum_custodian.decide.release.checks import Checks
from keyquorum_custodian.decide.views import ChangeLog

_LONGEST: Final = 366 * 86400
_WITHOUT_SCHEDULE: Final = 30 * 86400


def for_new_data(checks: Checks, key_id: str, number: int, now: int) -> EpochWithSeeds:
    """Return the epoch, or raise an error unless new data may be sealed to it."""
    checks.own.restored.require_proved()
    checks.own.require_current(now)  # the epoch could have been retired
    checks.require_roster(now)  # the next roster could remove a holder of the seeds
    checks.own.restored.require_served(key_id, number)
    epoch = checks.own.epochs.active(key_id, number)
    # A canary's sealing key would have the right fingerprint, and the coordinator may erase a canary at any time.
    if epoch.policy.canary:
        raise RefusedError(Reason.CANARY, "no data can be sealed to a canary key", next_step="Use another key.")
    epoch.require_active()
    # An owner who seals with a fingerprint does not ask which epoch is the newest.
    checks.own.require_confirmed(epoch)
    return epoch


def permit_endorsement(checks: Checks, epoch: EpochWithSeeds, certified: Quorum, now: int) -> EndorsementPermit:
    """Issue the permit for an endorsement.

    ``certified`` is the quorum rule in the epoch's certificate. Raises the errors of :func:`for_new_data`, and
    ``QUORUM_RULE``.
    """
    for_new_data(checks, epoch.key_id, epoch.epoch, now)
    sources = checks.control.sources
    require_sealable(certified, epoch.suite)
    not_after = _end_date(epoch, now)
    for roster in sources.roster_views().each(lambda view: view.roster):
        if roster.quorum_of() == certified:
            continue
        previous = previous_rules(roster, partial(_roster_in, sources.log), now).get(certified)
        # New data could be sealed to seeds that a removed custodian has.
        if previous is None:
            raise RefusedError(
                Reason.QUORUM_RULE,
                "the key has another committee or quorum rule than the roster",
                next_step=f"Ask an operator to renew the key: keyquorum key rotate {epoch.key_id} --fresh",
            )
        not_after = min(not_after, previous.until)
    return EndorsementPermit(epoch, not_after)


def _roster_in(log: ChangeLog, digest: str) -> Roster | None:
    return None if log.index_of(digest) is None else peek_roster(log.content(digest))


def _end_date(epoch: EpochWithSeeds, now: int) -> int:
    """Return until when data may be sealed to an epoch.

    Its policy keeps it that long even if it is retired now, unless it keeps epochs for less than an hour. Without a
    schedule, the date only limits how long data can be sealed to seeds that a rotation has replaced.
    """
    retention = epoch.policy.retain_seconds
    return now + (_WITHOUT_SCHEDULE if retention is None else min(max(retention, SHORTEST_SECONDS), _LONGEST))

"""The time for this custodian's policies, and their warnings. :mod:`keyquorum_custodian.decide.release.policy` decides.

The time is the latest that this custodian's clock has ever shown. It is saved in the keystore.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from keyquorum_core.errors import StateError
from keyquorum_core.policy.bundle import EXPORT, SANCTIONS, policy_kind
from keyquorum_core.policy.decision_point import SteadyTime
from keyquorum_core.policy.facts import DecidingRole, QuorumFacts
from keyquorum_core.policy.lists import warnings_of_unread
from keyquorum_core.times import moment
from keyquorum_custodian.decide.release.policy import Policies
from keyquorum_custodian.decide.views import Sources
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.trust.bulletins import Bulletins

POLICY_KINDS: Final = ("export-list", "policy", "sanctions-list")
"""The kinds of bulletin that the signers in ``policy_signers`` sign, not the cluster's operators."""
_SAVE_SECONDS: Final = 60


class RetainedTime(SteadyTime):
    """A clock that never goes back, even after a restart. :meth:`save` is called about once a second."""

    def __init__(self, clock: Callable[[], float], keystore: Keystore) -> None:
        SteadyTime.__init__(self, clock, keystore.highest_time())
        self._keystore = keystore
        self._saved = self.highest

    def save(self) -> None:
        """Save the time to the keystore, at most once a minute. Raises ``STORAGE``; the next call then tries again."""
        now = self.now()
        if now >= self._saved + _SAVE_SECONDS:
            self._keystore.save_highest_time(now)
            self._saved = now


class CustodianPolicy(Policies):
    """Use it from one thread only."""

    def __init__(
        self, role: DecidingRole, quorum: QuorumFacts, sources: Sources, bulletins: Bulletins, time: RetainedTime
    ) -> None:
        Policies.__init__(self, role, quorum, sources, time)
        self._bulletins = bulletins
        self._kept_time = time

    def clock_problem(self) -> str:
        """Why the clock stops all releases, and the cure. Empty if it does not."""
        try:
            self._kept_time.check()
        except StateError:
            return (
                f"ITS CLOCK WAS SET BACK: it has shown {moment(self._kept_time.highest)} before. If it is wrong now,"
                " correct it. Otherwise stop the custodian, and run: keyquorum-custodian forget-time --dir DIR"
            )
        return ""

    def warnings(self) -> list[str]:
        """One for each accepted list that the accepted policy does not read."""
        policy = self._bulletins.accepted(policy_kind(self.role))
        accepted = [kind.name for kind in (EXPORT, SANCTIONS) if self._bulletins.accepted(kind) is not None]
        return [] if policy is None else warnings_of_unread(accepted, policy.value.lists)

    def flush(self) -> None:
        """Write the data that need not be on the disk before an answer. Raises ``STORAGE``."""
        self._kept_time.save()

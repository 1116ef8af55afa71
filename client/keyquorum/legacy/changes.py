"""The ledger of a cluster without a minimum cluster version has no changes: no transfer, no delegation and no
erasure."""

from __future__ import annotations

from collections.abc import Iterable

from keyquorum.cluster.changes import ClusterChanges, Reading
from keyquorum_core.changes.agreement import LedgerStatements, StatedChange
from keyquorum_core.changes.statement import Question
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import Reason, RefusedError


class _NoStatements(LedgerStatements):
    """Each topic is empty. On everything else, no quorum agrees."""

    def newest(self, topic: Topic) -> StatedChange:
        return StatedChange("", "")

    def committed(self, topic: Topic) -> StatedChange:
        return StatedChange("", "")

    def fingerprint_of(self, name: str) -> str:
        raise RefusedError(
            Reason.ROSTER,
            f"custodians do not state the identity of {name}, because the roster sets no minimum cluster version",
            next_step=f"Ask the operators to raise it. For a grant, you can give {name}'s public key file with"
            " --identity. If the cluster still runs release 0.2, it accepts only grants made with --legacy.",
        )


class NoChanges(ClusterChanges):
    """Answers without a call. It refuses to enter a change."""

    async def read(self, topics: Iterable[Topic], *, contents: bool = False) -> Reading:
        return Reading(self._nothing(), {})

    async def about_keys(
        self, topics: Iterable[Topic], changes: Iterable[str], keys: Iterable[str], *, quorum_only: bool = False
    ) -> LedgerStatements:
        return self._nothing()

    async def about_subject(self, subject: str) -> LedgerStatements:
        return self._nothing()

    async def about_owner(self, name: str) -> Reading:
        return Reading(self._nothing(), {})

    def _nothing(self) -> LedgerStatements:
        return _NoStatements(self._profile.roster, Question("0" * 32), {}, {})

    def _question(self, topics: Iterable[Topic], changes: Iterable[str]) -> Question:
        raise RefusedError(
            Reason.ROSTER, "custodians state nothing, because the roster sets no minimum cluster version"
        )

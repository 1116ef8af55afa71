"""What a restore with missing history ends (docs/spec/backup.md, "Missing history").

Invariant: a right that was signed before the loss counts as revoked, because its revocation may be lost.
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.changes.statement import TopicState
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.times import moment

__all__ = ["LOSS", "from_lost_history", "read_loss", "state_loss"]

LOSS: Final = Topic("missing", "history")
"""No change has this topic. A custodian states the time of the loss as what it keeps of it."""


def state_loss(lost_before: int) -> TopicState:
    return TopicState(LOSS.tag, kept=LOSS.tag, kept_means=str(lost_before)) if lost_before else TopicState(LOSS.tag)


def read_loss(state: TopicState) -> int:
    """A unix time, or 0 if the custodian knows of no loss."""
    return int(state.kept_means) if state.kept_means.isdecimal() else 0


def from_lost_history(what: str, owner: str, lost_before: int) -> RefusedError:
    """The refusal of a right that was signed before the loss."""
    return RefusedError(
        Reason.REVOKED,
        f"{what} counts as revoked, because the cluster was restored with missing history",
        expected=f"one from {moment(lost_before)} or later",
        next_step=f"Ask {owner} to sign it again.",
        details={"target": "history"},  # the status then shows a fault: perhaps no one has meant to end it
    )

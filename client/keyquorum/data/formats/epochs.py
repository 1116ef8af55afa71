"""Says whether an epoch still opens data, and for how long."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from keyquorum.cluster.session import Session
from keyquorum_core.errors import Reason, StateError

if TYPE_CHECKING:
    from keyquorum.cluster.keys import KeyRecord
    from keyquorum_core.quorum import Quorum

__all__ = ["kept_epoch", "rewrap_before", "warn_of_earlier_rule"]


def rewrap_before(epoch: KeyRecord) -> int:
    """When the epoch may be destroyed, in unix seconds. 0 if it is not retired."""
    return epoch.retired_at + epoch.policy.retain_seconds if epoch.retired_at else 0


async def kept_epoch(session: Session, key: str, number: int | None) -> KeyRecord:
    """The epoch with this number, or the newest. Raises :class:`StateError` (``KEY_STATE``) if it was destroyed.

    Other states that the coordinator reports are ignored: the custodians decide whether they release a key.
    """
    found = await session.key(key, number)
    if found.state == "destroyed":
        raise StateError(
            Reason.KEY_STATE,
            f"epoch {found.epoch} of key {key} was destroyed: data under it can't be decrypted any more",
            expected="an epoch that is active or retired",
            actual=found.state,
            next_step="Use a copy that was rewrapped in time. Rewrap other files under retired epochs before their "
            "retain_seconds have passed: keyquorum data rewrap FILE",
        )
    return found


def warn_of_earlier_rule(target: KeyRecord, present: Quorum) -> None:
    """For a rewrap that leaves data where it is. Its owner may think that the present custodians have it now."""
    if target.quorum != present:
        logging.getLogger("keyquorum").warning(
            "warning: epoch %d of key %s has the earlier custodians or rule. Rewrap again once the key is renewed.",
            *(target.epoch, target.key_id),
        )

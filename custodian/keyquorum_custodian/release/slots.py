"""The gate's checks of a request for slots (docs/spec/small-ciphertext.md)."""

from __future__ import annotations

from keyquorum_core.changes.owners import cipher_topic
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.release.key_request import KeyRequest
from keyquorum_core.release.slots import require_room
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.trust.control import Control

__all__ = ["check_slots"]


def check_slots(request: KeyRequest, seeds: int, changes: Changes, control: Control, *, with_data: bool) -> None:
    """For a custodian with this many seeds. Raises ``UNSUPPORTED``, ``TOO_LARGE``, ``DIGEST`` or ``EPOCH``."""
    # Without the ledger's say, this custodian cannot know the oldest epoch that the owner allows.
    if not changes.cluster_id:
        raise RefusedError(Reason.UNSUPPORTED, "slots need a roster that names an oldest release")
    require_room(seeds, request.slot_count)
    # A right to use slots must not open a data set with the same name.
    if with_data:
        raise RefusedError(Reason.DIGEST, "a request for slots opens no data set")
    # An heir without a limit of its own keeps the giver's, also after the recovery of another identity.
    chains = control.earlier_by_chain(request.owner, request.owner_identity.fingerprint) or [[]]
    oldest = max(_oldest(request, [request.owner_identity, *each], changes) for each in chains)
    # A thief of old ciphertexts could have them opened after their owner has moved on.
    if request.epoch < oldest:
        raise RefusedError(
            Reason.EPOCH,
            f"the owner no longer allows epoch {request.epoch} of key {request.key_id} for {request.name}",
            expected=f"epoch {oldest} or later",
            actual=request.epoch,
            next_step="The owner can allow it again with `keyquorum secret oldest`.",
        )


def _oldest(request: KeyRequest, holders: list[PublicIdentity], changes: Changes) -> int:
    """The highest limit of these identities, up to the first one that has a decided limit. 0 without a limit."""
    limits = [0]
    for holder in holders:
        topic = cipher_topic(holder, request.owner, request.key_id, request.name)
        limits += (int(each.means) for each in changes.restricting(topic))
        # A higher limit counts from its leaf on. A lower one must be decided, because a fork could open old data.
        if (decided := changes.decided(topic)) is not None:
            return max(int(decided.means), *limits)
    return max(limits)

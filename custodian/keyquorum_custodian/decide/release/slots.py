"""The checks of a request for slots (docs/spec/small-ciphertext.md).

Invariant: no slot is opened under an epoch below its owner's limit. An heir without a limit of its own has the giver's.
"""

from __future__ import annotations

from keyquorum_core.changes.owners import cipher_topic
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.release.key_request import KeyRequest
from keyquorum_core.release.slots import require_room
from keyquorum_custodian.decide.owners.names import Names
from keyquorum_custodian.decide.views import View

__all__ = ["check_slots"]


def check_slots(names: Names, request: KeyRequest, seeds: int, *, with_data: bool) -> None:
    """For a custodian with this many seeds. Raises ``TOO_LARGE``, ``DIGEST`` or ``EPOCH``."""
    require_room(seeds, request.slot_count)
    # A right to use slots must not open a data set with the same name.
    if with_data:
        raise RefusedError(Reason.DIGEST, "a request for slots opens no data set")
    chains = names.chains(request.owner, request.owner_identity.fingerprint) or [[]]
    oldest = max(_oldest(names.view, request, [request.owner_identity, *each]) for each in chains)
    # A thief of old ciphertexts could have them opened after their owner has moved on.
    if request.epoch < oldest:
        raise RefusedError(
            Reason.EPOCH,
            f"the owner no longer allows epoch {request.epoch} of key {request.key_id} for {request.name}",
            expected=f"epoch {oldest} or later",
            actual=request.epoch,
            next_step="The owner can allow it again with `keyquorum secret oldest`.",
        )


def _oldest(view: View, request: KeyRequest, holders: list[PublicIdentity]) -> int:
    """The highest limit of these identities, up to the first one whose limit is decided. 0 without a limit."""
    oldest = 0
    for holder in holders:
        topic = cipher_topic(holder, request.owner, request.key_id, request.name)
        limit = view.entry(topic)
        oldest = max(oldest, topic.read(limit))
        # An heir's limit ends the giver's, which is a wider right.
        if limit is not None and view.is_decided(limit):
            break
    return oldest

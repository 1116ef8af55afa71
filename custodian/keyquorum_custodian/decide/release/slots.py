"""The checks of a request for key slots, which encrypt small secrets (docs/spec/small-ciphertext.md).

Invariant: no slot is released under an epoch that is older than its owner allows. A new owner that has set no limit
inherits the limit of the previous owner.
"""

from __future__ import annotations

from typing import NamedTuple

from keyquorum_core.changes.owners import cipher_topic
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.release.key_request import KeyRequest
from keyquorum_core.release.slots import require_room
from keyquorum_custodian.decide.owners.names import Names
from keyquorum_custodian.decide.views import View


class CipherName(NamedTuple):
    """Identifies the small secrets that share one limit on their epochs."""

    owner: str
    key_id: str
    name: str


def check_slots(names: Names, request: KeyRequest, seeds: int, *, with_data: bool) -> None:
    """Check a request at a custodian with this many seeds. Raises ``TOO_LARGE``, ``DIGEST`` or ``EPOCH``."""
    require_room(seeds, request.slot_count)
    # A right to use slots must not decrypt a data set with the same name.
    if with_data:
        raise RefusedError(Reason.DIGEST, "a request for key slots cannot decrypt a data set")
    cipher = CipherName(request.owner, request.key_id, request.name)
    require_allowed_epoch(names, request.owner_identity, cipher, request.epoch)


def require_allowed_epoch(names: Names, identity: PublicIdentity, cipher: CipherName, epoch: int) -> None:
    """Check that the owner with this identity has not retired the epoch for this cipher. Raises ``EPOCH``."""
    chains = names.chains(cipher.owner, identity.fingerprint) or [[]]
    oldest = max(_oldest(names.view, cipher, [identity, *chain]) for chain in chains)
    # A thief of old ciphertexts could have them decrypted after their owner has moved on.
    if epoch < oldest:
        raise RefusedError(
            Reason.EPOCH,
            f"the owner no longer allows epoch {epoch} of key {cipher.key_id} for {cipher.name}",
            expected=f"epoch {oldest} or later",
            actual=epoch,
            next_step="The owner can allow it again with `keyquorum secret oldest`.",
        )


def _oldest(view: View, cipher: CipherName, holders: list[PublicIdentity]) -> int:
    """Return the highest limit of these identities, up to the first one whose limit is committed.

    Return 0 if there is none.
    """
    oldest = 0
    for holder in holders:
        topic = cipher_topic(holder, cipher.owner, cipher.key_id, cipher.name)
        limit = view.entry(topic)
        oldest = max(oldest, topic.read(limit))
        # A new owner's limit replaces that of the previous owner. That can grant access, so it must be committed.
        if limit is not None and view.is_committed(limit):
            break
    return oldest

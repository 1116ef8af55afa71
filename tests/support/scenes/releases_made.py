"""What a custodian's keystore recorded about its releases."""

from __future__ import annotations

from keyquorum_custodian.keystore.store import Keystore, StoredRelease
from keyquorum_custodian.release.pruning import prune_releases

__all__ = ["prune", "release_count", "release_record"]


def release_count(keystore: Keystore) -> int:
    return keystore.select("SELECT count(*) FROM releases")[0][0]


def release_record(keystore: Keystore, leaf_hash: bytes) -> StoredRelease | None:
    """The record of the release for this leaf."""
    rows = keystore.select(
        "SELECT leaf_hash, leaf, owner, released_at, window, development, policy_sha256, policy_version,"
        " decision_sha256 FROM releases WHERE leaf_hash = ?",
        leaf_hash,
    )
    return StoredRelease(*rows[0]) if rows else None


def prune(node, later=0):
    """Prune the node's records as its server would, if the decision time were ``later`` seconds later."""
    node.reader.apply_pending()
    for _ in prune_releases(node.keystore, node.witness.decided_at + later):
        pass

"""What a custodian's keystore recorded about its releases."""

from __future__ import annotations

from keyquorum_custodian.keystore.store import Keystore, StoredRelease

__all__ = ["release_count", "release_record"]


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

"""The keys that a job may have while custodians contradict each other (docs/spec/manifest.md, "Key commitment").

The owner cannot tell which one is right. It encrypts the job under one of them, and wraps that key under each. So a
worker gets the job's key from whichever candidate its own answers give. Every candidate comes from a quorum, and so
contains a contribution that the liars do not know.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated

from keyquorum_core.derivation import Combination, DerivedKey, hkdf_sha256, key_check
from keyquorum_core.encoding.names import CUSTODIAN_ID
from keyquorum_core.encoding.record_fields import check_members, text, texts
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.quorum import MAX_CUSTODIANS


@dataclass(frozen=True, slots=True)
class CandidateKey:
    """One possible key. ``wrapped`` is the job's root under it. ``against`` names the custodians whose answers to the
    owner contradict it."""

    key_check: Annotated[str, text("[0-9a-f]{32}")]
    wrapped: Annotated[str, text("[0-9a-f]{64}")]
    against: Annotated[tuple[str, ...], texts(text(CUSTODIAN_ID), MAX_CUSTODIANS)]

    def __post_init__(self) -> None:
        check_members(self, "candidate key")


def candidates_of(opened: Combination) -> tuple[CandidateKey, ...]:
    """The candidates for the opening of a job whose key is ``opened.key``. None if that is the only possible key."""
    if not opened.others:
        return ()
    chosen = opened.key
    # Without an honest quorum, lies that cancel each other can set an honest custodian against the right key.
    against = {} if opened.missing else opened.against
    return tuple(
        CandidateKey(
            each.key_check.hex(), _mask(chosen.root, each, chosen.key_check).hex(), against.get(each.key_check, ())
        )
        for each in (chosen, *opened.others)
    )


def job_key(found: Combination, candidates: Sequence[CandidateKey]) -> Combination:
    """``found``, which gave one of the candidates, with the job's key: that of the first.

    Raises :class:`RefusedError` (``UNSEAL``) if the owner wrapped another key.
    """
    wanted = bytes.fromhex(candidates[0].key_check)
    given = next(each for each in candidates if each.key_check == found.key.key_check.hex())
    root = _mask(bytes.fromhex(given.wrapped), found.key, wanted)
    if not hmac.compare_digest(key_check(root, found.key.context), wanted):
        raise RefusedError(
            Reason.UNSEAL, "the key commitment does not contain the job's key", next_step="Submit it again."
        )
    # A wrong key proves nothing: a liar can move its lie to another seed, and so give that key with other custodians.
    changed = set(found.used) & set(given.against) if found.confirmed else set()
    blamed = tuple(sorted({*found.blamed, *changed}))
    return replace(found, key=DerivedKey(found.key.context, root, wanted), blamed=blamed, others=())


def _mask(value: bytes, under: DerivedKey, job_check: bytes) -> bytes:
    """Wraps or unwraps a root. The pad depends on that root's key check, so it never covers two different roots."""
    pad = hkdf_sha256(under.root, salt=under.context, info=b"keyquorum/v1/candidate" + job_check, length=32)
    return bytes(a ^ b for a, b in zip(value, pad, strict=True))

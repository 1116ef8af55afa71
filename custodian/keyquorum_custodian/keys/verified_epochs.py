"""Remembers the epochs that were verified, so that a start does not verify all certificates again.

For each epoch, the keystore has the :class:`EpochCertificateFacts` that are needed before its first use, and the digest
of the verified certificate. The keystore's key encrypts them, so only this custodian can have written them. If they are
missing or cannot be decrypted, for example after a restore or a change of the sealing scheme, the certificate is
verified again.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Final

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import EpochCertificate
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.keystore.store import Keystore

_TABLE: Final = "verified_epochs"


@dataclass(frozen=True, slots=True)
class EpochCertificateFacts:
    """The facts from an epoch's verified certificate. ``indices`` are those of this custodian's seeds."""

    key_id: str
    epoch: int
    ceremony_id: str
    suite: str
    created_at: int
    policy: KeyPolicy
    certificate_digest: str
    indices: tuple[int, ...]
    roster_digest: str
    absent: tuple[str, ...]

    @classmethod
    def of(cls, certificate: EpochCertificate, indices: Iterable[int]) -> EpochCertificateFacts:
        plan = certificate.plan
        return cls(
            plan.key_id,
            plan.epoch,
            plan.ceremony_id,
            plan.suite,
            plan.created_at,
            plan.policy,
            certificate.digest,
            tuple(indices),
            plan.roster_digest,
            certificate.absent,
        )


def remember(keystore: Keystore, verified: Iterable[tuple[EpochCertificateFacts, bytes]]) -> None:
    """Store the facts of verified epochs, each with the SHA-256 digest of its certificate's envelope. Raises
    ``STORAGE``."""
    with keystore.transaction(durable=False):
        for facts, envelope in verified:
            members = asdict(facts) | {"policy": facts.policy.as_dict()}
            data = json.dumps({"envelope": envelope.hex(), "facts": members}).encode()
            keystore.change(
                "INSERT OR REPLACE INTO verified_epochs VALUES (?, ?, ?)",
                facts.key_id,
                facts.epoch,
                keystore.seal_row(data, _TABLE, facts.key_id, str(facts.epoch)),
            )


def remembered(keystore: Keystore) -> Mapping[tuple[str, int], tuple[EpochCertificateFacts, bytes]]:
    """The stored facts by key id and epoch, each with the SHA-256 digest of the certificate's envelope."""
    out = {}
    for key_id, epoch, value in keystore.select("SELECT key_id, epoch, facts FROM verified_epochs"):
        try:
            found = json.loads(keystore.unseal_row(value, _TABLE, str(key_id), str(epoch)))
            members = found["facts"]
            policy, indices = _policy(*members["policy"].items()), tuple(members["indices"])
            facts = EpochCertificateFacts(
                **(members | {"policy": policy, "indices": indices, "absent": tuple(members["absent"])})
            )
        except (KeyquorumError, KeyError, TypeError):  # by another key or another release
            continue
        out[facts.key_id, facts.epoch] = facts, bytes.fromhex(found["envelope"])
    return out


@functools.lru_cache(64)
def _policy(*members: tuple[str, int]) -> KeyPolicy:
    """Most keys have the same policy, and its checks take longer than everything else here."""
    return KeyPolicy.from_dict(dict(members))

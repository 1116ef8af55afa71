"""Lists the cluster's keys, and verifies the certificate of each epoch."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from keyquorum.connection import Connection
from keyquorum.profile import Profile
from keyquorum_core.ceremony.certified import open_certificate_of
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import EpochCertificate
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.quorum import Quorum
from keyquorum_protos.v1 import coordinator_pb2 as pb

__all__ = ["KeyRecord", "get_key", "list_epochs", "list_keys", "open_certificate", "record"]

_KEPT = 64


@dataclass(frozen=True, slots=True)
class KeyRecord:
    """One epoch of a key.

    ``state``, ``retired_at``, ``ended_at`` and ``stale`` are what the coordinator reports. Everything else comes from
    the epoch's verified certificate.
    """

    key_id: str
    epoch: int
    suite: str
    ceremony_id: str
    created_at: int
    """Unix seconds, from the clock of the operator or coordinator that ordered the epoch."""
    custodians: tuple[str, ...]
    """The custodians that signed the certificate: the committee without the absent ones."""
    absent: tuple[str, ...]
    """Custodians that were missing when the epoch was made. The certificate names them."""
    seed_count: int
    quorum: Quorum
    certificate_sha256: str
    policy: KeyPolicy
    state: str
    """Active, retired or destroyed."""
    retired_at: int = 0
    ended_at: int = 0
    stale: tuple[str, ...] = ()
    """Custodians that lack the epoch and need a repair."""
    roster_digest: str = ""
    """The digest of the roster that the epoch was made under."""

    def __repr__(self) -> str:
        return f"KeyRecord({self.key_id}, epoch {self.epoch}, {self.state})"

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return {
            "key_id": self.key_id,
            "epoch": self.epoch,
            "suite": self.suite,
            "ceremony_id": self.ceremony_id,
            "created_at": self.created_at,
            "custodians": list(self.custodians),
            "absent": list(self.absent),
            "seed_count": self.seed_count,
            "quorum": self.quorum.rule,
            "certificate_sha256": self.certificate_sha256,
            "policy": self.policy.as_dict(),
            "state": self.state,
            "retired_at": self.retired_at,
            "ended_at": self.ended_at,
            "stale": list(self.stale),
            "roster_sha256": self.roster_digest,
        }

    def check_usable_by(self, owner: LoadedKeys, profile: Profile) -> None:
        """Raise :class:`RefusedError` unless this owner can start new jobs with this key."""
        if owner.recipient.suite != self.suite:
            raise RefusedError(
                Reason.RECIPIENT,
                f"key {self.key_id} uses another sealing suite than {owner.name}'s key file",
                expected=self.suite,
                actual=owner.recipient.suite,
                next_step=f"Create an owner with this suite: keyquorum identity create NAME --suite {self.suite}",
            )
        if self.quorum != profile.quorum:
            raise RefusedError(
                Reason.QUORUM_RULE,
                "the key has another committee or quorum rule than the roster",
                expected=profile.quorum.words(),
                actual=self.quorum.words(),
                next_step=f"Ask an operator to renew the key: keyquorum key rotate {self.key_id} --renew",
            )
        if self.state == "destroyed":
            raise RefusedError(
                Reason.KEY_STATE,
                f"key {self.key_id} epoch {self.epoch} was destroyed",
                expected="active",
                actual=self.state,
            )


def record(message: pb.Key, profile: Profile) -> KeyRecord:
    """Read an epoch from the coordinator, and verify its certificate. Each profile verifies the same bytes once."""
    digest = hashlib.sha256(message.certificate).digest()
    certificate = profile.verified.get(digest)
    if certificate is None:
        if len(profile.verified) >= _KEPT:
            profile.verified.clear()
        certificate = profile.verified[digest] = open_certificate(message.certificate, profile)
    return record_of(message, certificate)


def record_of(message: pb.Key, certificate: EpochCertificate) -> KeyRecord:
    """Like :func:`record`, for a certificate that was verified already."""
    plan = certificate.plan
    if (message.key_id, message.epoch) != (plan.key_id, plan.epoch):
        raise RefusedError(
            Reason.UNKNOWN_KEY if message.key_id != plan.key_id else Reason.EPOCH,
            "the coordinator sent the certificate of another key or epoch",
            expected=f"{message.key_id[:128]}, epoch {message.epoch}",
            actual=f"{plan.key_id}, epoch {plan.epoch}",
        )
    return KeyRecord(
        key_id=plan.key_id,
        epoch=plan.epoch,
        suite=plan.suite,
        ceremony_id=plan.ceremony_id,
        created_at=plan.created_at,
        custodians=certificate.signers,
        absent=certificate.absent,
        seed_count=len(certificate.commitments),
        quorum=plan.quorum,
        certificate_sha256=certificate.digest,
        policy=plan.policy,
        state=message.state[:32],
        retired_at=message.retired_at,
        ended_at=message.ended_at,
        stale=tuple(name[:32] for name in message.stale[:64]),
        roster_digest=plan.roster_digest,
    )


def open_certificate(envelope: bytes, profile: Profile) -> EpochCertificate:
    """Verify an epoch's certificate. Every custodian of the committee must have signed it, except the absent ones.

    The custodians' identities come from the roster that the certificate's plan names: the pinned roster or an earlier
    one. If that roster is not available, the pinned roster's custodians with the same ids are used.
    """
    certificate = open_certificate_of(envelope, profile.roster_of)
    cluster = certificate.plan.cluster
    if cluster != profile.cluster:
        raise RefusedError(
            Reason.CEREMONY, "the certificate belongs to another cluster", expected=profile.cluster, actual=cluster
        )
    return certificate


async def get_key(connection: Connection, profile: Profile, key_id: str, epoch: int | None = None) -> KeyRecord:
    """Fetch one epoch of a key, by default the newest.

    Raises :class:`StateError` (``UNKNOWN_KEY``, ``EPOCH``) if it does not exist, and :class:`RefusedError` if its
    certificate is invalid or belongs to another key or epoch.
    """
    if epoch is not None and not 0 < epoch <= MAX_INTEGER:
        raise StateError(Reason.EPOCH, f"key {key_id} has no such epoch", expected=f"1…{MAX_INTEGER}", actual=epoch)
    message = await connection.unary(connection.keys.Get, pb.GetKeyRequest(key_id=key_id, epoch=epoch or 0))
    _check_id(message, key_id)
    if epoch is not None and message.epoch != epoch:
        raise RefusedError(
            Reason.EPOCH, "the coordinator sent another epoch of the key", expected=epoch, actual=message.epoch
        )
    return record(message, profile)


async def list_epochs(
    connection: Connection, profile: Profile, key_id: str, *, patient: bool = True
) -> tuple[KeyRecord, ...]:
    """All epochs of a key, the newest first. Raises an error if any certificate is invalid."""

    async def page(last: KeyRecord | None) -> pb.ListKeysResponse:
        request = pb.GetKeyRequest(key_id=key_id, before_epoch=last.epoch if last else 0)
        message = await connection.unary(connection.keys.ListEpochs, request, patient=patient)
        for each in message.keys:
            _check_id(each, key_id)
        return message

    return await _all_pages(page, profile)


async def list_keys(connection: Connection, profile: Profile) -> tuple[KeyRecord, ...]:
    """The newest epoch of every key. Raises an error if any certificate is invalid."""
    return await _all_pages(
        lambda last: connection.unary(connection.keys.List, pb.ListKeysRequest(after=last.key_id if last else "")),
        profile,
    )


async def _all_pages(
    page: Callable[[KeyRecord | None], Awaitable[pb.ListKeysResponse]], profile: Profile
) -> tuple[KeyRecord, ...]:
    """Each page must bring a new certificate, so a coordinator cannot make the list endless."""
    found: dict[str, KeyRecord] = {}
    while True:
        count = len(found)
        message = await page(next(reversed(found.values()), None))
        for each in message.keys:
            opened = record(each, profile)
            found[opened.certificate_sha256] = opened
        if not message.more:
            return tuple(found.values())
        if len(found) == count:
            raise RefusedError(Reason.STATE, "the coordinator repeats a page of the list of keys")


def _check_id(message: pb.Key, key_id: str) -> None:
    if message.key_id != key_id:
        raise RefusedError(
            Reason.UNKNOWN_KEY, "the coordinator sent another key", expected=key_id, actual=message.key_id[:128]
        )

"""The epochs that this custodian uses. It computes shares from their seeds.

:func:`load_epoch` and :func:`hold` check every seed against the epoch's certificate before the epoch is used. After a
start, :func:`open_epochs` leaves most of a large number of epochs closed until they are used.

For each seed, memory holds its HMAC key schedule (RFC 2104 §4). With it, a contribution takes under a microsecond, a
quarter of the time that a new HMAC needs. OpenSSL overwrites the schedule after :meth:`HeldEpoch.wipe`, but cannot
overwrite copies that the Python interpreter made earlier. Seeds that are keys in a hardware module stay there, and the
module computes the contributions.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Final, TypeAlias, cast

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.hmac import HMAC

from keyquorum_core.ceremony.checks import check_seeds
from keyquorum_core.ceremony.make import EpochCertificate, Seed
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_custodian.decide.records import ACTIVE, DESTROYED, RETIRED, EpochRow
from keyquorum_custodian.keys.certificates import Certificates
from keyquorum_custodian.keys.verified_epochs import EpochCertificateFacts, remember, remembered
from keyquorum_custodian.keystore.database import number
from keyquorum_custodian.keystore.store import Keystore

if TYPE_CHECKING:
    from keyquorum_custodian.keystore.sealing.token_seeds import TokenSeed

CONTRIBUTION_LABEL: Final = b"keyquorum/v1/contribution"
"""The same label as in :mod:`keyquorum_core.derivation`; a test compares them."""
_OPENED_AT_START: Final = 256
Falsify: TypeAlias = Callable[[Mapping[int, bytes]], dict[int, bytes]]
"""Turns contributions or seeds into wrong ones."""


class HeldEpoch:
    """One epoch of a key, with this custodian's seeds of it.

    Callers must hold a :meth:`lease` while they compute contributions. The epoch cannot be destroyed during that time
    (:meth:`close`).
    """

    __slots__ = (
        "_closing",
        "_kept",
        "_keyed",
        "_leases",
        "_load",
        "_lock",
        "absent",
        "ceremony_id",
        "certificate_digest",
        "created_at",
        "epoch",
        "facts",
        "indices",
        "key_id",
        "opened_parts",
        "policy",
        "retired_at",
        "sealing_keys",
        "suite",
    )

    def __init__(
        self,
        facts: EpochCertificateFacts,
        seeds: Mapping[int, Seed] | Callable[[], Mapping[int, Seed]],
        retired_at: int | None = None,
    ) -> None:
        """``seeds`` can be a function that loads and checks them when they are first needed."""
        self.facts = facts
        self.key_id = facts.key_id
        self.epoch = facts.epoch
        self.suite = facts.suite
        self.policy = facts.policy
        self.ceremony_id = facts.ceremony_id
        self.created_at = facts.created_at
        """Creation time in the certified plan, unix seconds. The epoch's age is counted from it."""
        self.retired_at = retired_at
        """When this custodian learned of the next epoch, unix seconds; None while this one is active."""
        self.certificate_digest = facts.certificate_digest
        self.indices = facts.indices
        self.absent = facts.absent
        self.sealing_keys: Mapping[int, RecipientKey] = {}
        """The key pairs for data sets, once one was opened."""
        self.opened_parts: dict[bytes, Mapping[int, bytes]] = {}
        """The parts that these key pairs opened recently, by the header's exact bytes."""
        self._keyed: dict[int, HMAC] = {}
        self._kept: dict[int, TokenSeed] = {}
        self._load: Callable[[], Mapping[int, Seed]] | None = None
        if callable(seeds):
            self._load = seeds
        else:
            self._take(seeds)
        self._lock = threading.Lock()
        self._leases = 0
        self._closing = False

    def _take(self, seeds: Mapping[int, Seed]) -> None:
        self._keyed = {index: HMAC(seed, SHA256()) for index, seed in seeds.items() if isinstance(seed, bytes)}
        self._kept = {index: cast("TokenSeed", seed) for index, seed in seeds.items() if not isinstance(seed, bytes)}

    def __repr__(self) -> str:
        return f"HeldEpoch({self.key_id}, {self.epoch}, {self.state})"

    @property
    def state(self) -> str:
        return ACTIVE if self.retired_at is None else RETIRED

    def require_active(self) -> None:
        """Raise ``KEY_STATE`` for a retired epoch. Its seeds may have been replaced for a reason."""
        if self.retired_at is not None:
            raise StateError(
                Reason.KEY_STATE,
                f"epoch {self.epoch} of key {self.key_id} takes no new data",
                expected=ACTIVE,
                actual=self.state,
            )

    @contextlib.contextmanager
    def lease(self) -> Iterator[None]:
        """Keep the seeds in memory while this is held. There can be many leases at a time. Raises ``KEY_STATE`` if the
        epoch is being destroyed."""
        with self._lock:
            if self._closing:
                raise StateError(
                    Reason.KEY_STATE,
                    f"epoch {self.epoch} of key {self.key_id} is being destroyed",
                    expected=ACTIVE,
                    actual=DESTROYED,
                )
            self._leases += 1
        try:
            yield
        finally:
            with self._lock:
                self._leases -= 1

    def close(self) -> None:
        """Refuse new leases, and wipe the seeds. Raises ``UNAVAILABLE`` while a lease is held; the caller must then try
        again."""
        with self._lock:
            self._closing = True
            if self._leases:
                raise UnavailableError(
                    Reason.UNAVAILABLE,
                    f"epoch {self.epoch} of key {self.key_id} is still in use by {self._leases} releases",
                    expected="no releases",
                    actual=self._leases,
                    next_step="Try again in a moment. No new releases start.",
                )
        self.wipe()

    def contributions(self, context: bytes) -> dict[int, bytes]:
        """One contribution per seed index, for a 32-byte context. Same values as
        :func:`keyquorum_core.derivation.contributions`.

        The first call after a start may load the seeds, and then raises the errors of :func:`load_epoch`."""
        if self._load is not None:
            self._take(self._load())
            self._load = None
        message = CONTRIBUTION_LABEL + context
        out = {}
        for index, keyed in self._keyed.items():
            mac = keyed.copy()
            mac.update(message)
            out[index] = mac.finalize()
        for index, seed in self._kept.items():
            out[index] = seed.mac(message)
        return out

    def wipe(self) -> None:
        """Release the seeds. The libraries may not overwrite all copies in memory. Only sealing the custodian removes
        them for certain, because it replaces the process (:mod:`keyquorum_custodian.server.launch`)."""
        self._load = None
        self.sealing_keys = {}
        self.opened_parts = {}
        self._keyed.clear()
        self._kept.clear()


class EpochsInUse:
    """All epochs in use by this custodian, by key and number."""

    def __init__(self, keystore: Keystore) -> None:
        self._keystore = keystore
        self._held: dict[str, dict[int, HeldEpoch]] = {}
        self.version = 0
        """Changes whenever an epoch is added, retired or removed."""

    def add(self, held: HeldEpoch, now: int) -> None:
        """Start to use this epoch for releases. Older epochs of the key become retired at ``now`` (unix seconds)."""
        self._held.setdefault(held.key_id, {})[held.epoch] = held
        self.retire_before(held.key_id, held.epoch, now)

    def retire_before(self, key_id: str, epoch: int, now: int) -> None:
        """Retire the key's active epochs with lower numbers."""
        for other in self._held.get(key_id, {}).values():
            if other.epoch < epoch and other.retired_at is None:
                other.retired_at = now
        self.version += 1

    def replace(self, held: HeldEpoch) -> None:
        """Replace an epoch with the same one, opened again."""
        others = self._held.setdefault(held.key_id, {})
        before, others[held.epoch] = others.get(held.epoch), held
        self.version += 1
        if before is not None:
            before.wipe()

    def retire(self, key_id: str, epoch: int, at: int) -> None:
        """Mark an epoch as retired at this time (unix seconds), if this custodian has it."""
        held = self._held.get(key_id, {}).get(epoch)
        if held is not None:
            held.retired_at = at
            self.version += 1

    def remove(self, key_id: str, epoch: int) -> None:
        """Wipe an epoch and stop using it. Raises ``UNAVAILABLE`` while releases use it."""
        held = self._held.get(key_id, {}).get(epoch)
        if held is not None:
            held.close()
            del self._held[key_id][epoch]
            self.version += 1

    def all(self) -> tuple[HeldEpoch, ...]:
        return tuple(held for epochs in self._held.values() for held in epochs.values())

    def count(self) -> int:
        return sum(map(len, self._held.values()))

    def canaries(self) -> frozenset[str]:
        """The ids of the canary keys, which are for drills only."""
        return frozenset(held.key_id for held in self.all() if held.policy.canary)

    def of(self, key_id: str) -> tuple[HeldEpoch, ...]:
        """The epochs of one key."""
        return tuple(self._held.get(key_id, {}).values())

    def newest(self, key_id: str) -> HeldEpoch | None:
        """The newest epoch of the key that this custodian has in use, or None."""
        return max(self.of(key_id), key=lambda held: held.epoch, default=None)

    def active(self, key_id: str, epoch: int) -> HeldEpoch:
        """An epoch that is in use, active or retired.

        Raises ``UNKNOWN_KEY``, ``EPOCH`` (only other epochs of the key are in use) or ``KEY_STATE`` (the epoch is not
        active yet, or destroyed).
        """
        held = self._held.get(key_id, {}).get(epoch)
        if held is not None:
            return held
        row = self._keystore.epoch(key_id, epoch)
        underway = self._keystore.live_ceremony(key_id, epoch)
        if row is not None or underway is not None:
            state = row.state if row is not None else str(underway.state) if underway is not None else ""
            raise StateError(
                Reason.KEY_STATE,
                f"epoch {epoch} of key {key_id} is not in use",
                expected=ACTIVE,
                actual=state,
                next_step="Finish its ceremony." if row is None else "",
            )
        others = sorted(self._held.get(key_id, {}))
        if others:
            raise RefusedError(
                Reason.EPOCH,
                f"this custodian does not use this epoch of key {key_id}",
                expected=", ".join(str(number) for number in others),
                actual=epoch,
            )
        raise StateError(
            Reason.UNKNOWN_KEY, "unknown key", expected="a key whose seeds this custodian holds", actual=key_id
        )

    def wipe(self) -> None:
        """Wipe the seeds of all epochs."""
        for held in self.all():
            held.wipe()
        self._held.clear()


def load_epoch(keystore: Keystore, row: EpochRow, me: str, certificates: Certificates | None = None) -> HeldEpoch:
    """Open an epoch's seeds, and check each against the certificate. ``certificates`` is a cache of verified ones.

    Raises the error of the check that failed. It names the key and epoch, and the seed's index if there is one.
    """
    try:
        certificate = (certificates or Certificates(keystore)).open_now(row.certificate)
        seeds = keystore.held_seeds(row)
    except KeyquorumError as error:
        raise _named(error, row) from None
    return hold(certificate, row, seeds, me)


def hold(certificate: EpochCertificate, row: EpochRow, seeds: Mapping[int, Seed], me: str) -> HeldEpoch:
    """Build the epoch of ``row`` from its verified certificate, after checking ``seeds`` against it. Can run in any
    thread. Raises the errors of :func:`load_epoch`."""
    try:
        plan = certificate.plan
        if (plan.key_id, plan.epoch, plan.ceremony_id) != (row.key_id, row.epoch, row.ceremony_id):
            raise RefusedError(
                Reason.CEREMONY,
                "the stored certificate is for another epoch",
                expected=f"{row.key_id} epoch {row.epoch}",
                actual=f"{plan.key_id} epoch {plan.epoch}",
            )
        check_seeds(certificate, me, seeds)
    except KeyquorumError as error:
        raise _named(error, row) from None
    return HeldEpoch(EpochCertificateFacts.of(certificate, seeds), seeds, row.retired_at)


def open_epochs(
    keystore: Keystore, me: str, certificates: Certificates, withheld: Collection[tuple[str, int]], now: int
) -> EpochsInUse:
    """The epochs that a custodian uses when it starts: all that are neither destroyed nor ``withheld``.

    The first :data:`_OPENED_AT_START` are opened now, so that a damaged keystore is noticed. Of the others, only those
    that were never verified. Raises the errors of :func:`load_epoch`.
    """
    epochs, known = EpochsInUse(keystore), remembered(keystore)
    certificates.verified |= {digest for _, digest in known.values()}
    opened, new = 0, []
    query = "SELECT key_id, epoch, ceremony_id, retired_at FROM epochs WHERE state <> ? ORDER BY key_id, epoch"
    for key_id, epoch, ceremony_id, retired_at in keystore.select(query, DESTROYED):
        where = str(key_id), number(epoch)
        if where in withheld:
            continue
        facts, _ = known.get(where, (None, b""))
        at = None if retired_at is None else number(retired_at)
        if facts is not None and facts.ceremony_id == ceremony_id and opened >= _OPENED_AT_START:
            epochs.add(HeldEpoch(facts, functools.partial(_seeds, keystore, where, me, certificates), at), now)
            continue
        row = _stored(keystore, where)
        held = load_epoch(keystore, row, me, certificates)
        epochs.add(held, now)
        opened += 1
        if facts != held.facts:
            new.append((held.facts, hashlib.sha256(row.certificate).digest()))
    if new:
        remember(keystore, new)
    return epochs


def _seeds(keystore: Keystore, where: tuple[str, int], me: str, certificates: Certificates) -> Mapping[int, Seed]:
    """The seeds of an epoch, checked against its certificate. Raises the errors of :func:`load_epoch`."""
    row = _stored(keystore, where)
    seeds = keystore.held_seeds(row)
    hold(certificates.open_now(row.certificate), row, seeds, me)
    return seeds


def _stored(keystore: Keystore, where: tuple[str, int]) -> EpochRow:
    row = keystore.epoch(*where)
    if row is None:
        raise UnavailableError(Reason.STORAGE, f"epoch {where[1]} of key {where[0]} is missing in the keystore")
    return row


def _named(error: KeyquorumError, row: EpochRow) -> KeyquorumError:
    error.message = f"key {row.key_id} epoch {row.epoch}: {error.message}"
    error.details |= {"key_id": row.key_id, "epoch": str(row.epoch)}
    return error

"""What the checks know of this custodian's own epochs, ceremonies and approvals. The keystore stores these records.

Invariants:

- None of these records contains a seed.
- An epoch is active, then retired, then destroyed, and never returns to an earlier state. It is unusable as soon as any
  view contains its erasure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, Protocol

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyState
from keyquorum_core.changes.epochs import epoch_topic
from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_custodian.decide.views import View

ACTIVE: Final = "active"
RETIRED: Final = "retired"
"""A newer epoch of the key is active. Jobs that began with this one can still use it."""
DESTROYED: Final = "destroyed"


@dataclass(frozen=True, slots=True)
class CeremonyRecordRow:
    """The stored state of a ceremony.

    ``plan`` is the plan's payload. ``signers`` are the operators who signed it, empty if the key's policy ordered the
    ceremony. ``cause`` is the reason for a cancellation, or the number of seeds that a destruction erased.
    """

    ceremony_id: str
    kind: CeremonyKind
    key_id: str
    epoch: int
    state: CeremonyState
    cancelled_from: CeremonyState | None
    plan: bytes
    signers: tuple[str, ...]
    cause: str = ""


@dataclass(frozen=True, slots=True)
class EpochRow:
    """An epoch with its complete certificate (DSSE envelope).

    ``ceremony_id`` names the ceremony that made the epoch. ``retired_at`` is the time at which the next epoch became
    active at this custodian, in unix seconds.
    """

    key_id: str
    epoch: int
    ceremony_id: str
    certificate: bytes
    state: str = ACTIVE
    retired_at: int | None = None


@dataclass(frozen=True, slots=True)
class ApprovalRow:
    """A request for this custodian's admin to approve or reject.

    ``subject`` is the digest (hex) of the plan or statement to approve. ``difference`` describes the changes, one per
    line. Times are in unix seconds.
    """

    request_id: str
    kind: str
    subject: str
    asked_by: str
    difference: tuple[str, ...]
    requested_at: int
    decision: str = ""
    decided_at: int | None = None


class Epoch(Protocol):
    """What an epoch's certificate says."""

    @property
    def key_id(self) -> str: ...
    @property
    def epoch(self) -> int: ...
    @property
    def policy(self) -> KeyPolicy: ...
    @property
    def certificate_digest(self) -> str: ...
    @property
    def created_at(self) -> int: ...


class EpochWithSeeds(Epoch, Protocol):
    """An epoch whose seeds this custodian holds.

    ``indices`` identify the seeds, and the custodians in ``absent`` missed its ceremony.
    """

    suite: str
    retired_at: int | None
    indices: tuple[int, ...]
    absent: tuple[str, ...]

    def require_active(self) -> None: ...


class HeldEpochs(Protocol):
    def active(self, key_id: str, epoch: int) -> EpochWithSeeds:
        """Return an epoch that is active or retired. Raises ``UNKNOWN_KEY``, ``EPOCH`` and ``KEY_STATE``."""

    def of(self, key_id: str) -> tuple[EpochWithSeeds, ...]: ...
    def all(self) -> Iterable[EpochWithSeeds]: ...
    def count(self) -> int: ...


class RestoreStatus(Protocol):
    """Says whether this custodian was restored from a backup.

    If so, it acts only after the others have told it what it has missed.
    """

    @property
    def mark(self) -> object | None: ...
    @property
    def withheld(self) -> Mapping[tuple[str, int], tuple[str, ...]]: ...
    def require_proved(self) -> None: ...
    def require_served(self, key_id: str, epoch: int) -> None: ...


def require_not_erased(view: View, key_id: str, epoch: int) -> None:
    """Raises ``KEY_STATE`` if the view contains the epoch's erasure."""
    # A repair or a late certificate could bring a destroyed epoch back.
    if view.value(epoch_topic(key_id, epoch)):
        raise StateError(Reason.KEY_STATE, f"epoch {epoch} of key {key_id} was destroyed", actual=DESTROYED)


def cannot_give() -> UnavailableError:
    """Return the error for a custodian that cannot give seeds because its hardware module holds them."""
    return UnavailableError(
        Reason.UNSUPPORTED,
        "this custodian cannot export its seeds, because they are keys in its hardware module",
        expected="a custodian with seeds in its keystore",
        actual="pkcs11-seeds",
        next_step="Use the other custodians. For each seed, one of them must have it in its keystore.",
    )

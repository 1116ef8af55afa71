"""What the checks of a release know of this custodian itself, beside the views.

Invariant: the coordinator cannot write these records. They hold what this custodian has seen, counted and answered.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_custodian.decide.owners.files import AddedByAdmin, JoinRequests
from keyquorum_custodian.decide.records import Epoch, EpochWithSeeds, HeldEpochs, RestoreStatus
from keyquorum_custodian.decide.release.quota import Quota
from keyquorum_custodian.decide.release.request import Inclusion
from keyquorum_custodian.decide.revocations import RevocationChecks


class AcceptedCheckpoints(Protocol):
    """The checkpoints that this custodian has accepted. Each extends the one before it."""

    @property
    def log(self) -> str: ...

    def require_included(self, leaf_hash: bytes, inclusion: Inclusion) -> None:
        """An accepted tree has this leaf."""

    def require_shown(self, leaf_hash: bytes, inclusion: Inclusion) -> None:
        """As :meth:`require_included`. This custodian has also read every leaf, a quorum has cosigned the log within
        ``max_cosignature_age``, and a deciding set within ``max_decision_age``."""


class OldRevocations(Protocol):
    """The grants and services that owners have revoked here in the way of release 0.2."""

    def has(self, owner: str, grant_id: str) -> bool: ...

    def require_covered(self, owner: str, what: str, issued_at: int) -> None:
        """The list began before this time."""


class DataEpochs(Protocol):
    def in_use(self, header: DataSetHeader) -> Epoch:
        """The epoch of a header, also one from before this custodian joined. Raises an error if it has ended."""


@dataclass(frozen=True, slots=True)
class CustodianState:
    id: str
    epochs: HeldEpochs
    restored: RestoreStatus
    witness: AcceptedCheckpoints
    withdrawn: RevocationChecks
    requests: JoinRequests
    added: AddedByAdmin
    quota: Quota
    has_answered: Callable[[bytes], bool]
    """Whether a release with this leaf hash is recorded."""
    require_current: Callable[[int], None]
    """At this time, this custodian has read the whole ledger, and a deciding set has cosigned it recently."""
    require_confirmed: Callable[[EpochWithSeeds], None]
    """The ledger has this epoch's certificate, or has imported it as its key's newest one."""

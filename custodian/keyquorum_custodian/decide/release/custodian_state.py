"""What the checks of a release know of this custodian itself, apart from the views.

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
        """Check that an accepted Merkle tree contains this entry."""

    def require_shown(self, leaf_hash: bytes, inclusion: Inclusion) -> None:
        """Like :meth:`require_included`, but also check that this custodian has read every entry, that a quorum has
        cosigned the log within ``max_cosignature_age``, and that a commit quorum has done so within
        ``max_decision_age``.
        """


class OldRevocations(Protocol):
    """The grants and services that owners revoked at this custodian before the migration, outside the ledger."""

    def has(self, owner: str, grant_id: str) -> bool: ...

    def require_covered(self, owner: str, what: str, issued_at: int) -> None:
        """Check that this custodian's list of revocations began before this time."""


class DataEpochs(Protocol):
    def in_use(self, header: DataSetHeader) -> Epoch:
        """Return the epoch of a header, even one from before this custodian joined.

        Raises an error if it is no longer in use.
        """


@dataclass(frozen=True, slots=True)
class CustodianState:
    id: str
    epochs: HeldEpochs
    restored: RestoreStatus
    witness: AcceptedCheckpoints
    revocations: RevocationChecks
    requests: JoinRequests
    added: AddedByAdmin
    quota: Quota
    has_answered: Callable[[bytes], bool]
    """Says whether a release with this leaf hash is recorded."""
    require_current: Callable[[int], None]
    """Raises an error unless this custodian has read the whole ledger, and a commit quorum has cosigned it recently."""
    require_confirmed: Callable[[EpochWithSeeds], None]
    """Raises an error unless the ledger contains this epoch's certificate, or has imported it as its key's newest
    epoch.
    """

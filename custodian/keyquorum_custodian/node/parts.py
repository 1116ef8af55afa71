"""The parts of a custodian that is ready to serve."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.backup.rejoin import Restoration
from keyquorum_custodian.canary import Canary
from keyquorum_custodian.ceremonies.consents import OpenConsents
from keyquorum_custodian.ceremonies.steps import Ceremonies
from keyquorum_custodian.config import CustodianConfig
from keyquorum_custodian.keys.certificates import Certificates
from keyquorum_custodian.keys.epochs import Epochs
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.ledger.reader import Reader
from keyquorum_custodian.ledger.waiting import WaitingPeriods
from keyquorum_custodian.ledger.witness import Witness
from keyquorum_custodian.legacy.old_epochs import OlderEpochs
from keyquorum_custodian.node.warnings import warnings_of
from keyquorum_custodian.release.gate import Gate
from keyquorum_custodian.release.leases import Leases
from keyquorum_custodian.release.policy import CustodianPolicy
from keyquorum_custodian.release.quarantine import Quarantine
from keyquorum_custodian.release.revocations import Withdrawn
from keyquorum_custodian.release.windows import Windows
from keyquorum_custodian.renewal import prepared
from keyquorum_custodian.tls_files import make_offer
from keyquorum_custodian.transitions.decisions import Decisions
from keyquorum_custodian.transitions.rosters import Rosters
from keyquorum_custodian.trust.added_owners import AddedOwners
from keyquorum_custodian.trust.awaited_owners import AwaitedOwners
from keyquorum_custodian.trust.bulletins import Bulletins
from keyquorum_custodian.trust.collateral import KeptCollateral
from keyquorum_custodian.trust.control import Control
from keyquorum_custodian.trust.data_notices import DataNotices
from keyquorum_custodian.trust.ledger_documents import LedgerDocuments
from keyquorum_custodian.trust.operator_recovery import OperatorRecovery
from keyquorum_custodian.trust.owners import Owners
from keyquorum_runtime.tls.tls_files import TlsFiles

__all__ = ["Node"]


@dataclass(slots=True)
class Node:
    """A custodian ready to serve. ``releases`` and ``refusals`` count since ``started_at`` (unix seconds)."""

    config: CustodianConfig
    keystore: Keystore
    roster: Roster
    roster_digest: str
    bulletins: Bulletins
    ledger_documents: LedgerDocuments
    collateral: KeptCollateral
    policy: CustodianPolicy
    windows: Windows
    epochs: Epochs
    older_epochs: OlderEpochs
    witness: Witness
    reader: Reader
    changes: Changes
    rosters: Rosters
    decisions: Decisions | None
    quarantine: Quarantine
    leases: Leases
    withdrawn: Withdrawn
    gate: Gate
    owners: Owners
    awaited_owners: AwaitedOwners
    added_owners: AddedOwners
    control: Control
    waiting: WaitingPeriods
    data_notices: DataNotices
    ceremonies: Ceremonies
    consents: OpenConsents
    restore_state: RestoreState
    restoration: Restoration
    operator_recovery: OperatorRecovery
    canary: Canary
    certificates: Certificates
    identity: Identity
    recipient: RecipientKey = field(repr=False)
    tls_identity: TlsFiles
    clock: Callable[[], float]
    started_at: int
    releases: int = 0
    refusals: int = 0
    _offer: bytes = b""

    @property
    def offer(self) -> bytes:
        """The card with a new TLS certificate for the next roster. Empty if the present certificate does not end soon.
        Also empty while all keys are being replaced, because their files have then replaced those of the offer."""
        return self._offer if self._offer and prepared(self.config, self.keystore) is None else b""

    def prepare_offer(self) -> None:
        """Make the :attr:`offer` when it is due. Raises ``STORAGE``."""
        if not self._offer and prepared(self.config, self.keystore) is None:
            entry = self.roster.custodian(self.config.id)
            self._offer = make_offer(self.config, entry, self.keystore.identity(), int(self.clock()))

    @property
    def trusts_development(self) -> bool:
        """Whether the accepted reference values name a development root, even if they have expired."""
        accepted = self.bulletins.accepted(REFERENCE_VALUES)
        return accepted is not None and accepted.value.trusts_development

    def warnings(self) -> list[str]:
        """Conditions that the admin should correct, one sentence or more for each."""
        return warnings_of(self)

    @property
    def current_until(self) -> int:
        """Releases stop after this moment, unless the decision time advances."""
        return self.witness.decided_at + self.config.max_decision_age

    def ledger_warnings(self) -> list[str]:
        """Warnings about waiting changes, erasures, rosters, new ledgers and an older disk. Operators see them."""
        found = self.waiting.warnings() + self.consents.warnings() + self.witness.warnings()
        found += self.restoration.warnings()
        found += self.reader.rivals.warnings() or self.rosters.warnings(self.current_until)
        return found + (self.decisions.warnings() if self.decisions else [])

    def close(self) -> None:
        """Wipe the seeds in memory and close the keystore."""
        self.epochs.wipe()
        self.keystore.close()

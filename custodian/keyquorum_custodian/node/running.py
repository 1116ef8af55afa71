"""Opens a custodian, and collects the warnings for its admin."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.subjects import INEFFECTIVE_WARNING
from keyquorum_core.times import duration, moment
from keyquorum_custodian.backup.records import backup_warnings
from keyquorum_custodian.config import CustodianConfig, load_config
from keyquorum_custodian.decide.records import DESTROYED
from keyquorum_custodian.keystore.sealing.schemes import Secret
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.keystore.token_cleanup import leftover_warnings
from keyquorum_custodian.node.folder import load_roster
from keyquorum_custodian.node.parts import CustodianParts
from keyquorum_custodian.renewal import prepared
from keyquorum_custodian.tls_files import make_offer, tls_warnings
from keyquorum_custodian.trust.bulletins import BULLETIN_KINDS

_SOON = 14 * 86400


def open_node(
    directory: Path,
    secret: Secret,
    *,
    clock: Callable[[], float] = time.time,
    keystore: type[Keystore] = Keystore,
) -> CustodianNode:
    """Open a custodian's folder. ``secret`` opens its keystore. Raises the error of the check that failed, after
    closing the keystore."""
    config = load_config(directory)
    # Opening a keystore upgrades it. A cluster that has not migrated may still need its previous release.
    load_roster(config, int(clock()))
    return assemble(config, keystore.open(config.keystore, secret, module=config.pkcs11_module), clock)


def assemble(config: CustodianConfig, store: Keystore, clock: Callable[[], float]) -> CustodianNode:
    """Build the custodian from its open keystore. Raises the errors of :func:`open_node`, after closing the
    keystore."""
    try:
        return CustodianNode(config, store, clock)
    except BaseException:
        store.close()
        raise


class CustodianNode(CustodianParts):
    """A custodian ready to serve. ``releases`` and ``refusals`` count since ``started_at``."""

    releases = 0
    refusals = 0
    _offer = b""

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
        return _warnings_of(self)

    @property
    def current_until(self) -> int:
        """Releases stop after this moment, unless the decision time advances."""
        return self.witness.decided_at + self.config.max_decision_age

    def ledger_warnings(self) -> list[str]:
        """Warnings about waiting changes, erasures, rosters, new ledgers and an older disk. Operators see them."""
        found = self.waiting.warnings() + self.consents.warnings() + self.witness.warnings()
        found += self.restoration.warnings()
        found += self.reader.rivals.warnings() or self.rosters.warnings(self.current_until)
        found += self.commits.warnings()
        # Owners see these warnings too, so this one does not say who is listed.
        return found + ([INEFFECTIVE_WARNING] if self.ineffective_entries.sentences() else [])

    def flush(self) -> None:
        """Write the data that need not be on the disk before an answer. Raises ``STORAGE``."""
        self.appraisals.flush(int(self.clock()))
        self.policy.flush()

    def close(self) -> None:
        """Wipe the seeds in memory and close the keystore."""
        self.epochs.wipe()
        self.keystore.close()


def _warnings_of(node: CustodianNode) -> list[str]:
    out = _of_reference_values(node) + _of_restore(node) + _of_keystore(node) + _of_witness(node)
    out += node.ledger_warnings() + node.policy.warnings() + list(node.ineffective_entries.sentences())
    out += [
        f"The task for {task.duty} KEEPS CRASHING ({task.error}). The log has the error."
        for task in node.crashes.crashing()
    ]
    if node.quarantine.in_force:
        out.append(
            f"{node.quarantine.in_force} QUARANTINED: workers whose later attestation failed; see"
            " `keyquorum-custodian quarantine list`."
        )
    node.owners.all()
    out += [f"owner file {name} is skipped: {problem}" for name, problem in sorted(node.owners.broken.items())]
    out += node.awaited_owners.warnings() + node.added_owners.look()
    if (renewal := prepared(node.config, node.keystore)) is not None:
        fingerprint = renewal.card.custodian.identity.fingerprint
        out.append(
            f"NEW KEYS ARE READY: this custodian uses them as soon as the roster names them; fingerprint {fingerprint}"
        )
    if (problem := node.keystore.problem) is not None:
        out.append(f"KEYS CANNOT BE RELEASED: {problem}")
    out += tls_warnings(node.config, node.roster, node.tls_identity, int(node.clock()))
    out += [
        f"no {kind.name} accepted yet, so no worker gets a share; see docs/guides/custodian/acceptance.md"
        for kind in BULLETIN_KINDS
        if not node.bulletins.digest(kind.name)
    ]
    out += node.collateral.signer_warnings(node.sources.views())
    if clock_problem := node.policy.clock_problem():  # by the saved time, valid documents look expired
        return [clock_problem, *out, *node.ledger_documents.warnings()]
    return out + node.bulletins.warnings() + node.ledger_documents.warnings() + node.collateral.warnings()


def _of_reference_values(node: CustodianNode) -> list[str]:
    out: list[str] = []
    if node.trusts_development:
        out.append(
            "DEVELOPMENT HARDWARE IS TRUSTED: the reference values name a development root, so this custodian"
            " can accept evidence that software made. Never do this in production."
        )
    if (reference := node.bulletins.accepted(REFERENCE_VALUES)) is not None:
        out += reference.value.warnings()
        out += [
            f"the grace period of {what} expires on {moment(until)}; workers that still need it then get no keys"
            for what, until in reference.value.grace_periods
            if 0 <= until - node.clock() < _SOON
        ]
    return out


def _of_restore(node: CustodianNode) -> list[str]:
    out: list[str] = []
    if node.restore_state.restored:
        out.append(
            "RESTORED FROM A BACKUP: this custodian releases and cosigns nothing until you approve the restore and"
            " the other custodians testify; see docs/guides/custodian/restore.md."
            f" Now: {node.restoration.waits_for}"
        )
    if node.restore_state.unheard:
        out.append(
            f"RETURNED WITHOUT THE RECOVERY STATEMENT OF {', '.join(node.restore_state.unheard)}: this"
            " custodian does not know yet what only they can report. It asks them as soon as they are back."
        )
    out += node.operator_recovery.warnings()
    out += [
        f"{key_id} epoch {epoch} is WITHHELD: it was destroyed after the backup, according to {', '.join(names)}"
        for (key_id, epoch), names in sorted(node.restore_state.withheld.items())
        if (row := node.keystore.epoch(key_id, epoch)) is not None and row.state != DESTROYED
    ]
    return out


def _of_keystore(node: CustodianNode) -> list[str]:
    out: list[str] = []
    out += backup_warnings(node.keystore, node.epochs.canaries())
    if node.keystore.token_seeds is not None:
        out += node.keystore.token_seeds.warnings()
    out += leftover_warnings(node.keystore)
    return out


def _of_witness(node: CustodianNode) -> list[str]:
    out: list[str] = []
    out += [
        f"LEDGER ALARM {alarm.number}: proof of a {alarm.kind}. This custodian releases nothing until an operator"
        " clears the alarm; see `keyquorum-custodian ledger alarms`."
        for alarm in node.witness.open_alarms
    ]
    now, half = int(node.clock()), node.config.max_decision_age // 2
    if now - node.witness.decided_at > half and node.changes.needed_roster() is None:
        late = sorted(name for name, until in node.witness.vouched_until.items() if now - until > half)
        late = late or node.vouchers.behind()
        since = f"for {duration(now - node.witness.decided_at)}" if node.witness.decided_at else "so far"
        out.append(
            f"{since} too few custodians or witnesses have cosigned this view of"
            f" the ledger. Missing: {', '.join(late)}. After {duration(node.config.max_decision_age)} releases stop"
        )
    return out

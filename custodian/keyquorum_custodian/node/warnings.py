"""What a custodian's status tells its admin to correct."""

from __future__ import annotations

from typing import TYPE_CHECKING

from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_custodian.backup.records import backup_warnings
from keyquorum_custodian.keystore.records import DESTROYED
from keyquorum_custodian.keystore.token_cleanup import leftover_warnings
from keyquorum_custodian.renewal import prepared
from keyquorum_custodian.tls_files import tls_warnings
from keyquorum_custodian.trust.bulletins import BULLETIN_KINDS
from keyquorum_runtime.timestamps import duration, moment

if TYPE_CHECKING:
    from keyquorum_custodian.node.parts import Node

__all__ = ["warnings_of"]

_SOON = 14 * 86400


def warnings_of(node: Node) -> list[str]:
    out = _of_reference_values(node) + _of_restore(node) + _of_keystore(node) + _of_witness(node)
    out += node.ledger_warnings() + node.policy.warnings()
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
    if node.roster.log_key is None:
        out.append("the roster names no ledger, so this custodian releases nothing")
    if (problem := node.keystore.problem) is not None:
        out.append(f"KEYS CANNOT BE RELEASED: {problem}")
    out += tls_warnings(node.config, node.roster, node.tls_identity, int(node.clock()))
    out += [
        f"no {kind.name} accepted yet, so no worker gets a share; see docs/guides/custodian/acceptance.md"
        for kind in BULLETIN_KINDS
        if not node.bulletins.digest(kind.name)
    ]
    out += node.collateral.signer_warnings(node.changes)
    if clock_problem := node.policy.clock_problem():  # by the saved time, valid documents look expired
        return [clock_problem, *out, *node.ledger_documents.warnings()]
    return out + node.bulletins.warnings() + node.ledger_documents.warnings() + node.collateral.warnings()


def _of_reference_values(node: Node) -> list[str]:
    out: list[str] = []
    if node.trusts_development:
        out.append(
            "DEVELOPMENT HARDWARE IS TRUSTED: the reference values name a development root, so this custodian"
            " can accept evidence that software made. Never do this in production."
        )
    if (reference := node.bulletins.accepted(REFERENCE_VALUES)) is not None:
        out += reference.value.warnings()
        out += [
            f"the grace period of {what} ends on {moment(until)}; workers that still need it then get no keys"
            for what, until in reference.value.grace_periods
            if 0 <= until - node.clock() < _SOON
        ]
    return out


def _of_restore(node: Node) -> list[str]:
    out: list[str] = []
    if node.restore_state.restored:
        out.append(
            "RESTORED FROM A BACKUP: this custodian releases and cosigns nothing until you approve the restore and"
            " the other custodians testify; see docs/guides/custodian/restore.md."
            f" Now: {node.restoration.waits_for}"
        )
    if node.restore_state.unheard:
        out.append(
            f"RETURNED WITHOUT THE TESTIMONY OF {', '.join(node.restore_state.unheard)}: this custodian does not"
            " know yet what only they can report. It asks them as soon as they are back."
        )
    out += node.operator_recovery.warnings()
    out += [
        f"{key_id} epoch {epoch} is WITHHELD: it was destroyed after the backup, according to {', '.join(names)}"
        for (key_id, epoch), names in sorted(node.restore_state.withheld.items())
        if (row := node.keystore.epoch(key_id, epoch)) is not None and row.state != DESTROYED
    ]
    return out


def _of_keystore(node: Node) -> list[str]:
    out: list[str] = []
    out += backup_warnings(node.keystore, node.epochs.canaries())
    if node.keystore.token_seeds is not None:
        out += node.keystore.token_seeds.warnings()
    out += leftover_warnings(node.keystore)
    return out


def _of_witness(node: Node) -> list[str]:
    out: list[str] = []
    out += [
        f"LEDGER ALARM {alarm.number}: proof of a {alarm.kind}. This custodian releases nothing until an operator"
        " clears the alarm; see `keyquorum-custodian ledger alarms`."
        for alarm in node.witness.open_alarms
    ]
    now, half = int(node.clock()), node.config.max_decision_age // 2
    if node.witness.log and now - node.witness.decided_at > half and node.changes.needed_roster() is None:
        late = sorted(name for name, until in node.witness.vouched_until.items() if now - until > half)
        late = late or (node.witness.vouchers.behind() if node.witness.vouchers else [])
        since = f"for {duration(now - node.witness.decided_at)}" if node.witness.decided_at else "so far"
        out.append(
            f"{since} too few custodians or witnesses have vouched for this view of"
            f" the ledger. Missing: {', '.join(late)}. After {duration(node.config.max_decision_age)} releases stop"
        )
    return out

"""Where the modules and names of release 0.2 are now (:mod:`keyquorum_core.legacy.old_names`)."""

from typing import Final

MODULES: Final = {
    "keyquorum_custodian.drill_faults": "keyquorum_custodian.drills.faults",
    "keyquorum_custodian.release.revoked_grants": "keyquorum_custodian.legacy.revoked_grants",
    "keyquorum_custodian.release.simulated_worker": "keyquorum_custodian.drills.simulated_worker",
    "keyquorum_custodian.server.collateral": "keyquorum_custodian.server.calls.collateral",
    "keyquorum_custodian.server.data_notices": "keyquorum_custodian.server.calls.data_notices",
    "keyquorum_custodian.server.data_sets": "keyquorum_custodian.server.calls.data_sets",
    "keyquorum_custodian.server.description": "keyquorum_custodian.server.calls.description",
    "keyquorum_custodian.server.drills": "keyquorum_custodian.server.calls.drills",
    "keyquorum_custodian.server.late_answers": "keyquorum_custodian.server.calls.late_answers",
    "keyquorum_custodian.server.ledger_copies": "keyquorum_custodian.server.calls.ledger_copies",
    "keyquorum_custodian.server.operator_recovery": "keyquorum_custodian.server.calls.operator_recovery",
    "keyquorum_custodian.server.release_stream": "keyquorum_custodian.server.calls.release_stream",
    "keyquorum_custodian.server.renewal": "keyquorum_custodian.server.calls.renewal",
    "keyquorum_custodian.server.restore": "keyquorum_custodian.server.calls.restore",
    "keyquorum_custodian.server.services": "keyquorum_custodian.server.calls.services",
}
NAMES: Final[dict[str, dict[str, str]]] = {
    "keyquorum_custodian.ceremonies.steps": {
        "SealedPart": "keyquorum_core.ceremony.parts:SealedPart",
        "Shared": "keyquorum_custodian.ceremonies.make:Shared",
    },
    "keyquorum_custodian.drills.faults": {
        "spoilt": "keyquorum_custodian.drills.faults:_spoilt",
    },
    "keyquorum_custodian.keystore.records": {
        "ACTIVE": "keyquorum_custodian.decide.records:ACTIVE",
        "ApprovalRow": "keyquorum_custodian.decide.records:ApprovalRow",
        "CeremonyRow": "keyquorum_custodian.decide.records:CeremonyRow",
        "DESTROYED": "keyquorum_custodian.decide.records:DESTROYED",
        "EpochRow": "keyquorum_custodian.decide.records:EpochRow",
        "RETIRED": "keyquorum_custodian.decide.records:RETIRED",
        "cannot_give": "keyquorum_custodian.decide.records:cannot_give",
    },
    "keyquorum_custodian.keystore.restore_state": {
        "Standing": "keyquorum_custodian.keystore.restore_state:RestoreState",
    },
    "keyquorum_custodian.keystore.sealing.token_seeds": {
        "INSTANCE_SIZE": "keyquorum_custodian.keystore.sealing.record:INSTANCE_SIZE",
    },
    "keyquorum_custodian.offload": {
        "Work": "keyquorum_custodian.decide.ceremonies.seat:Work",
    },
    "keyquorum_custodian.release.leases": {
        "Lease": "keyquorum_custodian.decide.release.leases:Lease",
    },
    "keyquorum_custodian.server.calls.drills": {
        "CanaryService": "keyquorum_custodian.server.calls.drills:DrillService",
        "FirmwareService": "keyquorum_custodian.server.calls.drills:DrillService",
    },
    "keyquorum_custodian.server.calls.release_stream": {
        "report": "keyquorum_runtime.system.logs:report",
    },
    "keyquorum_custodian.server.sealed_node": {
        "Progress": "keyquorum_custodian.server.sealed_node:UnlockProgress",
    },
    "keyquorum_custodian.trust.approvals": {
        "APPROVED": "keyquorum_custodian.decide.ceremonies.approval:APPROVED",
        "AUTOMATIC": "keyquorum_custodian.config:AUTOMATIC",
        "REJECTED": "keyquorum_custodian.decide.ceremonies.approval:REJECTED",
    },
    "keyquorum_custodian.trust.bulletins": {
        "Accepted": "keyquorum_custodian.decide.documents:Accepted",
    },
    "keyquorum_custodian.trust.data_notices": {
        "Dependent": "keyquorum_custodian.trust.data_notices:RegisteredOwner",
    },
    "keyquorum_custodian.trust.owners": {
        "Operators": "keyquorum_custodian.decide.documents:Operators",
    },
}

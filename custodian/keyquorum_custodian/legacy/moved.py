"""Where the modules and names of release 0.2 are now (:mod:`keyquorum_core.legacy.old_names`)."""

from typing import Final

MODULES: Final = {
    "keyquorum_custodian.backup.unproven": "keyquorum_custodian.backup.unconfirmed_return",
    "keyquorum_custodian.drill_faults": "keyquorum_custodian.drills.faults",
    "keyquorum_custodian.keys.verified": "keyquorum_custodian.keys.verified_epochs",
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
    "keyquorum_custodian.backup.restore": {
        "Restored": "keyquorum_custodian.backup.restore:RestoredCustodian",
    },
    "keyquorum_custodian.ceremonies.context": {
        "CeremonySeat": "keyquorum_custodian.ceremonies.context:CeremonyContext",
    },
    "keyquorum_custodian.ceremonies.destroy": {
        "Destroying": "keyquorum_custodian.ceremonies.destroy:DestroyParticipant",
    },
    "keyquorum_custodian.ceremonies.make": {
        "Making": "keyquorum_custodian.ceremonies.make:MakeParticipant",
        "Shared": "keyquorum_custodian.ceremonies.make:ShareStepAnswer",
    },
    "keyquorum_custodian.ceremonies.rebuild": {
        "Rebuilding": "keyquorum_custodian.ceremonies.rebuild:RebuildParticipant",
    },
    "keyquorum_custodian.ceremonies.steps": {
        "Ceremonies": "keyquorum_custodian.ceremonies.steps:CeremonyParticipant",
        "SealedPart": "keyquorum_core.ceremony.parts:SealedPart",
        "Shared": "keyquorum_custodian.ceremonies.make:ShareStepAnswer",
    },
    "keyquorum_custodian.cli.sealing": {
        "say_void": "keyquorum_custodian.cli.sealing:say_rejected",
    },
    "keyquorum_custodian.drills.faults": {
        "spoilt": "keyquorum_custodian.drills.faults:_spoilt",
    },
    "keyquorum_custodian.keys.epochs": {
        "Epochs": "keyquorum_custodian.keys.epochs:EpochsInUse",
    },
    "keyquorum_custodian.keys.verified_epochs": {
        "Facts": "keyquorum_custodian.keys.verified_epochs:EpochCertificateFacts",
    },
    "keyquorum_custodian.keystore.database": {
        "Group": "keyquorum_custodian.keystore.database:CommitGroup",
    },
    "keyquorum_custodian.keystore.records": {
        "ACTIVE": "keyquorum_custodian.decide.records:ACTIVE",
        "ApprovalRow": "keyquorum_custodian.decide.records:ApprovalRow",
        "CeremonyRow": "keyquorum_custodian.decide.records:CeremonyRecordRow",
        "DESTROYED": "keyquorum_custodian.decide.records:DESTROYED",
        "EpochRow": "keyquorum_custodian.decide.records:EpochRow",
        "RETIRED": "keyquorum_custodian.decide.records:RETIRED",
        "cannot_give": "keyquorum_custodian.decide.records:cannot_give",
    },
    "keyquorum_custodian.keystore.restore_state": {
        "Mark": "keyquorum_custodian.keystore.restore_state:RestoreRecord",
        "Standing": "keyquorum_custodian.keystore.restore_state:RestoreState",
        "write_mark": "keyquorum_custodian.keystore.restore_state:write_restore_record",
    },
    "keyquorum_custodian.keystore.sealing.record": {
        "Scheme": "keyquorum_custodian.keystore.sealing.record:SealingScheme",
    },
    "keyquorum_custodian.keystore.sealing.token": {
        "Token": "keyquorum_custodian.keystore.sealing.token:Pkcs11Token",
    },
    "keyquorum_custodian.keystore.sealing.token_seeds": {
        "INSTANCE_SIZE": "keyquorum_custodian.keystore.sealing.record:INSTANCE_SIZE",
    },
    "keyquorum_custodian.keystore.store": {
        "ReleaseRecord": "keyquorum_custodian.keystore.store:StoredRelease",
    },
    "keyquorum_custodian.ledger.copies": {
        "LeafCopies": "keyquorum_custodian.ledger.copies:EntryCopies",
    },
    "keyquorum_custodian.ledger.store": {
        "Alarm": "keyquorum_custodian.ledger.store:StoredAlarm",
    },
    "keyquorum_custodian.metrics": {
        "Metrics": "keyquorum_custodian.metrics:CustodianMetrics",
    },
    "keyquorum_custodian.node": {
        "Node": "keyquorum_custodian.node:CustodianNode",
    },
    "keyquorum_custodian.offload": {
        "Work": "keyquorum_custodian.decide.ceremonies.context:Offload",
    },
    "keyquorum_custodian.operator.quarantine": {
        "Entry": "keyquorum_custodian.operator.quarantine:QuarantineListing",
        "lift_offline": "keyquorum_custodian.operator.quarantine:reinstate_offline",
    },
    "keyquorum_custodian.release.leases": {
        "Lease": "keyquorum_custodian.decide.release.leases:Lease",
    },
    "keyquorum_custodian.release.policy": {
        "KeptTime": "keyquorum_custodian.release.policy:RetainedTime",
    },
    "keyquorum_custodian.release.revocations": {
        "Withdrawn": "keyquorum_custodian.release.revocations:CustodianRevocations",
    },
    "keyquorum_custodian.server.calls.collateral": {
        "CollateralService": "keyquorum_custodian.server.calls.collateral:CollateralStoreService",
    },
    "keyquorum_custodian.server.calls.data_notices": {
        "DataNoticesService": "keyquorum_custodian.server.calls.data_notices:DataNoticeStoreService",
    },
    "keyquorum_custodian.server.calls.description": {
        "Description": "keyquorum_custodian.server.calls.description:CustodianDescriber",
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
        "Approvals": "keyquorum_custodian.trust.approvals:AdminApprovals",
        "REJECTED": "keyquorum_custodian.decide.ceremonies.approval:REJECTED",
    },
    "keyquorum_custodian.trust.bulletins": {
        "Accepted": "keyquorum_custodian.decide.documents:Accepted",
    },
    "keyquorum_custodian.trust.data_notices": {
        "Dependent": "keyquorum_custodian.trust.data_notices:RegisteredOwner",
    },
    "keyquorum_custodian.trust.delivery": {
        "Delivery": "keyquorum_custodian.trust.delivery:DocumentDelivery",
    },
    "keyquorum_custodian.trust.owners": {
        "Operators": "keyquorum_custodian.decide.documents:Operators",
    },
}

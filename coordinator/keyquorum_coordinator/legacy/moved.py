"""Where the modules and names of release 0.2 are now (:mod:`keyquorum_core.legacy.old_names`)."""

from typing import Final

MODULES: Final = {
    "keyquorum_coordinator.api.agents": "keyquorum_coordinator.services.api",
    "keyquorum_coordinator.api.cluster_status": "keyquorum_coordinator.admin.status.cluster_status",
    "keyquorum_coordinator.api.data_notices": "keyquorum_coordinator.data.notices_api",
    "keyquorum_coordinator.api.data_store": "keyquorum_coordinator.data.store_api",
    "keyquorum_coordinator.api.sealing": "keyquorum_coordinator.data.sealing_api",
    "keyquorum_coordinator.api.services": "keyquorum_coordinator.api.handlers",
    "keyquorum_coordinator.ceremonies": "keyquorum_coordinator.admin.ceremonies",
    "keyquorum_coordinator.ceremonies.rejoin": "keyquorum_coordinator.ledger.restoring.rejoin",
    "keyquorum_coordinator.custodians.accepted": "keyquorum_coordinator.custodians.accepted_certificates",
    "keyquorum_coordinator.custodians.priority": "keyquorum_coordinator.pacing",
    "keyquorum_coordinator.drills": "keyquorum_coordinator.admin.drills",
    "keyquorum_coordinator.jobs.artifacts": "keyquorum_coordinator.jobs.stored.artifacts",
    "keyquorum_coordinator.jobs.causes": "keyquorum_coordinator.jobs.dispatching.causes",
    "keyquorum_coordinator.jobs.deadlines": "keyquorum_coordinator.jobs.stored.deadlines",
    "keyquorum_coordinator.jobs.denials": "keyquorum_coordinator.jobs.releasing.denials",
    "keyquorum_coordinator.jobs.dispatch": "keyquorum_coordinator.jobs.dispatching.dispatch",
    "keyquorum_coordinator.jobs.grants": "keyquorum_coordinator.sharing.grants",
    "keyquorum_coordinator.jobs.interim": "keyquorum_coordinator.jobs.stored.live_artifacts",
    "keyquorum_coordinator.jobs.leaves": "keyquorum_coordinator.jobs.stored.ledger_entries",
    "keyquorum_coordinator.jobs.matching": "keyquorum_coordinator.jobs.dispatching.matching",
    "keyquorum_coordinator.jobs.moves": "keyquorum_coordinator.jobs.stored.row_updates",
    "keyquorum_coordinator.jobs.quarantine": "keyquorum_coordinator.jobs.dispatching.quarantine",
    "keyquorum_coordinator.jobs.queue": "keyquorum_coordinator.jobs.dispatching.queue",
    "keyquorum_coordinator.jobs.records": "keyquorum_coordinator.jobs.stored.records",
    "keyquorum_coordinator.jobs.releases": "keyquorum_coordinator.jobs.releasing.releases",
    "keyquorum_coordinator.jobs.revocations": "keyquorum_coordinator.admin.revocations",
    "keyquorum_coordinator.jobs.services": "keyquorum_coordinator.services.store",
    "keyquorum_coordinator.jobs.states": "keyquorum_coordinator.jobs.stored.states",
    "keyquorum_coordinator.jobs.storage_health": "keyquorum_coordinator.admin.status.storage",
    "keyquorum_coordinator.jobs.store": "keyquorum_coordinator.jobs.stored.store",
    "keyquorum_coordinator.jobs.uncommitted": "keyquorum_coordinator.jobs.stored.uncommitted",
    "keyquorum_coordinator.jobs.uploads": "keyquorum_coordinator.jobs.stored.uploads",
    "keyquorum_coordinator.jobs.workers": "keyquorum_coordinator.jobs.dispatching.workers",
    "keyquorum_coordinator.keys": "keyquorum_coordinator.admin.keys",
    "keyquorum_coordinator.ledger.auditors_copy": "keyquorum_coordinator.ledger.restoring.auditors_copy",
    "keyquorum_coordinator.ledger.checkpoint_store": "keyquorum_coordinator.ledger.stores.checkpoint_store",
    "keyquorum_coordinator.ledger.checks": "keyquorum_coordinator.ledger.stores.checks",
    "keyquorum_coordinator.ledger.confirmation": "keyquorum_coordinator.ledger.restoring.confirmation",
    "keyquorum_coordinator.ledger.continuing": "keyquorum_coordinator.ledger.restoring.successor_ledger",
    "keyquorum_coordinator.ledger.copies": "keyquorum_coordinator.ledger.witnessing.copies",
    "keyquorum_coordinator.ledger.cosignatures": "keyquorum_coordinator.ledger.witnessing.cosignatures",
    "keyquorum_coordinator.ledger.cosigning": "keyquorum_coordinator.ledger.witnessing.cosigning",
    "keyquorum_coordinator.ledger.edge": "keyquorum_coordinator.ledger.stores.edge",
    "keyquorum_coordinator.ledger.http_post": "keyquorum_coordinator.ledger.witnessing.http_post",
    "keyquorum_coordinator.ledger.independent_witnesses": (
        "keyquorum_coordinator.ledger.witnessing.independent_witnesses"
    ),
    "keyquorum_coordinator.ledger.leaf_store": "keyquorum_coordinator.ledger.stores.entry_store",
    "keyquorum_coordinator.ledger.newest_file": "keyquorum_coordinator.ledger.restoring.newest_file",
    "keyquorum_coordinator.ledger.recovery": "keyquorum_coordinator.ledger.restoring.recovery",
    "keyquorum_coordinator.ledger.sql_store": "keyquorum_coordinator.ledger.stores.sql_store",
    "keyquorum_coordinator.ledger.tile_store": "keyquorum_coordinator.ledger.stores.tile_store",
    "keyquorum_coordinator.storage.data_tables": "keyquorum_coordinator.data.tables",
    "keyquorum_coordinator.storage.sealing_tables": "keyquorum_coordinator.data.sealing_tables",
    "keyquorum_coordinator.storage.service_tables": "keyquorum_coordinator.services.tables",
}
NAMES: Final[dict[str, dict[str, str]]] = {
    "keyquorum_coordinator.admin.ceremonies.destroy": {
        "Destroying": "keyquorum_coordinator.admin.ceremonies.destroy:DestroyDriver",
    },
    "keyquorum_coordinator.admin.ceremonies.driver": {
        "Asked": "keyquorum_coordinator.admin.ceremonies.driver:StepAnswers",
        "Driver": "keyquorum_coordinator.admin.ceremonies.driver:CeremonyDriver",
        "Progress": "keyquorum_coordinator.admin.ceremonies.driver:CeremonyProgress",
    },
    "keyquorum_coordinator.admin.ceremonies.make": {
        "Making": "keyquorum_coordinator.admin.ceremonies.make:MakeDriver",
    },
    "keyquorum_coordinator.admin.ceremonies.manager": {
        "Ceremonies": "keyquorum_coordinator.admin.ceremonies.manager:CeremonyManager",
        "CeremonyRecord": "keyquorum_coordinator.admin.ceremonies.manager:StoredCeremony",
        "Progress": "keyquorum_coordinator.admin.ceremonies.driver:CeremonyProgress",
    },
    "keyquorum_coordinator.admin.ceremonies.rebuild": {
        "Rebuilding": "keyquorum_coordinator.admin.ceremonies.rebuild:RebuildDriver",
    },
    "keyquorum_coordinator.admin.ceremonies.scheduled_plans": {
        "Certified": "keyquorum_coordinator.admin.ceremonies.scheduled_plans:CertifiedEpoch",
    },
    "keyquorum_coordinator.admin.drills.engine": {
        "Circumstances": "keyquorum_coordinator.admin.drills.engine:DrillContext",
        "Drills": "keyquorum_coordinator.admin.drills.engine:DrillEngine",
        "Event": "keyquorum_coordinator.admin.drills.engine:TimelineEvent",
    },
    "keyquorum_coordinator.admin.drills.identity": {
        "DRILL_OWNER": "keyquorum_core.joining.request:DRILL_OWNER",
    },
    "keyquorum_coordinator.admin.drills.probing": {
        "Probe": "keyquorum_coordinator.admin.drills.probing:CanaryProbe",
    },
    "keyquorum_coordinator.admin.drills.rehearsal": {
        "lift_everywhere": "keyquorum_coordinator.admin.drills.rehearsal:reinstate_everywhere",
    },
    "keyquorum_coordinator.admin.drills.store": {
        "Summary": "keyquorum_coordinator.admin.drills.store:DrillSummary",
    },
    "keyquorum_coordinator.admin.keys.quorums": {
        "Certified": "keyquorum_coordinator.admin.keys.quorums:CertifiedQuorum",
    },
    "keyquorum_coordinator.admin.revocations": {
        "Withdrawals": "keyquorum_coordinator.admin.revocations:RevocationsInForce",
    },
    "keyquorum_coordinator.admin.status.cluster_status": {
        "Standing": "keyquorum_coordinator.admin.status.cluster_status:StatusReporter",
    },
    "keyquorum_coordinator.admin.status.storage": {
        "ARTIFACTS": "keyquorum_runtime.readiness.storage:STORE",
    },
    "keyquorum_coordinator.api.access": {
        "Desk": "keyquorum_coordinator.api.requests.jobs:JobRequests",
    },
    "keyquorum_coordinator.api.certificates": {
        "REFUSED": "keyquorum_coordinator.backup.withdrawals:REFUSED",
    },
    "keyquorum_coordinator.background": {
        "Followed": "keyquorum_coordinator.background:BackgroundTask",
        "Shared": "keyquorum_coordinator.background:SharedComputation",
    },
    "keyquorum_coordinator.custodians.connection": {
        "Link": "keyquorum_coordinator.custodians.connection:CustodianLink",
    },
    "keyquorum_coordinator.custodians.release_stream": {
        "Lane": "keyquorum_coordinator.custodians.release_stream:StreamLane",
    },
    "keyquorum_coordinator.data.notices": {
        "Notices": "keyquorum_coordinator.data.notices:NoticeRelay",
    },
    "keyquorum_coordinator.jobs.admission": {
        "JobFacts": "keyquorum_coordinator.jobs.admission:StoredJobFacts",
        "check_opening": "keyquorum_coordinator.jobs.admission:check_key_commitment",
    },
    "keyquorum_coordinator.jobs.dispatching.matching": {
        "Machine": "keyquorum_coordinator.jobs.dispatching.matching:WorkerMachine",
        "Needs": "keyquorum_coordinator.jobs.dispatching.matching:JobRequirements",
        "Room": "keyquorum_coordinator.jobs.dispatching.matching:WorkerCapacity",
    },
    "keyquorum_coordinator.jobs.dispatching.quarantine": {
        "Quarantined": "keyquorum_coordinator.jobs.dispatching.quarantine:QuarantinedWorker",
        "Verdicts": "keyquorum_coordinator.jobs.dispatching.quarantine:EvidenceRefusals",
    },
    "keyquorum_coordinator.jobs.dispatching.workers": {
        "Workers": "keyquorum_coordinator.jobs.dispatching.workers:WorkerRegistry",
    },
    "keyquorum_coordinator.jobs.releasing.releases": {
        "Releases": "keyquorum_coordinator.jobs.releasing.releases:ReleaseRunner",
        "Shown": "keyquorum_coordinator.jobs.releasing.releases:ProvenLeaf",
    },
    "keyquorum_coordinator.jobs.stored.artifacts": {
        "ArtifactState": "keyquorum_coordinator.jobs.stored.uploads:ArtifactState",
        "CHECKPOINTS": "keyquorum_core.job.live_artifacts:CHECKPOINT_KINDS",
        "CHUNK": "keyquorum_coordinator.jobs.stored.uploads:CHUNK",
        "Upload": "keyquorum_coordinator.jobs.stored.uploads:Upload",
        "WriteRight": "keyquorum_coordinator.jobs.stored.uploads:WriteRight",
    },
    "keyquorum_coordinator.jobs.stored.ledger_entries": {
        "result_leaf": "keyquorum_coordinator.jobs.stored.ledger_entries:result_entry",
        "submission_leaf": "keyquorum_coordinator.jobs.stored.ledger_entries:submission_entry",
    },
    "keyquorum_coordinator.jobs.stored.records": {
        "Job": "keyquorum_coordinator.jobs.stored.records:StoredJob",
        "JobEvent": "keyquorum_coordinator.jobs.stored.records:StoredJobEvent",
    },
    "keyquorum_coordinator.jobs.stored.uploads": {
        "Known": "keyquorum_coordinator.jobs.stored.uploads:KnownParts",
        "Part": "keyquorum_coordinator.jobs.stored.uploads:UploadPart",
    },
    "keyquorum_coordinator.ledger.log": {
        "Entry": "keyquorum_coordinator.ledger.log:LogPosition",
        "Log": "keyquorum_coordinator.ledger.log:TransparencyLog",
    },
    "keyquorum_coordinator.ledger.restoring.confirmation": {
        "Confirmation": "keyquorum_coordinator.ledger.restoring.confirmation:NewestLogCheck",
    },
    "keyquorum_coordinator.ledger.restoring.recovery": {
        "Holder": "keyquorum_coordinator.ledger.restoring.recovery:CopyHolder",
    },
    "keyquorum_coordinator.ledger.restoring.rejoin": {
        "Vouching": "keyquorum_coordinator.ledger.restoring.rejoin:RejoinRelay",
    },
    "keyquorum_coordinator.ledger.sequencer": {
        "Entry": "keyquorum_coordinator.ledger.log:LogPosition",
    },
    "keyquorum_coordinator.ledger.setup": {
        "restore_leaves": "keyquorum_coordinator.ledger.setup:restore_entries",
    },
    "keyquorum_coordinator.ledger.stores.entry_store": {
        "LeafStore": "keyquorum_coordinator.ledger.stores.entry_store:EntryStore",
        "Stored": "keyquorum_coordinator.ledger.stores.entry_store:StoredEntries",
    },
    "keyquorum_coordinator.ledger.witnessing.http_post": {
        "Answer": "keyquorum_coordinator.ledger.witnessing.http_post:HttpAnswer",
    },
    "keyquorum_coordinator.metrics": {
        "Metrics": "keyquorum_coordinator.metrics:CoordinatorMetrics",
    },
    "keyquorum_coordinator.pacing": {
        "Precedence": "keyquorum_coordinator.pacing:Pacer",
    },
    "keyquorum_coordinator.services.store": {
        "leased": "keyquorum_coordinator.services.agents:leased",
        "leave": "keyquorum_coordinator.services.agents:leave",
        "refused": "keyquorum_coordinator.services.agents:refused",
        "take_place": "keyquorum_coordinator.services.agents:take_place",
    },
    "keyquorum_coordinator.storage.database": {
        "database_file": "keyquorum_coordinator.storage.engine:database_file",
        "make_engine": "keyquorum_coordinator.storage.engine:make_engine",
    },
}

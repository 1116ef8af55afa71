"""Where the modules and names of release 0.2 are now (:mod:`keyquorum_core.legacy.old_names`)."""

from typing import Final

MODULES: Final = {
    "keyquorum_coordinator.ceremonies.rejoin": "keyquorum_coordinator.ledger.restoring.rejoin",
    "keyquorum_coordinator.jobs.artifacts": "keyquorum_coordinator.jobs.stored.artifacts",
    "keyquorum_coordinator.jobs.causes": "keyquorum_coordinator.jobs.dispatching.causes",
    "keyquorum_coordinator.jobs.deadlines": "keyquorum_coordinator.jobs.stored.deadlines",
    "keyquorum_coordinator.jobs.denials": "keyquorum_coordinator.jobs.releasing.denials",
    "keyquorum_coordinator.jobs.dispatch": "keyquorum_coordinator.jobs.dispatching.dispatch",
    "keyquorum_coordinator.jobs.grants": "keyquorum_coordinator.jobs.releasing.grants",
    "keyquorum_coordinator.jobs.interim": "keyquorum_coordinator.jobs.stored.interim",
    "keyquorum_coordinator.jobs.leaves": "keyquorum_coordinator.jobs.stored.leaves",
    "keyquorum_coordinator.jobs.matching": "keyquorum_coordinator.jobs.dispatching.matching",
    "keyquorum_coordinator.jobs.moves": "keyquorum_coordinator.jobs.stored.moves",
    "keyquorum_coordinator.jobs.quarantine": "keyquorum_coordinator.jobs.dispatching.quarantine",
    "keyquorum_coordinator.jobs.queue": "keyquorum_coordinator.jobs.dispatching.queue",
    "keyquorum_coordinator.jobs.records": "keyquorum_coordinator.jobs.stored.records",
    "keyquorum_coordinator.jobs.releases": "keyquorum_coordinator.jobs.releasing.releases",
    "keyquorum_coordinator.jobs.states": "keyquorum_coordinator.jobs.stored.states",
    "keyquorum_coordinator.jobs.storage_health": "keyquorum_coordinator.health.storage",
    "keyquorum_coordinator.jobs.store": "keyquorum_coordinator.jobs.stored.store",
    "keyquorum_coordinator.jobs.uncommitted": "keyquorum_coordinator.jobs.stored.uncommitted",
    "keyquorum_coordinator.jobs.uploads": "keyquorum_coordinator.jobs.stored.uploads",
    "keyquorum_coordinator.jobs.workers": "keyquorum_coordinator.jobs.dispatching.workers",
    "keyquorum_coordinator.ledger.auditors_copy": "keyquorum_coordinator.ledger.restoring.auditors_copy",
    "keyquorum_coordinator.ledger.checkpoint_store": "keyquorum_coordinator.ledger.stores.checkpoint_store",
    "keyquorum_coordinator.ledger.checks": "keyquorum_coordinator.ledger.stores.checks",
    "keyquorum_coordinator.ledger.confirmation": "keyquorum_coordinator.ledger.restoring.confirmation",
    "keyquorum_coordinator.ledger.continuing": "keyquorum_coordinator.ledger.restoring.continuing",
    "keyquorum_coordinator.ledger.copies": "keyquorum_coordinator.ledger.witnessing.copies",
    "keyquorum_coordinator.ledger.cosignatures": "keyquorum_coordinator.ledger.witnessing.cosignatures",
    "keyquorum_coordinator.ledger.cosigning": "keyquorum_coordinator.ledger.witnessing.cosigning",
    "keyquorum_coordinator.ledger.edge": "keyquorum_coordinator.ledger.stores.edge",
    "keyquorum_coordinator.ledger.http_post": "keyquorum_coordinator.ledger.witnessing.http_post",
    "keyquorum_coordinator.ledger.independent_witnesses": (
        "keyquorum_coordinator.ledger.witnessing.independent_witnesses"
    ),
    "keyquorum_coordinator.ledger.leaf_store": "keyquorum_coordinator.ledger.stores.leaf_store",
    "keyquorum_coordinator.ledger.newest_file": "keyquorum_coordinator.ledger.restoring.newest_file",
    "keyquorum_coordinator.ledger.recovery": "keyquorum_coordinator.ledger.restoring.recovery",
    "keyquorum_coordinator.ledger.sql_store": "keyquorum_coordinator.ledger.stores.sql_store",
    "keyquorum_coordinator.ledger.tile_store": "keyquorum_coordinator.ledger.stores.tile_store",
}
NAMES: Final[dict[str, dict[str, str]]] = {
    "keyquorum_coordinator.api.access": {
        "Desk": "keyquorum_coordinator.api.requests.jobs:JobRequests",
    },
    "keyquorum_coordinator.api.certificates": {
        "REFUSED": "keyquorum_coordinator.backup.withdrawals:REFUSED",
    },
    "keyquorum_coordinator.api.cluster_status": {
        "Standing": "keyquorum_coordinator.api.cluster_status:StatusReporter",
    },
    "keyquorum_coordinator.background": {
        "Followed": "keyquorum_coordinator.background:BackgroundTask",
        "Shared": "keyquorum_coordinator.background:SharedComputation",
    },
    "keyquorum_coordinator.ceremonies.destroy": {
        "Destroying": "keyquorum_coordinator.ceremonies.destroy:DestroyDriver",
    },
    "keyquorum_coordinator.ceremonies.driver": {
        "Asked": "keyquorum_coordinator.ceremonies.driver:StepAnswers",
        "Driver": "keyquorum_coordinator.ceremonies.driver:CeremonyDriver",
        "Progress": "keyquorum_coordinator.ceremonies.driver:CeremonyProgress",
    },
    "keyquorum_coordinator.ceremonies.make": {
        "Making": "keyquorum_coordinator.ceremonies.make:MakeDriver",
    },
    "keyquorum_coordinator.ceremonies.manager": {
        "Ceremonies": "keyquorum_coordinator.ceremonies.manager:CeremonyManager",
        "CeremonyRecord": "keyquorum_coordinator.ceremonies.manager:StoredCeremony",
        "Progress": "keyquorum_coordinator.ceremonies.driver:CeremonyProgress",
    },
    "keyquorum_coordinator.ceremonies.rebuild": {
        "Rebuilding": "keyquorum_coordinator.ceremonies.rebuild:RebuildDriver",
    },
    "keyquorum_coordinator.ceremonies.scheduled_plans": {
        "Certified": "keyquorum_coordinator.ceremonies.scheduled_plans:CertifiedEpoch",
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
    "keyquorum_coordinator.drills.engine": {
        "Circumstances": "keyquorum_coordinator.drills.engine:DrillContext",
        "Drills": "keyquorum_coordinator.drills.engine:DrillEngine",
        "Event": "keyquorum_coordinator.drills.engine:TimelineEvent",
    },
    "keyquorum_coordinator.drills.identity": {
        "DRILL_OWNER": "keyquorum_core.joining.request:DRILL_OWNER",
    },
    "keyquorum_coordinator.drills.probing": {
        "Probe": "keyquorum_coordinator.drills.probing:CanaryProbe",
    },
    "keyquorum_coordinator.drills.rehearsal": {
        "lift_everywhere": "keyquorum_coordinator.drills.rehearsal:reinstate_everywhere",
    },
    "keyquorum_coordinator.drills.store": {
        "Summary": "keyquorum_coordinator.drills.store:DrillSummary",
    },
    "keyquorum_coordinator.health.storage": {
        "ARTIFACTS": "keyquorum_runtime.outlook.storage:STORE",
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
    "keyquorum_coordinator.jobs.revocations": {
        "Withdrawals": "keyquorum_coordinator.jobs.revocations:RevocationsInForce",
    },
    "keyquorum_coordinator.jobs.services": {
        "leased": "keyquorum_coordinator.jobs.places:leased",
        "leave": "keyquorum_coordinator.jobs.places:leave",
        "refused": "keyquorum_coordinator.jobs.places:refused",
        "take_place": "keyquorum_coordinator.jobs.places:take_place",
    },
    "keyquorum_coordinator.jobs.stored.artifacts": {
        "ArtifactState": "keyquorum_coordinator.jobs.stored.uploads:ArtifactState",
        "CHUNK": "keyquorum_coordinator.jobs.stored.uploads:CHUNK",
        "Upload": "keyquorum_coordinator.jobs.stored.uploads:Upload",
        "WriteRight": "keyquorum_coordinator.jobs.stored.uploads:WriteRight",
    },
    "keyquorum_coordinator.jobs.stored.leaves": {
        "result_leaf": "keyquorum_coordinator.jobs.stored.leaves:result_entry",
        "submission_leaf": "keyquorum_coordinator.jobs.stored.leaves:submission_entry",
    },
    "keyquorum_coordinator.jobs.stored.records": {
        "Job": "keyquorum_coordinator.jobs.stored.records:StoredJob",
        "JobEvent": "keyquorum_coordinator.jobs.stored.records:StoredJobEvent",
    },
    "keyquorum_coordinator.jobs.stored.uploads": {
        "Known": "keyquorum_coordinator.jobs.stored.uploads:KnownParts",
        "Part": "keyquorum_coordinator.jobs.stored.uploads:UploadPart",
    },
    "keyquorum_coordinator.keys.quorums": {
        "Certified": "keyquorum_coordinator.keys.quorums:CertifiedQuorum",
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
    "keyquorum_coordinator.ledger.stores.leaf_store": {
        "LeafStore": "keyquorum_coordinator.ledger.stores.leaf_store:EntryStore",
        "Stored": "keyquorum_coordinator.ledger.stores.leaf_store:StoredEntries",
    },
    "keyquorum_coordinator.ledger.witnessing.http_post": {
        "Answer": "keyquorum_coordinator.ledger.witnessing.http_post:HttpAnswer",
    },
    "keyquorum_coordinator.metrics": {
        "Metrics": "keyquorum_coordinator.metrics:CoordinatorMetrics",
    },
    "keyquorum_coordinator.storage.database": {
        "database_file": "keyquorum_coordinator.storage.engine:database_file",
        "make_engine": "keyquorum_coordinator.storage.engine:make_engine",
    },
}

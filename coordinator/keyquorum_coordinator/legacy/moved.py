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
    "keyquorum_coordinator.ceremonies.driver": {
        "Asked": "keyquorum_coordinator.ceremonies.driver:StepAnswers",
        "Progress": "keyquorum_coordinator.ceremonies.driver:CeremonyProgress",
    },
    "keyquorum_coordinator.ceremonies.manager": {
        "CeremonyRecord": "keyquorum_coordinator.ceremonies.manager:StoredCeremony",
        "Progress": "keyquorum_coordinator.ceremonies.driver:CeremonyProgress",
    },
    "keyquorum_coordinator.drills.identity": {
        "DRILL_OWNER": "keyquorum_core.joining.request:DRILL_OWNER",
    },
    "keyquorum_coordinator.health.storage": {
        "ARTIFACTS": "keyquorum_runtime.outlook.storage:STORE",
    },
    "keyquorum_coordinator.jobs.releasing.releases": {
        "Shown": "keyquorum_coordinator.jobs.releasing.releases:ProvenLeaf",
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
    "keyquorum_coordinator.jobs.stored.records": {
        "Job": "keyquorum_coordinator.jobs.stored.records:StoredJob",
        "JobEvent": "keyquorum_coordinator.jobs.stored.records:StoredJobEvent",
    },
    "keyquorum_coordinator.ledger.sequencer": {
        "Entry": "keyquorum_coordinator.ledger.log:Entry",
    },
    "keyquorum_coordinator.storage.database": {
        "database_file": "keyquorum_coordinator.storage.engine:database_file",
        "make_engine": "keyquorum_coordinator.storage.engine:make_engine",
    },
}

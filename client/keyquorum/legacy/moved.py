"""Where the modules and names of release 0.2 are now (:mod:`keyquorum_core.legacy.old_names`)."""

from typing import Final

MODULES: Final = {
    "keyquorum._operator_methods": "keyquorum.cluster.session",
    "keyquorum.arguments": "keyquorum.cluster.arguments",
    "keyquorum.audit": "keyquorum.addons.audit",
    "keyquorum.cli.attest": "keyquorum.admin.hardware.commands.attest",
    "keyquorum.cli.audit": "keyquorum.addons.audit.commands.audit",
    "keyquorum.cli.ceremony": "keyquorum.admin.keys.commands.ceremony",
    "keyquorum.cli.cluster": "keyquorum.admin.status.commands.status",
    "keyquorum.cli.cluster_plan": "keyquorum.admin.proposals.commands.plan",
    "keyquorum.cli.collateral": "keyquorum.addons.collateral.commands",
    "keyquorum.cli.console": "keyquorum.addons.console.commands",
    "keyquorum.cli.data": "keyquorum.data.commands.files",
    "keyquorum.cli.data_notices": "keyquorum.data.commands.notices",
    "keyquorum.cli.data_store": "keyquorum.data.commands.store",
    "keyquorum.cli.drill": "keyquorum.admin.drills.commands",
    "keyquorum.cli.enrol": "keyquorum.admin.hardware.commands.enrol",
    "keyquorum.cli.grant": "keyquorum.sharing.commands.grant",
    "keyquorum.cli.identity": "keyquorum.cluster.commands",
    "keyquorum.cli.inbox": "keyquorum.admin.proposals.commands.inbox",
    "keyquorum.cli.job": "keyquorum.jobs.commands.job",
    "keyquorum.cli.job_packed": "keyquorum.jobs.commands.packed",
    "keyquorum.cli.key": "keyquorum.admin.keys.commands.key",
    "keyquorum.cli.ledger": "keyquorum.addons.audit.commands.ledger",
    "keyquorum.cli.measure": "keyquorum.admin.hardware.commands.measure",
    "keyquorum.cli.operator": "keyquorum.admin.documents.commands.bulletin",
    "keyquorum.cli.policy": "keyquorum.admin.policies.commands",
    "keyquorum.cli.prepare": "keyquorum.addons.prepare.commands",
    "keyquorum.cli.quorum": "keyquorum.admin.rosters.commands.quorum",
    "keyquorum.cli.renew": "keyquorum.admin.rosters.commands.rekey",
    "keyquorum.cli.revoke": "keyquorum.admin.revocations.commands.revoke",
    "keyquorum.cli.roster": "keyquorum.admin.rosters.commands.roster",
    "keyquorum.cli.roster_change": "keyquorum.admin.rosters.commands.change",
    "keyquorum.cli.seal": "keyquorum.data.commands.seal",
    "keyquorum.cli.service": "keyquorum.services.commands.service",
    "keyquorum.cli.ui.auditor": "keyquorum.addons.audit.commands.options",
    "keyquorum.cli.ui.cluster": "keyquorum.admin.status.commands.view",
    "keyquorum.cli.ui.durations": "keyquorum_runtime.terminal.durations",
    "keyquorum.cli.witness": "keyquorum.addons.audit.commands.witness",
    "keyquorum.cli.worker": "keyquorum.jobs.commands.worker",
    "keyquorum.collateral": "keyquorum.addons.collateral",
    "keyquorum.connection": "keyquorum.cluster.connection",
    "keyquorum.console": "keyquorum.addons.console",
    "keyquorum.data.sealed.grants": "keyquorum.sharing.grants.named_data",
    "keyquorum.data.sealed.methods": "keyquorum.sharing.grants.methods",
    "keyquorum.data.sealed.opening": "keyquorum.data.sealed.key_release",
    "keyquorum.data.sealed.packed": "keyquorum.jobs.packed.packing",
    "keyquorum.data.sealed.sections": "keyquorum.jobs.packed.sections",
    "keyquorum.data.services": "keyquorum.services",
    "keyquorum.files": "keyquorum.cluster.files",
    "keyquorum.functions": "keyquorum.jobs.executor",
    "keyquorum.inbox.decisions": "keyquorum.admin.proposals.inbox",
    "keyquorum.inbox.declaration": "keyquorum.admin.proposals.declaration",
    "keyquorum.inbox.items": "keyquorum.admin.proposals.items",
    "keyquorum.inbox.joining": "keyquorum.admin.proposals.joining",
    "keyquorum.inbox.planning": "keyquorum.admin.proposals.planning",
    "keyquorum.jobs.attachments": "keyquorum.jobs.folders.attachments",
    "keyquorum.jobs.bundling": "keyquorum.jobs.folders.bundling",
    "keyquorum.jobs.folder": "keyquorum.jobs.folders.folder",
    "keyquorum.jobs.logs": "keyquorum.jobs.outcomes.logs",
    "keyquorum.jobs.outcome": "keyquorum.jobs.outcomes.outcome",
    "keyquorum.jobs.piping": "keyquorum.jobs.outcomes.piping",
    "keyquorum.jobs.regions": "keyquorum.jobs.folders.regions",
    "keyquorum.jobs.results": "keyquorum.jobs.outcomes.results",
    "keyquorum.jobs.settings": "keyquorum.jobs.folders.settings",
    "keyquorum.jobs.telemetry": "keyquorum.jobs.outcomes.telemetry",
    "keyquorum.jobs.verify": "keyquorum.jobs.outcomes.verify",
    "keyquorum.ledger": "keyquorum.cluster.ledger",
    "keyquorum.ledger.decision": "keyquorum.cluster.ledger.commit_check",
    "keyquorum.opened": "keyquorum.cluster.closing",
    "keyquorum.operators": "keyquorum.admin",
    "keyquorum.operators.bulletins": "keyquorum.admin.documents.bulletins",
    "keyquorum.operators.ceremonies": "keyquorum.admin.keys.ceremonies",
    "keyquorum.operators.certificates": "keyquorum.admin.rosters.certificates",
    "keyquorum.operators.dependents": "keyquorum.admin.keys.dependents",
    "keyquorum.operators.drill_page": "keyquorum.admin.drills.drill_page",
    "keyquorum.operators.drills": "keyquorum.admin.drills.running",
    "keyquorum.operators.keys": "keyquorum.cluster.keys",
    "keyquorum.operators.orders": "keyquorum.admin.keys.orders",
    "keyquorum.operators.policies": "keyquorum.admin.policies.sources",
    "keyquorum.operators.reference_values": "keyquorum.admin.hardware.reference_values",
    "keyquorum.operators.revocations": "keyquorum.admin.revocations.lists",
    "keyquorum.operators.roster_review": "keyquorum.admin.rosters.review",
    "keyquorum.operators.rosters": "keyquorum.admin.rosters.editing",
    "keyquorum.policy_sets": "keyquorum.admin.policies.sets",
    "keyquorum.prepare.aggregates": "keyquorum.addons.prepare.aggregates",
    "keyquorum.prepare.api": "keyquorum.addons.prepare.api",
    "keyquorum.prepare.budget": "keyquorum.addons.prepare.budget",
    "keyquorum.prepare.extra": "keyquorum.addons.prepare.extra",
    "keyquorum.prepare.input_settings": "keyquorum.addons.prepare.input_settings",
    "keyquorum.prepare.mapping": "keyquorum.addons.prepare.mapping",
    "keyquorum.prepare.pipeline": "keyquorum.addons.prepare.pipeline",
    "keyquorum.prepare.reading": "keyquorum.addons.prepare.reading",
    "keyquorum.prepare.reversal": "keyquorum.addons.prepare.reversal",
    "keyquorum.prepare.running": "keyquorum.addons.prepare.running",
    "keyquorum.prepare.transforms": "keyquorum.addons.prepare.transforms",
    "keyquorum.prepare.writing": "keyquorum.addons.prepare.writing",
    "keyquorum.profile": "keyquorum.cluster.profile",
    "keyquorum.progress": "keyquorum.cluster.progress",
    "keyquorum.renewal": "keyquorum.admin.rosters.rekeying",
    "keyquorum.status": "keyquorum.admin.status",
    "keyquorum.status.verified": "keyquorum.admin.status.verified_epochs",
}
NAMES: Final[dict[str, dict[str, str]]] = {
    "keyquorum.addons.audit.events": {
        "Event": "keyquorum.addons.audit.events:MonitorEvent",
        "Kind": "keyquorum.addons.audit.events:EventKind",
    },
    "keyquorum.addons.audit.facts": {
        "Facts": "keyquorum.addons.audit.facts:AuditFacts",
        "Row": "keyquorum.addons.audit.facts:EntryRow",
    },
    "keyquorum.addons.audit.page": {
        "Listing": "keyquorum.addons.audit.page:EntryTable",
        "STYLE": "keyquorum.admin.report_pages:STYLE",
        "Scope": "keyquorum.addons.audit.page:ReportScope",
        "table": "keyquorum.admin.report_pages:table",
        "time_of": "keyquorum.admin.report_pages:time_of",
    },
    "keyquorum.addons.audit.report": {
        "Report": "keyquorum.addons.audit.report:AuditReport",
    },
    "keyquorum.addons.audit.summary": {
        "Summary": "keyquorum.addons.audit.summary:AuditSummary",
    },
    "keyquorum.addons.collateral.folder": {
        "Folder": "keyquorum.addons.collateral.folder:CollateralFolder",
    },
    "keyquorum.addons.collateral.refresh": {
        "Round": "keyquorum.addons.collateral.refresh:RefreshRound",
    },
    "keyquorum.addons.console.caller": {
        "Caller": "keyquorum.addons.console.caller:ConsoleUser",
    },
    "keyquorum.addons.console.followed_jobs": {
        "Followed": "keyquorum.addons.console.followed_jobs:FollowedJob",
        "Following": "keyquorum.addons.console.followed_jobs:FollowedJobs",
    },
    "keyquorum.addons.console.guard": {
        "Guard": "keyquorum.addons.console.guard:ConsoleGuard",
    },
    "keyquorum.addons.console.views": {
        "Views": "keyquorum.addons.console.views:ConsolePages",
    },
    "keyquorum.addons.prepare.mapping": {
        "MappingHeader": "keyquorum.data.formats.mapping_header:MappingHeader",
        "MappingWriter": "keyquorum.addons.prepare.mapping_writer:MappingWriter",
        "read_header": "keyquorum.data.formats.mapping_header:read_header",
    },
    "keyquorum.addons.prepare.pipeline": {
        "KeySettings": "keyquorum.addons.prepare.pipeline:PipelineKeySettings",
    },
    "keyquorum.addons.prepare.reading.grid": {
        "Block": "keyquorum.addons.prepare.reading.grid:RowBlock",
    },
    "keyquorum.addons.prepare.reading.table": {
        "Request": "keyquorum.addons.prepare.reading.table:ColumnRequest",
    },
    "keyquorum.addons.prepare.reading.unpacking": {
        "Allowance": "keyquorum.addons.prepare.reading.unpacking:UnpackingLimit",
    },
    "keyquorum.addons.prepare.running": {
        "Prepared": "keyquorum.addons.prepare.result:PreparedData",
    },
    "keyquorum.addons.prepare.writing": {
        "Sink": "keyquorum.addons.prepare.writing:BatchSink",
    },
    "keyquorum.admin.drills.running": {
        "Drills": "keyquorum.admin.drills.running:DrillClient",
        "Finished": "keyquorum.admin.drills.running:FinishedDrill",
    },
    "keyquorum.admin.keys.ceremonies": {
        "Ceremonies": "keyquorum.admin.keys.ceremonies:CeremonyClient",
    },
    "keyquorum.admin.policies.sources": {
        "Source": "keyquorum.admin.policies.sources:PolicySource",
    },
    "keyquorum.admin.proposals.items": {
        "Tray": "keyquorum.admin.proposals.items:OperatorView",
    },
    "keyquorum.admin.revocations.lists": {
        "Held": "keyquorum.admin.revocations.lists:HeldRevocations",
    },
    "keyquorum.admin.rosters.editing": {
        "follow_profile": "keyquorum.cluster.profile:follow_profile",
        "operators_file": "keyquorum_core.operators.roster:operators_file",
        "pins_of": "keyquorum.cluster.profile:pins_of",
    },
    "keyquorum.admin.rosters.rekeying": {
        "Change": "keyquorum.admin.rosters.rekeying:RekeyChange",
    },
    "keyquorum.admin.rosters.review": {
        "certificate_facts": "keyquorum_runtime.joining.differences:certificate_facts",
        "changes": "keyquorum_runtime.joining.differences:changes",
    },
    "keyquorum.admin.status.findings": {
        "Finding": "keyquorum_runtime.readiness.findings:Finding",
    },
    "keyquorum.admin.status.health": {
        "Drill": "keyquorum.admin.status.health:DrillHistory",
        "OperatorRecovery": "keyquorum.admin.status.health:OperatorRecoveryNotice",
    },
    "keyquorum.cluster.arguments": {
        "UNITS": "keyquorum_core.times:UNITS",
    },
    "keyquorum.cluster.closing": {
        "Opened": "keyquorum.cluster.closing:ClosingCoroutine",
    },
    "keyquorum.cluster.connection": {
        "Connection": "keyquorum.cluster.connection:ClientConnection",
    },
    "keyquorum.cluster.files.outputs": {
        "Outputs": "keyquorum.cluster.files.outputs:PendingFiles",
    },
    "keyquorum.cluster.ledger.commit_check": {
        "Decision": "keyquorum.cluster.ledger.commit_check:CommitStatus",
    },
    "keyquorum.cluster.ledger.proving": {
        "LoggedLeaf": "keyquorum.cluster.ledger.proving:LoggedEntry",
    },
    "keyquorum.cluster.ledger.verification": {
        "Verified": "keyquorum.cluster.ledger.verification:VerifiedLog",
    },
    "keyquorum.cluster.session": {
        "ClusterClient": "keyquorum.aio:AsyncClient",
    },
    "keyquorum.data.encryption": {
        "in_thread": "keyquorum.data.formats.threads:in_thread",
        "open_key": "keyquorum.data.formats.keyed:open_key",
    },
    "keyquorum.data.keys": {
        "DEFAULT_NAME": "keyquorum.data.file:DEFAULT_NAME",
        "DataSink": "keyquorum.cluster.files.streams:DataSink",
        "DataSource": "keyquorum.cluster.files.streams:DataSource",
        "read_header": "keyquorum.data.encryption:read_header",
    },
    "keyquorum.data.methods": {
        "DataClient": "keyquorum.aio:AsyncClient",
    },
    "keyquorum.data.storage_methods": {
        "StorageClient": "keyquorum.aio:AsyncClient",
    },
    "keyquorum.data.store": {
        "Entry": "keyquorum.data.store:StoredDataSet",
    },
    "keyquorum.jobs.folders.folder": {
        "FolderFile": "keyquorum.jobs.folders.attachments.file:FolderFile",
        "JobSettings": "keyquorum.jobs.folders.settings:JobSettings",
    },
    "keyquorum.jobs.submit": {
        "gather": "keyquorum.cluster.key_release:gather",
    },
    "keyquorum.services.methods": {
        "ServiceClient": "keyquorum.aio:AsyncClient",
    },
    "keyquorum.sharing.grants.methods": {
        "SealingClient": "keyquorum.aio:AsyncClient",
    },
}

"""Where the modules and names of release 0.2 are now (:mod:`keyquorum_core.legacy.old_names`)."""

from typing import Final

MODULES: Final = {
    "keyquorum._operator_methods": "keyquorum.cluster.session",
    "keyquorum.arguments": "keyquorum.cluster.arguments",
    "keyquorum.audit": "keyquorum.admin.audit",
    "keyquorum.cli.attest": "keyquorum.cli.hardware.attest",
    "keyquorum.cli.audit": "keyquorum.cli.auditors.audit",
    "keyquorum.cli.ceremony": "keyquorum.cli.operators.ceremony",
    "keyquorum.cli.cluster": "keyquorum.cli.operators.cluster",
    "keyquorum.cli.cluster_plan": "keyquorum.cli.operators.cluster_plan",
    "keyquorum.cli.collateral": "keyquorum.cli.operators.collateral",
    "keyquorum.cli.console": "keyquorum.cli.owners.console",
    "keyquorum.cli.data": "keyquorum.cli.owners.data",
    "keyquorum.cli.data_notices": "keyquorum.cli.owners.data_notices",
    "keyquorum.cli.data_store": "keyquorum.cli.owners.data_store",
    "keyquorum.cli.drill": "keyquorum.cli.operators.drill",
    "keyquorum.cli.enrol": "keyquorum.cli.hardware.enrol",
    "keyquorum.cli.grant": "keyquorum.cli.owners.grant",
    "keyquorum.cli.identity": "keyquorum.cli.owners.identity",
    "keyquorum.cli.inbox": "keyquorum.cli.operators.inbox",
    "keyquorum.cli.job": "keyquorum.cli.owners.job",
    "keyquorum.cli.job_packed": "keyquorum.cli.owners.job_packed",
    "keyquorum.cli.key": "keyquorum.cli.operators.key",
    "keyquorum.cli.ledger": "keyquorum.cli.auditors.ledger",
    "keyquorum.cli.measure": "keyquorum.cli.hardware.measure",
    "keyquorum.cli.operator": "keyquorum.cli.operators.bulletin",
    "keyquorum.cli.policy": "keyquorum.cli.operators.policy",
    "keyquorum.cli.prepare": "keyquorum.cli.owners.prepare",
    "keyquorum.cli.quorum": "keyquorum.cli.operators.quorum",
    "keyquorum.cli.renew": "keyquorum.cli.operators.renew",
    "keyquorum.cli.revoke": "keyquorum.cli.operators.revoke",
    "keyquorum.cli.roster": "keyquorum.cli.operators.roster",
    "keyquorum.cli.roster_change": "keyquorum.cli.operators.roster_change",
    "keyquorum.cli.seal": "keyquorum.cli.owners.seal",
    "keyquorum.cli.service": "keyquorum.cli.owners.service",
    "keyquorum.cli.ui.durations": "keyquorum_runtime.terminal.durations",
    "keyquorum.cli.witness": "keyquorum.cli.auditors.witness",
    "keyquorum.cli.worker": "keyquorum.cli.owners.worker",
    "keyquorum.collateral": "keyquorum.admin.collateral",
    "keyquorum.connection": "keyquorum.cluster.connection",
    "keyquorum.data.sealed.grants": "keyquorum.jobs.grants.named_data",
    "keyquorum.data.sealed.methods": "keyquorum.jobs.grants.methods",
    "keyquorum.data.sealed.packed": "keyquorum.jobs.packed.packing",
    "keyquorum.data.sealed.sections": "keyquorum.jobs.packed.sections",
    "keyquorum.data.services": "keyquorum.jobs.services",
    "keyquorum.files": "keyquorum.cluster.files",
    "keyquorum.functions.program": "keyquorum.calls.program",
    "keyquorum.functions.values": "keyquorum.calls.values",
    "keyquorum.inbox.decisions": "keyquorum.admin.inbox.decisions",
    "keyquorum.inbox.declaration": "keyquorum.admin.inbox.declaration",
    "keyquorum.inbox.items": "keyquorum.admin.inbox.items",
    "keyquorum.inbox.joining": "keyquorum.admin.inbox.joining",
    "keyquorum.inbox.planning": "keyquorum.admin.inbox.planning",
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
    "keyquorum.opened": "keyquorum.cluster.opened",
    "keyquorum.operators": "keyquorum.admin.operators",
    "keyquorum.operators.keys": "keyquorum.cluster.keys",
    "keyquorum.policy_sets": "keyquorum.admin.policy_sets",
    "keyquorum.profile": "keyquorum.cluster.profile",
    "keyquorum.progress": "keyquorum.cluster.progress",
    "keyquorum.renewal": "keyquorum.admin.renewal",
    "keyquorum.status": "keyquorum.admin.status",
}
NAMES: Final[dict[str, dict[str, str]]] = {
    "keyquorum.admin.audit.events": {
        "Event": "keyquorum.admin.audit.events:MonitorEvent",
        "Kind": "keyquorum.admin.audit.events:EventKind",
    },
    "keyquorum.admin.audit.facts": {
        "Facts": "keyquorum.admin.audit.facts:AuditFacts",
        "Row": "keyquorum.admin.audit.facts:EntryRow",
    },
    "keyquorum.admin.audit.page": {
        "Listing": "keyquorum.admin.audit.page:EntryTable",
        "STYLE": "keyquorum.admin.report_pages:STYLE",
        "Scope": "keyquorum.admin.audit.page:ReportScope",
        "table": "keyquorum.admin.report_pages:table",
        "time_of": "keyquorum.admin.report_pages:time_of",
    },
    "keyquorum.admin.audit.report": {
        "Report": "keyquorum.admin.audit.report:AuditReport",
    },
    "keyquorum.admin.audit.summary": {
        "Summary": "keyquorum.admin.audit.summary:AuditSummary",
    },
    "keyquorum.admin.collateral.folder": {
        "Folder": "keyquorum.admin.collateral.folder:CollateralFolder",
    },
    "keyquorum.admin.collateral.refresh": {
        "Round": "keyquorum.admin.collateral.refresh:RefreshRound",
    },
    "keyquorum.admin.inbox.items": {
        "Tray": "keyquorum.admin.inbox.items:OperatorView",
    },
    "keyquorum.admin.operators.ceremonies": {
        "Ceremonies": "keyquorum.admin.operators.ceremonies:CeremonyClient",
    },
    "keyquorum.admin.operators.drills": {
        "Drills": "keyquorum.admin.operators.drills:DrillClient",
        "Finished": "keyquorum.admin.operators.drills:FinishedDrill",
    },
    "keyquorum.admin.operators.policies": {
        "Source": "keyquorum.admin.operators.policies:PolicySource",
    },
    "keyquorum.admin.operators.revocations": {
        "Held": "keyquorum.admin.operators.revocations:HeldRevocations",
    },
    "keyquorum.admin.operators.roster_review": {
        "certificate_facts": "keyquorum_runtime.joining.differences:certificate_facts",
        "changes": "keyquorum_runtime.joining.differences:changes",
    },
    "keyquorum.admin.operators.rosters": {
        "follow_profile": "keyquorum.cluster.profile:follow_profile",
        "operators_file": "keyquorum_core.operators.roster:operators_file",
        "pins_of": "keyquorum.cluster.profile:pins_of",
    },
    "keyquorum.admin.renewal": {
        "Change": "keyquorum.admin.renewal:RekeyChange",
    },
    "keyquorum.admin.status.findings": {
        "Finding": "keyquorum_runtime.outlook.findings:Finding",
    },
    "keyquorum.admin.status.health": {
        "Drill": "keyquorum.admin.status.health:DrillHistory",
        "OperatorRecovery": "keyquorum.admin.status.health:OperatorRecoveryNotice",
    },
    "keyquorum.cluster.arguments": {
        "UNITS": "keyquorum_core.times:UNITS",
    },
    "keyquorum.cluster.connection": {
        "Connection": "keyquorum.cluster.connection:ClientConnection",
    },
    "keyquorum.cluster.files.outputs": {
        "Outputs": "keyquorum.cluster.files.outputs:PendingFiles",
    },
    "keyquorum.cluster.ledger.decision": {
        "Decision": "keyquorum.cluster.ledger.decision:CommitStatus",
    },
    "keyquorum.cluster.ledger.proving": {
        "LoggedLeaf": "keyquorum.cluster.ledger.proving:LoggedEntry",
    },
    "keyquorum.cluster.ledger.verification": {
        "Verified": "keyquorum.cluster.ledger.verification:VerifiedLog",
    },
    "keyquorum.cluster.opened": {
        "Opened": "keyquorum.cluster.opened:ClosingCoroutine",
    },
    "keyquorum.cluster.session": {
        "ClusterClient": "keyquorum.aio:AsyncClient",
    },
    "keyquorum.console.caller": {
        "Caller": "keyquorum.console.caller:ConsoleUser",
    },
    "keyquorum.console.followed_jobs": {
        "Followed": "keyquorum.console.followed_jobs:FollowedJob",
        "Following": "keyquorum.console.followed_jobs:FollowedJobs",
    },
    "keyquorum.console.guard": {
        "Guard": "keyquorum.console.guard:ConsoleGuard",
    },
    "keyquorum.console.views": {
        "Views": "keyquorum.console.views:ConsolePages",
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
    "keyquorum.jobs.grants.methods": {
        "SealingClient": "keyquorum.aio:AsyncClient",
    },
    "keyquorum.jobs.services.methods": {
        "ServiceClient": "keyquorum.aio:AsyncClient",
    },
    "keyquorum.jobs.submit": {
        "gather": "keyquorum.cluster.asking:gather",
    },
    "keyquorum.prepare.mapping": {
        "MappingHeader": "keyquorum.data.formats.mapping_header:MappingHeader",
        "MappingWriter": "keyquorum.prepare.mapping_writer:MappingWriter",
        "read_header": "keyquorum.data.formats.mapping_header:read_header",
    },
    "keyquorum.prepare.pipeline": {
        "KeySettings": "keyquorum.prepare.pipeline:PipelineKeySettings",
    },
    "keyquorum.prepare.reading.grid": {
        "Block": "keyquorum.prepare.reading.grid:RowBlock",
    },
    "keyquorum.prepare.reading.table": {
        "Request": "keyquorum.prepare.reading.table:ColumnRequest",
    },
    "keyquorum.prepare.reading.unpacking": {
        "Allowance": "keyquorum.prepare.reading.unpacking:UnpackingLimit",
    },
    "keyquorum.prepare.running": {
        "Prepared": "keyquorum.prepare.result:PreparedData",
    },
    "keyquorum.prepare.writing": {
        "Sink": "keyquorum.prepare.writing:BatchSink",
    },
}

"""Where the modules and names of release 0.2 are now (:mod:`keyquorum_core.legacy.old_names`)."""

from typing import Final

MODULES: Final = {
    "keyquorum_core.attestation.appraisers": "keyquorum_core.attestation.evidence_type",
    "keyquorum_core.attestation.azure.verdict": "keyquorum_core.offline.verdicts.azure",
    "keyquorum_core.attestation.formats.direct_boot": "keyquorum_core.offline.measure.direct_boot",
    "keyquorum_core.attestation.formats.firmware_image": "keyquorum_core.offline.measure.firmware_image",
    "keyquorum_core.attestation.formats.firmware_volumes": "keyquorum_core.offline.measure.firmware_volumes",
    "keyquorum_core.attestation.formats.pe_image": "keyquorum_core.offline.measure.pe_image",
    "keyquorum_core.attestation.formats.reference_members": "keyquorum_core.attestation.formats.reference_fields",
    "keyquorum_core.attestation.naming": "keyquorum_core.attestation.unverified_hardware",
    "keyquorum_core.attestation.nitro.verdict": "keyquorum_core.offline.verdicts.nitro",
    "keyquorum_core.attestation.nvidia.verdict": "keyquorum_core.offline.verdicts.nvidia",
    "keyquorum_core.attestation.sev_snp.measure": "keyquorum_core.offline.measure.sev_snp",
    "keyquorum_core.attestation.sev_snp.vmsa": "keyquorum_core.offline.measure.vmsa",
    "keyquorum_core.attestation.tdx.measure": "keyquorum_core.offline.measure.tdx",
    "keyquorum_core.attestation.tdx.verdict": "keyquorum_core.offline.verdicts.tdx",
    "keyquorum_core.attestation.tpm2.counters": "keyquorum_core.attestation.tpm_counters",
    "keyquorum_core.attestation.tpm2.measure": "keyquorum_core.offline.measure.tpm2",
    "keyquorum_core.attestation.tpm2.verdict": "keyquorum_core.offline.verdicts.tpm2",
    "keyquorum_core.attestation.verdict": "keyquorum_core.offline.verdicts.verdict",
    "keyquorum_core.backup.testimony": "keyquorum_core.backup.recovery_statements",
    "keyquorum_core.backup.testimony_checks": "keyquorum_core.backup.recovery_statement_checks",
    "keyquorum_core.collateral.files": "keyquorum_core.attestation.formats.collateral_files",
    "keyquorum_core.collateral.needs": "keyquorum_core.collateral.endorsing",
    "keyquorum_core.deciding": "keyquorum_core.commit_quorums",
    "keyquorum_core.encoding.members": "keyquorum_core.encoding.record_fields",
    "keyquorum_core.job.interim": "keyquorum_core.job.live_artifacts",
    "keyquorum_core.joining.words": "keyquorum_core.joining.fingerprint_phrase",
    "keyquorum_core.leaves": "keyquorum_core.entries",
    "keyquorum_core.leaves.continuation": "keyquorum_core.entries.successor_ledger",
    "keyquorum_core.policy.analyze": "keyquorum_core.offline.policy.analyze",
    "keyquorum_core.policy.controls": "keyquorum_core.offline.policy.controls",
    "keyquorum_core.policy.controls_cedar": "keyquorum_core.offline.policy.controls_cedar",
    "keyquorum_core.policy.controls_table": "keyquorum_core.offline.policy.controls_table",
    "keyquorum_core.policy.kinds": "keyquorum_core.policy.equivalent_requests",
    "keyquorum_core.policy.models": "keyquorum_core.offline.policy.models",
    "keyquorum_core.policy.scenarios": "keyquorum_core.offline.policy.scenarios",
    "keyquorum_core.policy.seat": "keyquorum_core.policy.decision_point",
}
NAMES: Final[dict[str, dict[str, str]]] = {
    "keyquorum_core.attestation.findings": {
        "Finding": "keyquorum_core.attestation.findings:AppraisalFinding",
    },
    "keyquorum_core.attestation.formats.collateral_files": {
        "Span": "keyquorum_core.attestation.formats.collateral_files:ValidityPeriod",
    },
    "keyquorum_core.attestation.inventory": {
        "Machine": "keyquorum_core.attestation.inventory:InventoryMachine",
    },
    "keyquorum_core.attestation.nitro.document": {
        "Document": "keyquorum_core.attestation.nitro.document:NitroDocument",
    },
    "keyquorum_core.attestation.nitro.verify": {
        "Document": "keyquorum_core.attestation.nitro.document:NitroDocument",
        "parse_document": "keyquorum_core.attestation.nitro.document:parse_document",
    },
    "keyquorum_core.attestation.nvidia.certificates": {
        "Certificate": "keyquorum_core.attestation.nvidia.certificates:NvidiaCertificate",
        "Device": "keyquorum_core.attestation.nvidia.certificates:CertifiedDevice",
    },
    "keyquorum_core.attestation.nvidia.ocsp": {
        "MAX_AGE": "keyquorum_core.attestation.formats.collateral_files:MAX_OCSP_AGE",
        "Revocation": "keyquorum_core.attestation.nvidia.ocsp:OcspStatus",
    },
    "keyquorum_core.attestation.nvidia.report": {
        "Block": "keyquorum_core.attestation.nvidia.report:MeasurementBlock",
        "Report": "keyquorum_core.attestation.nvidia.report:GpuReport",
    },
    "keyquorum_core.attestation.nvidia.verify": {
        "Report": "keyquorum_core.attestation.nvidia.report:GpuReport",
        "parse_report": "keyquorum_core.attestation.nvidia.report:parse_report",
        "read_report": "keyquorum_core.attestation.nvidia.report:read_report",
    },
    "keyquorum_core.attestation.services": {
        "MAX_TOKEN": "keyquorum_core.attestation.formats.jwt:MAX_TOKEN",
        "Service": "keyquorum_core.attestation.services:AttestationService",
        "Token": "keyquorum_core.attestation.formats.jwt:WebToken",
    },
    "keyquorum_core.attestation.sev_snp.certificates": {
        "Endorsement": "keyquorum_core.attestation.sev_snp.certificates:ChipEndorsement",
    },
    "keyquorum_core.attestation.sev_snp.reference": {
        "PLATFORM_INFO": "keyquorum_core.attestation.sev_snp.bits:PLATFORM_INFO",
    },
    "keyquorum_core.attestation.sev_snp.report": {
        "Report": "keyquorum_core.attestation.sev_snp.report:SnpReport",
    },
    "keyquorum_core.attestation.sev_snp.verify": {
        "Report": "keyquorum_core.attestation.sev_snp.verify:SnpReport",
    },
    "keyquorum_core.attestation.tdx.collateral": {
        "Chain": "keyquorum_core.attestation.tdx.collateral:ChainRoot",
    },
    "keyquorum_core.attestation.tdx.event_log": {
        "Event": "keyquorum_core.attestation.tdx.event_log:RtmrEvent",
    },
    "keyquorum_core.attestation.tdx.quote": {
        "Quote": "keyquorum_core.attestation.tdx.quote:TdxQuote",
    },
    "keyquorum_core.attestation.tdx.verify": {
        "Quote": "keyquorum_core.attestation.tdx.verify:TdxQuote",
        "VerifiedQuote": "keyquorum_core.attestation.tdx.verify:VerifiedTdxQuote",
    },
    "keyquorum_core.attestation.tpm2.certificate": {
        "Certificate": "keyquorum_core.attestation.tpm2.certificate:TpmCertificate",
    },
    "keyquorum_core.attestation.tpm2.enrolment": {
        "Candidate": "keyquorum_core.attestation.tpm2.enrolment:EnrolmentCandidate",
    },
    "keyquorum_core.attestation.tpm2.event_log": {
        "Event": "keyquorum_core.attestation.tpm2.event_log:PcrEvent",
        "MAX_EVENT_LOG_BYTES": "keyquorum_core.attestation.formats.tcg_event_log:MAX_EVENT_LOG_BYTES",
    },
    "keyquorum_core.attestation.tpm2.structures": {
        "Quote": "keyquorum_core.attestation.tpm2.structures:TpmQuote",
        "Scheme": "keyquorum_core.attestation.tpm2.structures:SignatureScheme",
    },
    "keyquorum_core.attestation.tpm2.verify": {
        "VerifiedQuote": "keyquorum_core.attestation.tpm2.verify:VerifiedTpmQuote",
    },
    "keyquorum_core.attestation.unverified_hardware": {
        "Claimed": "keyquorum_core.attestation.unverified_hardware:UnverifiedEvidence",
    },
    "keyquorum_core.backup.checks": {
        "Checked": "keyquorum_core.backup.checks:CheckedBackup",
    },
    "keyquorum_core.backup.file": {
        "Opening": "keyquorum_core.backup.file:BackupOpening",
        "Statement": "keyquorum_core.backup.file:BackupStatement",
    },
    "keyquorum_core.backup.records": {
        "Record": "keyquorum_core.backup.records:BackupBodyRecord",
    },
    "keyquorum_core.backup.recovery_statements": {
        "Known": "keyquorum_core.backup.recovery_statements:CustodianKnowledge",
        "Testimony": "keyquorum_core.backup.recovery_statements:RecoveryStatement",
    },
    "keyquorum_core.ceremony.make": {
        "KeptSeed": "keyquorum_core.ceremony.make:RetainedSeed",
    },
    "keyquorum_core.ceremony.statements": {
        "Statement": "keyquorum_core.ceremony.statements:CeremonyStatement",
    },
    "keyquorum_core.ceremony.states": {
        "Kind": "keyquorum_core.ceremony.states:CeremonyKind",
        "State": "keyquorum_core.ceremony.states:CeremonyState",
        "Step": "keyquorum_core.ceremony.states:CeremonyStep",
    },
    "keyquorum_core.collateral.bundle": {
        "Bundle": "keyquorum_core.collateral.bundle:CollateralBundle",
    },
    "keyquorum_core.collateral.endorsing": {
        "amd_names": "keyquorum_core.attestation.sev_snp.endorsing:amd_names",
        "device_chains": "keyquorum_core.attestation.nvidia.endorsing:device_chains",
        "intel_names": "keyquorum_core.attestation.tdx.endorsing:intel_names",
        "ocsp_names": "keyquorum_core.attestation.nvidia.endorsing:ocsp_names",
        "rim_names": "keyquorum_core.attestation.nvidia.endorsing:rim_names",
    },
    "keyquorum_core.commit_quorums": {
        "Decisions": "keyquorum_core.commit_quorums:CommitQuorums",
        "is_deciding": "keyquorum_core.commit_quorums:is_commit_quorum",
        "meets_deciding_sets": "keyquorum_core.commit_quorums:meets_commit_quorums",
    },
    "keyquorum_core.datasets.grant": {
        "GrantRevocation": "keyquorum_core.legacy.grant_revocation:GrantRevocation",
        "code_digest": "keyquorum_core.datasets.code:code_digest",
    },
    "keyquorum_core.datasets.header": {
        "Description": "keyquorum_core.datasets.header:DataSetDescription",
        "Header": "keyquorum_core.datasets.header:DataSetHeader",
    },
    "keyquorum_core.datasets.listing": {
        "Entry": "keyquorum_core.datasets.listing:ListedFile",
    },
    "keyquorum_core.datasets.parts": {
        "Parts": "keyquorum_core.datasets.parts:DataSetParts",
    },
    "keyquorum_core.datasets.sealing_key": {
        "Endorsement": "keyquorum_core.datasets.sealing_key:SealingKeyEndorsement",
    },
    "keyquorum_core.drill_report": {
        "Check": "keyquorum_core.drill_report:DrillCheck",
        "Outcome": "keyquorum_core.drill_report:DrillOutcome",
        "Part": "keyquorum_core.drill_report:DrillPart",
        "open_report": "keyquorum_core.legacy.signing_functions:open_report",
        "sign_report": "keyquorum_core.legacy.signing_functions:sign_report",
    },
    "keyquorum_core.encoding.record_fields": {
        "Kind": "keyquorum_core.encoding.record_fields:FieldKind",
    },
    "keyquorum_core.encoding.streams": {
        "Sink": "keyquorum_core.encoding.streams:ByteSink",
        "Source": "keyquorum_core.encoding.streams:ByteSource",
    },
    "keyquorum_core.entries.successor_ledger": {
        "follow_continuation": "keyquorum_core.entries.successor_ledger:follow_successor_ledger",
    },
    "keyquorum_core.entries.types": {
        "Alarm": "keyquorum_core.entries.types:AlarmEntry",
        "Continuation": "keyquorum_core.entries.types:SuccessorLedgerEntry",
        "Drill": "keyquorum_core.entries.types:DrillEntry",
        "LedgerLeaf": "keyquorum_core.entries.types:LedgerEntry",
        "Result": "keyquorum_core.entries.types:ResultEntry",
        "Revocation": "keyquorum_core.entries.types:RevocationEntry",
        "RosterInUse": "keyquorum_core.entries.types:RosterInUseEntry",
        "Telemetry": "keyquorum_core.entries.types:TelemetryEntry",
        "custodian_seat": "keyquorum_core.entries.types:custodian_decision_point",
        "parse_leaf": "keyquorum_core.entries.types:parse_ledger_entry",
    },
    "keyquorum_core.job.data_notice": {
        "NOTICE_RECEIPT_TYPE": "keyquorum_core.legacy.signed_notices:NOTICE_RECEIPT_TYPE",
        "NOTICE_TYPE": "keyquorum_core.legacy.signed_notices:NOTICE_TYPE",
        "NoticeReceipt": "keyquorum_core.legacy.signed_notices:NoticeReceipt",
        "open_receipts": "keyquorum_core.legacy.signed_notices:open_receipts",
        "read_notice": "keyquorum_core.legacy.signed_notices:read_notice",
        "sign_notice": "keyquorum_core.legacy.signed_notices:sign_notice",
        "sign_receipt": "keyquorum_core.legacy.signed_notices:sign_receipt",
    },
    "keyquorum_core.job.manifest": {
        "Opening": "keyquorum_core.job.manifest:KeyCommitment",
        "sign_opening": "keyquorum_core.legacy.signing_functions:sign_opening",
    },
    "keyquorum_core.job.options": {
        "DESTINATION": "keyquorum_core.job.shared_fields:DESTINATION",
        "EGRESS": "keyquorum_core.job.shared_fields:EGRESS",
        "MAX_DATA_SETS": "keyquorum_core.job.shared_fields:MAX_DATA_SETS",
    },
    "keyquorum_core.job.provenance": {
        "open_provenance": "keyquorum_core.legacy.signing_functions:open_provenance",
        "sign_provenance": "keyquorum_core.legacy.signing_functions:sign_provenance",
    },
    "keyquorum_core.job.service": {
        "ANYWHERE": "keyquorum_core.job.shared_fields:ANYWHERE",
    },
    "keyquorum_core.job.statements": {
        "Opening": "keyquorum_core.job.statements:KeyCommitment",
        "sign_opening": "keyquorum_core.legacy.signing_functions:sign_opening",
    },
    "keyquorum_core.job.telemetry": {
        "Chain": "keyquorum_core.job.telemetry:TelemetryChain",
        "Record": "keyquorum_core.job.telemetry:TelemetryEvent",
    },
    "keyquorum_core.joining.fingerprint_phrase": {
        "parse_words": "keyquorum_core.joining.fingerprint_phrase:parse_phrase",
    },
    "keyquorum_core.joining.link": {
        "Link": "keyquorum_core.joining.link:BoardLink",
    },
    "keyquorum_core.ledger.cosignatures": {
        "Witnessed": "keyquorum_core.ledger.cosignatures:Cosigners",
    },
    "keyquorum_core.ledger.notes": {
        "Note": "keyquorum_core.ledger.notes:SignedNote",
    },
    "keyquorum_core.ledger.tiles": {
        "Bundle": "keyquorum_core.ledger.tiles:EntryBundle",
    },
    "keyquorum_core.ledger.witness_policy": {
        "Group": "keyquorum_core.ledger.witness_policy:WitnessGroup",
    },
    "keyquorum_core.offline.policy.analyze": {
        "Finding": "keyquorum_core.offline.policy.analyze:PolicyFinding",
    },
    "keyquorum_core.offline.policy.controls": {
        "Control": "keyquorum_core.offline.policy.controls:ClassificationControls",
    },
    "keyquorum_core.offline.policy.scenarios": {
        "Outcome": "keyquorum_core.offline.policy.scenarios:ScenarioOutcome",
    },
    "keyquorum_core.offline.verdicts.verdict": {
        "Verdict": "keyquorum_core.offline.verdicts.verdict:EvidenceVerdict",
    },
    "keyquorum_core.operators.bulletin": {
        "Kind": "keyquorum_core.operators.bulletin:BulletinKind",
    },
    "keyquorum_core.operators.roster": {
        "CARD_TYPE": "keyquorum_core.operators.enrolment:CARD_TYPE",
        "EnrolmentCard": "keyquorum_core.operators.enrolment:EnrolmentCard",
        "IndependentWitness": "keyquorum_core.operators.roster_entries:IndependentWitness",
        "Operator": "keyquorum_core.operators.roster_entries:Operator",
        "RosterCustodian": "keyquorum_core.operators.roster_entries:RosterCustodian",
        "make_card": "keyquorum_core.operators.enrolment:make_card",
        "open_card": "keyquorum_core.operators.enrolment:open_card",
    },
    "keyquorum_core.policy.decision_point": {
        "Documents": "keyquorum_core.policy.decision_point:PolicyDocuments",
        "PolicySeat": "keyquorum_core.policy.decision_point:PolicyDecisionPoint",
    },
    "keyquorum_core.policy.engine": {
        "Decision": "keyquorum_core.policy.engine:CedarDecision",
    },
    "keyquorum_core.policy.facts": {
        "Request": "keyquorum_core.policy.facts:PolicyRequest",
        "Seat": "keyquorum_core.policy.facts:DecidingRole",
    },
    "keyquorum_core.release.answers": {
        "by_custodian": "keyquorum_core.refusal_causes:by_custodian",
        "check_leaf": "keyquorum_core.release.answers:check_ledger_entry",
    },
    "keyquorum_core.release.key_request": {
        "Asked": "keyquorum_core.release.key_request:SignedRequest",
        "KEY_PURPOSES": "keyquorum_core.job.shared_fields:KEY_PURPOSES",
        "open_asked": "keyquorum_core.release.key_request:open_request",
        "peek_asked": "keyquorum_core.release.key_request:peek_request",
    },
    "keyquorum_core.release.protocol": {
        "Answer": "keyquorum_core.release.protocol:CustodianAnswer",
        "Leaf": "keyquorum_core.release.protocol:ReleaseEntry",
        "Share": "keyquorum_core.release.protocol:ReleaseShare",
        "Window": "keyquorum_core.release.protocol:WindowStatement",
        "sign_window": "keyquorum_core.legacy.signing_functions:sign_window",
    },
    "keyquorum_core.rule": {
        "Node": "keyquorum_core.rule:RuleNode",
    },
}

"""Where the modules and names of release 0.2 are now (:mod:`keyquorum_core.legacy.old_names`)."""

from typing import Final

MODULES: Final = {
    "keyquorum_core.attestation.appraisers": "keyquorum_core.attestation.evidence_type",
    "keyquorum_core.attestation.azure.verdict": "keyquorum_core.offline.verdicts.azure",
    "keyquorum_core.attestation.formats.direct_boot": "keyquorum_core.offline.measure.direct_boot",
    "keyquorum_core.attestation.formats.firmware_image": "keyquorum_core.offline.measure.firmware_image",
    "keyquorum_core.attestation.formats.firmware_volumes": "keyquorum_core.offline.measure.firmware_volumes",
    "keyquorum_core.attestation.formats.pe_image": "keyquorum_core.offline.measure.pe_image",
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
    "keyquorum_core.collateral.files": "keyquorum_core.attestation.formats.collateral_files",
    "keyquorum_core.collateral.needs": "keyquorum_core.collateral.endorsing",
    "keyquorum_core.policy.analyze": "keyquorum_core.offline.policy.analyze",
    "keyquorum_core.policy.controls": "keyquorum_core.offline.policy.controls",
    "keyquorum_core.policy.controls_cedar": "keyquorum_core.offline.policy.controls_cedar",
    "keyquorum_core.policy.controls_table": "keyquorum_core.offline.policy.controls_table",
    "keyquorum_core.policy.models": "keyquorum_core.offline.policy.models",
    "keyquorum_core.policy.scenarios": "keyquorum_core.offline.policy.scenarios",
}
NAMES: Final[dict[str, dict[str, str]]] = {
    "keyquorum_core.attestation.nitro.verify": {
        "Document": "keyquorum_core.attestation.nitro.document:Document",
        "parse_document": "keyquorum_core.attestation.nitro.document:parse_document",
    },
    "keyquorum_core.attestation.nvidia.ocsp": {
        "MAX_AGE": "keyquorum_core.attestation.formats.collateral_files:MAX_OCSP_AGE",
    },
    "keyquorum_core.attestation.nvidia.verify": {
        "Report": "keyquorum_core.attestation.nvidia.report:Report",
        "parse_report": "keyquorum_core.attestation.nvidia.report:parse_report",
        "read_report": "keyquorum_core.attestation.nvidia.report:read_report",
    },
    "keyquorum_core.attestation.services": {
        "MAX_TOKEN": "keyquorum_core.attestation.formats.jwt:MAX_TOKEN",
        "Token": "keyquorum_core.attestation.formats.jwt:Token",
    },
    "keyquorum_core.attestation.sev_snp.reference": {
        "PLATFORM_INFO": "keyquorum_core.attestation.sev_snp.bits:PLATFORM_INFO",
    },
    "keyquorum_core.attestation.tpm2.event_log": {
        "MAX_EVENT_LOG_BYTES": "keyquorum_core.attestation.formats.tcg_event_log:MAX_EVENT_LOG_BYTES",
    },
    "keyquorum_core.backup.file": {
        "Opening": "keyquorum_core.backup.file:BackupOpening",
        "Statement": "keyquorum_core.backup.file:BackupStatement",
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
    "keyquorum_core.datasets.grant": {
        "GrantRevocation": "keyquorum_core.legacy.grant_revocation:GrantRevocation",
        "code_digest": "keyquorum_core.datasets.code:code_digest",
    },
    "keyquorum_core.datasets.header": {
        "Header": "keyquorum_core.datasets.header:DataSetHeader",
    },
    "keyquorum_core.drill_report": {
        "Outcome": "keyquorum_core.drill_report:DrillOutcome",
        "open_report": "keyquorum_core.legacy.signing_functions:open_report",
        "sign_report": "keyquorum_core.legacy.signing_functions:sign_report",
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
        "sign_opening": "keyquorum_core.legacy.signing_functions:sign_opening",
    },
    "keyquorum_core.job.options": {
        "DESTINATION": "keyquorum_core.job.basics:DESTINATION",
        "EGRESS": "keyquorum_core.job.basics:EGRESS",
        "MAX_DATA_SETS": "keyquorum_core.job.basics:MAX_DATA_SETS",
    },
    "keyquorum_core.job.provenance": {
        "open_provenance": "keyquorum_core.legacy.signing_functions:open_provenance",
        "sign_provenance": "keyquorum_core.legacy.signing_functions:sign_provenance",
    },
    "keyquorum_core.job.service": {
        "ANYWHERE": "keyquorum_core.job.basics:ANYWHERE",
    },
    "keyquorum_core.job.statements": {
        "sign_opening": "keyquorum_core.legacy.signing_functions:sign_opening",
    },
    "keyquorum_core.ledger.tiles": {
        "Bundle": "keyquorum_core.ledger.tiles:EntryBundle",
    },
    "keyquorum_core.offline.policy.analyze": {
        "Finding": "keyquorum_core.offline.policy.analyze:PolicyFinding",
    },
    "keyquorum_core.offline.policy.scenarios": {
        "Outcome": "keyquorum_core.offline.policy.scenarios:ScenarioOutcome",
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
    "keyquorum_core.release.answers": {
        "by_custodian": "keyquorum_core.causes:by_custodian",
    },
    "keyquorum_core.release.key_request": {
        "Asked": "keyquorum_core.release.key_request:SignedRequest",
        "KEY_PURPOSES": "keyquorum_core.job.basics:KEY_PURPOSES",
        "open_asked": "keyquorum_core.release.key_request:open_request",
        "peek_asked": "keyquorum_core.release.key_request:peek_request",
    },
    "keyquorum_core.release.protocol": {
        "sign_window": "keyquorum_core.legacy.signing_functions:sign_window",
    },
}

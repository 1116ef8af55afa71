"""Where the modules and names of release 0.2 are now (:mod:`keyquorum_core.legacy.old_names`)."""

from typing import Final

MODULES: Final = {
    "keyquorum_admission.agent": "keyquorum_admission.pods.agent",
    "keyquorum_admission.containers": "keyquorum_admission.pods.containers",
    "keyquorum_admission.findings": "keyquorum_admission.pods.findings",
    "keyquorum_admission.judge": "keyquorum_admission.pods.judge",
    "keyquorum_admission.marks": "keyquorum_admission.pods.marks",
    "keyquorum_admission.mutate": "keyquorum_admission.pods.mutate",
    "keyquorum_admission.patch": "keyquorum_admission.pods.patch",
    "keyquorum_admission.tree": "keyquorum_admission.pods.tree",
    "keyquorum_admission.worker": "keyquorum_admission.pods.worker",
    "keyquorum_admission.workloads": "keyquorum_admission.pods.workloads",
}
NAMES: Final[dict[str, dict[str, str]]] = {
    "keyquorum_admission.config": {
        "Settings": "keyquorum_admission.config:AdmissionSettings",
        "WorkerConfig": "keyquorum_admission.config:WorkerSettings",
    },
    "keyquorum_admission.manifests": {
        "Verdict": "keyquorum_admission.manifests:ManifestVerdict",
    },
    "keyquorum_admission.metrics": {
        "Metrics": "keyquorum_admission.metrics:AdmissionMetrics",
    },
    "keyquorum_admission.pods.findings": {
        "Finding": "keyquorum_admission.pods.findings:PodFinding",
    },
    "keyquorum_admission.pods.marks": {
        "judge_marks": "keyquorum_admission.pods.marks:judge_derived_entries",
    },
    "keyquorum_admission.pods.tree": {
        "Node": "keyquorum_admission.pods.tree:JsonNode",
    },
    "keyquorum_admission.pods.workloads": {
        "Workload": "keyquorum_admission.pods.workloads:PodOwner",
    },
    "keyquorum_admission.review": {
        "Answer": "keyquorum_admission.review:AdmissionAnswer",
        "Review": "keyquorum_admission.review:AdmissionReview",
        "Seat": "keyquorum_admission.review:Webhook",
    },
    "keyquorum_admission.server": {
        "Certificate": "keyquorum_admission.server:ReloadingCertificate",
    },
}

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
        "WorkerConfig": "keyquorum_admission.config:WorkerSettings",
    },
    "keyquorum_admission.pods.findings": {
        "Finding": "keyquorum_admission.pods.findings:PodFinding",
    },
    "keyquorum_admission.review": {
        "Review": "keyquorum_admission.review:AdmissionReview",
    },
}

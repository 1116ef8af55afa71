"""Where a pod that must attest runs: its runtime class and its node selector."""

from __future__ import annotations

from keyquorum_admission.config import AdmissionSettings
from keyquorum_admission.pods.findings import PodFinding, Rule
from keyquorum_admission.pods.tree import JsonNode


def judge_placement(settings: AdmissionSettings, pod: JsonNode) -> list[PodFinding]:
    spec = pod.child("spec")
    findings = []
    runtime_class = spec.child("runtimeClassName")
    if runtime_class.text() not in settings.runtime_classes:
        expected = f"one of {', '.join(settings.runtime_classes)}"
        actual = runtime_class.text()[:100] or "nothing"
        findings.append(
            PodFinding(Rule.RUNTIME_CLASS, runtime_class.path, "not a confidential runtime class", expected, actual)
        )
    selector = spec.child("nodeSelector")
    chosen = selector.texts()
    for name, value in settings.node_selector.items():
        if chosen.get(name) != value:
            field = f"{selector.path}[{name!r}]"
            actual = repr(chosen[name][:100]) if name in chosen else "nothing"
            findings.append(
                PodFinding(Rule.NODE_SELECTOR, field, "the pod could run on another node", repr(value), actual)
            )
    return findings

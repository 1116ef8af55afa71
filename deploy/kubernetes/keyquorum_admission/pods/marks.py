"""The mark ``compute.secure/require-attestation``, a label or annotation with the value true or false.

A mark that is true cannot be removed. On a Namespace only the label counts, because a webhook's ``namespaceSelector``
reads only labels.
"""

from __future__ import annotations

from typing import Final

from keyquorum_admission.pods.findings import PodFinding, Rule
from keyquorum_admission.pods.tree import JsonNode
from keyquorum_admission.pods.workloads import PodOwner

MARK: Final = "compute.secure/require-attestation"
SERVICE: Final = "compute.secure/service"
"""Annotation on the pod: the service whose secrets and data it asks for. It implies the mark."""
_VALUES: Final = '"true" or "false"'


def _values(metadata: JsonNode) -> list[tuple[str, str]]:
    """Returns the path and value of each mark in the metadata."""
    return [
        (f"{node.path}[{MARK!r}]", found)
        for node in (metadata.child("labels"), metadata.child("annotations"))
        if (found := node.texts().get(MARK)) is not None
    ]


def is_marked(metadata: JsonNode) -> bool:
    return any(value == "true" for _, value in _values(metadata))


def service_of(pod: JsonNode) -> str | None:
    return pod.at("metadata", "annotations").texts().get(SERVICE)


def requires_attestation(workload: PodOwner, by_namespace: bool) -> bool:
    """Whether the pod must attest, because of its namespace or of a mark on the object, its templates or the pod."""
    return by_namespace or any(map(is_marked, workload.metadata())) or service_of(workload.pod) is not None


def keeps_its_pods(workload: PodOwner, old: PodOwner | None) -> bool:
    """Whether an update changes no mark and nothing that is checked in the pod.

    Scaling, pausing and removing a finalizer are such updates. They are always allowed: each new pod is judged itself.
    """
    if old is None:
        return False
    if list(map(_values, workload.metadata())) != list(map(_values, old.metadata())):
        return False
    parts = (("metadata", "labels"), ("metadata", "annotations"), ("spec",))
    return all(workload.pod.at(*each).value == old.pod.at(*each).value for each in parts)


def judge_derived_entries(workload: PodOwner, old: PodOwner | None, by_namespace: bool) -> list[PodFinding]:
    """Checks the marks themselves. ``old`` is the object before an update."""
    findings = []
    required = requires_attestation(workload, by_namespace)
    for metadata in workload.metadata():
        for field, value in _values(metadata):
            if value not in ("true", "false"):
                findings.append(
                    PodFinding(Rule.MARK, field, "the mark has an invalid value", _VALUES, repr(value[:60]))
                )
            elif value == "false" and required:
                why = "its namespace requires attestation" if by_namespace else "another mark on it says true"
                findings.append(PodFinding(Rule.MARK, field, f"the mark says false, but {why}", '"true"', '"false"'))
    if old is not None:
        for before, now in zip(old.metadata(), workload.metadata(), strict=True):
            if is_marked(before) and not is_marked(now):
                findings.append(_removed(now))
    return findings


def judge_namespace(namespace: JsonNode, old: JsonNode | None) -> list[PodFinding]:
    """Checks the mark on a Namespace."""
    metadata = namespace.child("metadata")
    labels, annotations = metadata.child("labels"), metadata.child("annotations")
    findings = []
    value = labels.texts().get(MARK)
    if value is not None and value not in ("true", "false"):
        field = f"{labels.path}[{MARK!r}]"
        findings.append(PodFinding(Rule.MARK, field, "the mark has an invalid value", _VALUES, repr(value[:60])))
    if MARK in annotations.texts():
        field = f"{annotations.path}[{MARK!r}]"
        findings.append(
            PodFinding(Rule.MARK, field, "on a namespace, an annotation has no effect", "a label", "annotation")
        )
    if old is not None and old.at("metadata", "labels").texts().get(MARK) == "true" and value != "true":
        findings.append(_removed(metadata))
    return findings


def _removed(metadata: JsonNode) -> PodFinding:
    field = f"{metadata.path}.labels/annotations[{MARK!r}]"
    return PodFinding(
        Rule.MARK, field, "the mark cannot be removed; delete the object instead", '"true"', "another value, or no mark"
    )

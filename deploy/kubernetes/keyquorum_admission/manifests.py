"""Checks manifest files before they reach a cluster: it gives the webhook's verdict on their creation."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from keyquorum_admission.config import AdmissionSettings
from keyquorum_admission.pods.findings import PodFinding
from keyquorum_admission.pods.judge import judge
from keyquorum_admission.pods.marks import judge_namespace, requires_attestation
from keyquorum_admission.pods.mutate import as_its_pods, complete
from keyquorum_admission.pods.tree import JsonNode
from keyquorum_admission.pods.workloads import WORKLOADS, workload
from keyquorum_core.encoding.plain_yaml import load_all
from keyquorum_core.errors import MalformedError, Reason

MAX_MANIFEST: Final = 4 << 20
_MAX_DOCUMENTS: Final = 1000
_FILE_MODES: Final = ("defaultMode", "mode")  # Kubernetes documents them as octal


@dataclass(frozen=True, slots=True)
class ManifestVerdict:
    """The verdict on one object.

    ``outcome`` is ``compliant``, ``refused``, ``not-required`` (it does not have to attest) or ``not-judged`` (it
    contains no pod). ``completed`` is the object with the changes that the mutating webhook makes to its pods.
    """

    kind: str
    name: str
    outcome: str
    findings: tuple[PodFinding, ...]
    completed: dict[str, Any] | None = None

    def as_dict(self) -> dict[str, object]:
        return {
            "kind": self.kind,
            "name": self.name,
            "outcome": self.outcome,
            "findings": [each.as_dict() for each in self.findings],
        }


def read_manifests(data: bytes, what: str) -> list[dict[str, Any]]:
    """Returns the objects of a YAML or JSON file. A List gives its items. Raises :class:`MalformedError`."""
    found: list[dict[str, Any]] = []
    for document in load_all(data, what, max_bytes=MAX_MANIFEST, octal=_FILE_MODES):
        found += _objects(document)
        if len(found) > _MAX_DOCUMENTS:
            raise MalformedError(Reason.TOO_LARGE, f"{what} has more than {_MAX_DOCUMENTS} objects")
    return found


def _objects(document: object) -> Iterator[dict[str, Any]]:
    root = JsonNode(document, "")
    if root.child("kind").text() == "List":
        for item in root.child("items").items():
            yield item.members()
    else:
        yield root.members()


def judge_manifest(settings: AdmissionSettings, document: dict[str, Any], by_namespace: bool) -> ManifestVerdict:
    """Applies the webhook's changes to an object, then judges the result. Raises :class:`MalformedError`."""
    root = JsonNode(document, "")
    api_version, kind = root.child("apiVersion").text(), root.child("kind").text()
    metadata = root.child("metadata")
    name = metadata.child("name").text() or metadata.child("generateName").text()
    if (api_version, kind) == ("v1", "Namespace"):
        found = judge_namespace(root, None)
        return ManifestVerdict(kind, name, "refused" if found else "compliant", tuple(found))
    if (api_version, kind) not in WORKLOADS:
        return ManifestVerdict(kind, name, "not-judged", ())
    asked = workload(root, api_version, kind)
    patch, findings = complete(settings, asked, None, by_namespace)
    if not findings and not requires_attestation(asked, by_namespace):
        return ManifestVerdict(kind, name, "not-required", ())
    completed = workload(JsonNode(patch.document, ""), api_version, kind)
    findings = findings or judge(settings, completed, None, by_namespace)
    if requires_attestation(completed, by_namespace):
        completed = as_its_pods(settings, completed, None)
    return ManifestVerdict(
        kind, name, "refused" if findings else "compliant", tuple(findings), completed.root.members()
    )

"""The kinds of objects that contain pods, the place of the pod in them, and the places where a mark counts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keyquorum_admission.pods.tree import JsonNode
from keyquorum_core.errors import MalformedError, Reason

_TEMPLATE: Final = ("spec", "template")
_POD: Final[tuple[str, ...]] = ()
WORKLOADS: Final[dict[tuple[str, str], tuple[str, ...]]] = {
    ("v1", "Pod"): _POD,
    ("v1", "ReplicationController"): _TEMPLATE,
    ("apps/v1", "Deployment"): _TEMPLATE,
    ("apps/v1", "ReplicaSet"): _TEMPLATE,
    ("apps/v1", "StatefulSet"): _TEMPLATE,
    ("apps/v1", "DaemonSet"): _TEMPLATE,
    ("batch/v1", "Job"): _TEMPLATE,
    ("batch/v1", "CronJob"): ("spec", "jobTemplate", *_TEMPLATE),
}
"""The path to the pod, by apiVersion and kind. For a Pod it is empty, because the object itself is the pod."""
_IMMUTABLE: Final = frozenset({"Pod", "Job"})


@dataclass(frozen=True, slots=True)
class PodOwner:
    """An object that contains a pod. ``pod_path`` leads to the object with the pod's ``metadata`` and ``spec``."""

    kind: str
    root: JsonNode
    pod_path: tuple[str, ...]

    @property
    def pod(self) -> JsonNode:
        return self.root.at(*self.pod_path)

    @property
    def template_is_fixed(self) -> bool:
        """Whether Kubernetes refuses changes of the pod after the object was created."""
        return self.kind in _IMMUTABLE

    @property
    def controlled(self) -> bool:
        """Whether the object says that a controller made it from a template. Anybody can say so."""
        return any(each.child("controller").flag() for each in self.root.at("metadata", "ownerReferences").items())

    def metadata(self) -> list[JsonNode]:
        """All metadata in which a mark counts, from the object's to the pod's."""
        places = [self.root.child("metadata")]
        at = self.root
        for name in self.pod_path:
            at = at.child(name)
            if name in ("jobTemplate", "template"):
                places.append(at.child("metadata"))
        return places


def workload(root: JsonNode, api_version: str, kind: str) -> PodOwner:
    """Returns the workload in ``root``.

    Raises :class:`MalformedError`: ``UNSUPPORTED`` for a kind without a pod, ``MALFORMED`` if the object itself states
    another kind.
    """
    path = WORKLOADS.get((api_version, kind))
    if path is None:
        raise MalformedError(
            Reason.UNSUPPORTED,
            "this kind of object cannot be checked",
            expected=", ".join(f"{version} {name}" for version, name in WORKLOADS),
            actual=f"{api_version} {kind}"[:200],
        )
    for name, expected in (("apiVersion", api_version), ("kind", kind)):
        stated = root.child(name).text()
        if stated != expected:
            raise MalformedError(
                Reason.MALFORMED, f"bad field {root.child(name).path}", expected=expected, actual=stated[:200]
            )
    return PodOwner(kind, root, path)

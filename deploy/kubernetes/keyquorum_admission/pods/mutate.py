"""Completes a pod that must attest: mark, runtime class, node selector, and worker or agent.

The worker, the agent and their volumes belong to the webhook. A copy of them in a template only holds their place:
each new pod gets those of the present settings. The annotation ``compute.secure/settings`` tells which settings made
them. It decides only whether they are replaced; the validating webhook does not trust it.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any, Final

from keyquorum_admission.config import AdmissionSettings
from keyquorum_admission.pods.agent import AGENT, SERVICE_VOLUME, agent_container, agent_volumes, beside_agent
from keyquorum_admission.pods.findings import PodFinding
from keyquorum_admission.pods.marks import (
    MARK,
    is_marked,
    judge_derived_entries,
    keeps_its_pods,
    requires_attestation,
    service_of,
)
from keyquorum_admission.pods.patch import Patch
from keyquorum_admission.pods.placement import judge_placement
from keyquorum_admission.pods.tree import JsonNode
from keyquorum_admission.pods.worker import WORKER, WORKER_VOLUMES, worker_container, worker_volumes
from keyquorum_admission.pods.workloads import PodOwner

_STAMP: Final = "compute.secure/settings"


def complete(
    settings: AdmissionSettings, workload: PodOwner, old: PodOwner | None, by_namespace: bool
) -> tuple[Patch, list[PodFinding]]:
    """Returns the changes, and findings where the object contradicts them.

    There are no changes for a pod that is complete or does not have to attest, or if Kubernetes does not allow changes
    of this pod any more. Raises :class:`MalformedError` like :func:`~keyquorum_admission.pods.judge.judge`.
    """
    draft = _Draft(settings, workload, old)
    if keeps_its_pods(workload, old):  # a change would start a rollout
        return draft.patch, []
    findings = judge_derived_entries(workload, old, by_namespace)
    fixed = old is not None and workload.template_is_fixed
    # A Deployment whose ReplicaSet has another template than its own creates new ReplicaSets without end.
    copied = workload.kind == "ReplicaSet" and workload.controlled
    if findings or fixed or copied or not requires_attestation(workload, by_namespace):
        return draft.patch, findings
    if not is_marked(workload.pod.child("metadata")):
        draft.set(("metadata", "annotations", MARK), "true")
    if workload.kind == "Pod":  # a template gets no placement, so that it follows later settings
        draft.place()
    draft.equip()
    return draft.patch, judge_placement(settings, as_its_pods(settings, draft.result, old).pod)


def as_its_pods(settings: AdmissionSettings, workload: PodOwner, old: PodOwner | None) -> PodOwner:
    """Returns a workload that must attest, with its template as the webhook would complete a pod of it now."""
    draft = _Draft(settings, workload, old)
    draft.place()
    draft.equip()
    return draft.result


class _Draft:
    """An object and the changes to its pod so far."""

    def __init__(self, settings: AdmissionSettings, workload: PodOwner, old: PodOwner | None) -> None:
        self._settings = settings
        self._asked = workload
        self._old = old
        self.patch = Patch(workload.root.members())

    @property
    def result(self) -> PodOwner:
        return PodOwner(self._asked.kind, JsonNode(self.patch.document, self._asked.root.path), self._asked.pod_path)

    def set(self, path: tuple[str, ...], value: object) -> None:
        if self.result.pod.at(*path).value != value:
            self.patch.set((*self._asked.pod_path, *path), value)

    def place(self) -> None:
        """Adds the runtime class and the node selector. Inherited values that are no longer allowed are replaced."""
        spec, classes = self._asked.pod.child("spec"), self._settings.runtime_classes
        runtime_class = spec.child("runtimeClassName").text()
        if not runtime_class:
            self.set(("spec", "runtimeClassName"), classes[0])
        elif runtime_class not in classes and self._inherited("runtimeClassName"):
            self.set(("spec", "runtimeClassName"), classes[0])
            self.set(("spec", "overhead"), None)  # the API server adds that of the new class
        chosen = spec.child("nodeSelector").texts()
        for name, value in self._settings.node_selector.items():
            if name not in chosen or self._inherited("nodeSelector"):
                self.set(("spec", "nodeSelector", name), value)

    def equip(self) -> None:
        """Adds the worker or agent with its volumes, or replaces one that other settings made."""
        pod = self.result.pod
        serves = service_of(pod) is not None
        if serves:
            among, wanted = "initContainers", agent_container(self._settings, pod)
            volumes = agent_volumes(self._settings, pod)
        else:
            among, wanted = "containers", worker_container(self._settings, pod)
            volumes = worker_volumes(self._settings, pod)
        stamp = _digest([wanted | {"resources": None}, volumes]), _digest(wanted["resources"])
        made_by, _, sized_by = pod.at("metadata", "annotations").texts().get(_STAMP, "").partition("-")
        outdated = made_by != stamp[0]

        container = wanted
        if (present := _named(pod.at("spec", among), wanted["name"])) is not None:
            container = dict(wanted if outdated else present.members())
            resources = present.child("resources").members()
            # Users and autoscalers may choose resources. Their choice lasts until the configured resources change.
            if resources and (sized_by == stamp[1] or self._chose_resources(among, present)):
                container["resources"] = resources
            elif outdated or sized_by != stamp[1]:
                container["resources"] = wanted["resources"]
        self._put(among, container, present, serves)

        ours = {*WORKER_VOLUMES, SERVICE_VOLUME} if outdated else set()
        kept = [each for each in pod.at("spec", "volumes").items() if each.child("name").text() not in ours]
        there = {each.child("name").text() for each in kept}
        missing = [each for each in volumes if each["name"] not in there]
        self.set(("spec", "volumes"), [*(each.value for each in kept), *missing])
        self.set(("metadata", "annotations", _STAMP), "-".join(stamp))

    def _put(self, among: str, container: dict[str, Any], replaced: JsonNode | None, serves: bool) -> None:
        spec = self.result.pod.child("spec")
        others = [each for each in spec.child(among).items() if replaced is None or each.path != replaced.path]
        if not serves:
            self.set(("spec", among), [*(each.value for each in others), container])
            return
        # The agent comes first, also if another webhook has put a container before it.
        self.set(("spec", among), [container, *map(beside_agent, others)])
        if own := spec.child("containers").items():
            self.set(("spec", "containers"), list(map(beside_agent, own)))

    def _inherited(self, member: str) -> bool:
        """Whether a member of the pod's spec comes from an earlier object, not from the author of this request."""
        if self._old is None:
            return self._asked.controlled
        return self._old.pod.at("spec", member).value == self._asked.pod.at("spec", member).value

    def _chose_resources(self, among: str, container: JsonNode) -> bool:
        """Whether the author of this request wrote the container's resources."""
        if self._old is None:
            return not self._asked.controlled
        before = _named(self._old.pod.at("spec", among), AGENT if among == "initContainers" else WORKER)
        return before is None or before.child("resources").value != container.child("resources").value


def _named(items: JsonNode, name: str) -> JsonNode | None:
    return next((each for each in items.items() if each.child("name").text() == name), None)


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]

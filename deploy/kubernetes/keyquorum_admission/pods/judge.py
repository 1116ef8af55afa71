"""Checks a pod that must attest. It checks the object as it will be stored, after the changes of all webhooks."""

from __future__ import annotations

from typing import Final

from keyquorum_admission.config import PINNED, AdmissionSettings
from keyquorum_admission.pods.agent import AGENT, judge_agent
from keyquorum_admission.pods.containers import judge_container, judge_security_context
from keyquorum_admission.pods.findings import PodFinding, Rule
from keyquorum_admission.pods.marks import (
    MARK,
    is_marked,
    judge_derived_entries,
    keeps_its_pods,
    requires_attestation,
    service_of,
)
from keyquorum_admission.pods.mutate import as_its_pods
from keyquorum_admission.pods.placement import judge_placement
from keyquorum_admission.pods.tree import JsonNode
from keyquorum_admission.pods.worker import WORKER, WORKER_VOLUMES, device_of, judge_worker
from keyquorum_admission.pods.workloads import PodOwner

_HOST_FLAGS: Final = ("hostNetwork", "hostPID", "hostIPC", "shareProcessNamespace")
_VOLUMES: Final = frozenset(
    {"emptyDir", "configMap", "downwardAPI", "projected", "persistentVolumeClaim", "ephemeral", "image"}
)
_PROJECTIONS: Final = frozenset(
    {"configMap", "downwardAPI", "serviceAccountToken", "clusterTrustBundle", "podCertificate"}
)
_RUNTIME_PREFIXES: Final = ("io.katacontainers.", "io.kubernetes.cri-o.", "cri-o.")
"""Annotations that can reconfigure the pod's virtual machine: kernel arguments, debug consoles, devices."""
_APPARMOR: Final = "container.apparmor.security.beta.kubernetes.io/"


def judge(
    settings: AdmissionSettings, workload: PodOwner, old: PodOwner | None, by_namespace: bool
) -> list[PodFinding]:
    """Returns all rules that the object breaks, or none if it does not have to attest.

    ``old`` is the object before an update. A template is judged by the pods that it would give now. Raises
    :class:`MalformedError` for fields with a wrong type.
    """
    if keeps_its_pods(workload, old):
        return []
    findings = judge_derived_entries(workload, old, by_namespace)
    if not requires_attestation(workload, by_namespace):
        return findings
    if old is not None and _ending(workload, old):
        return findings
    pod, is_template = workload.pod, workload.kind != "Pod"
    # Without a mark, the pods of a template would not be judged, unless their namespace requires it.
    if not is_marked(pod.child("metadata")) and not (is_template and by_namespace):
        field = f"{pod.child('metadata').path}.annotations[{MARK!r}]"
        message = "the pod must attest but has no mark itself: the mutating webhook did not run"
        findings.append(PodFinding(Rule.MARK, field, message, '"true"', "nothing"))
    findings += _node_name(workload, old)
    if is_template:
        return findings + _judge_pod(settings, as_its_pods(settings, workload, old).pod)
    broken = _judge_pod(settings, pod)
    if old is not None and _runs_on(pod, old.pod):
        # The pod was admitted under earlier settings. Controllers must still be able to label and release it.
        earlier = set(_judge_pod(settings, old.pod))
        broken = [each for each in broken if each not in earlier]
    return findings + broken


def _judge_pod(settings: AdmissionSettings, pod: JsonNode) -> list[PodFinding]:
    findings = judge_placement(settings, pod)
    findings += _host(pod.child("spec"))
    findings += _annotations(settings, pod.at("metadata", "annotations"))
    findings += _volumes(pod, device_of(settings, pod))
    serves = service_of(pod) is not None
    added = ("initContainers", AGENT) if serves else ("containers", WORKER)
    for name in ("initContainers", "containers"):
        for container in pod.at("spec", name).items():
            findings += judge_container(settings, container, is_worker=(name, container.child("name").text()) == added)
    for container in pod.at("spec", "ephemeralContainers").items():
        message = "a container that is added to a running pod could read its data"
        findings.append(
            PodFinding(Rule.EPHEMERAL_CONTAINER, container.path, message, "no ephemeral containers", "a container")
        )
        findings += judge_container(settings, container)
    return findings + (judge_agent if serves else judge_worker)(settings, pod)


def _ending(workload: PodOwner, old: PodOwner) -> bool:
    """Whether the object is being deleted and the pod does not change. Only the API server can set the timestamp."""
    return (
        old.root.at("metadata", "deletionTimestamp").present
        and workload.pod.child("spec").value == old.pod.child("spec").value
    )


def _runs_on(pod: JsonNode, old: JsonNode) -> bool:
    """Whether a Pod had its mark before this update, and keeps its containers."""
    lists = ("initContainers", "containers", "ephemeralContainers")
    return is_marked(old.child("metadata")) and all(
        pod.at("spec", name).value == old.at("spec", name).value for name in lists
    )


def _node_name(workload: PodOwner, old: PodOwner | None) -> list[PodFinding]:
    """Refuses pods that name their node: they would bypass the scheduler, and so the node selector.

    A pod that was already scheduled has a node name, which is allowed.
    """
    name = workload.pod.at("spec", "nodeName")
    if not name.text():
        return []
    if workload.kind == "Pod" and old is not None and old.pod.at("spec", "nodeName").text() == name.text():
        return []
    message = "the pod names its node and would bypass the node selector"
    return [PodFinding(Rule.NODE_NAME, name.path, message, "nothing", name.text()[:100])]


def _host(spec: JsonNode) -> list[PodFinding]:
    message = "the pod shares a namespace that only the worker may use"
    findings = [
        PodFinding(Rule.HOST, spec.child(name).path, message, "false", "true")
        for name in _HOST_FLAGS
        if spec.child(name).flag()
    ]
    return findings + judge_security_context(spec.child("securityContext"))


def _annotations(settings: AdmissionSettings, annotations: JsonNode) -> list[PodFinding]:
    findings = []
    for name, value in annotations.texts().items():
        field = f"{annotations.path}[{name[:100]!r}]"
        if name.startswith(_RUNTIME_PREFIXES) and name not in settings.runtime_annotations:
            message = "the annotation reconfigures the container runtime"
            if name.endswith(".kernel_params"):
                message += (
                    ". Put kernel parameters such as agent.guest_components_procs into the configuration of the runtime"
                    " class. They change the launch measurement"
                )
            findings.append(
                PodFinding(Rule.RUNTIME_ANNOTATION, field, message, "one of runtime_annotations", "another annotation")
            )
        if name.startswith(_APPARMOR) and value == "unconfined":
            findings.append(PodFinding(Rule.PRIVILEGE, field, "unconfined", "runtime/default", "unconfined"))
    return findings


def _mounted(pod: JsonNode) -> set[str]:
    return {
        mount.child("name").text()
        for name in ("initContainers", "containers", "ephemeralContainers")
        for container in pod.at("spec", name).items()
        for mount in container.child("volumeMounts").items()
    }


def _volumes(pod: JsonNode, device: str) -> list[PodFinding]:
    findings = []
    for volume in pod.at("spec", "volumes").items():
        name = volume.child("name").text()
        if name in WORKER_VOLUMES:
            continue  # judge_worker() checks these volumes
        kinds = [kind for kind, value in volume.members().items() if kind != "name" and value is not None]
        for kind in kinds:
            source = volume.child(kind)
            if kind == "secret":
                findings.append(_secret(source))
            elif kind == "hostPath" and device and source.members() in ({"path": device}, {"path": device, "type": ""}):
                # With the device, a container could make evidence for keys of its own.
                if name in _mounted(pod):
                    message = "only the worker or agent gets the attestation device, and the webhook adds it there"
                    findings.append(PodFinding(Rule.HOST, source.path, message, "no mount of it", "a mount"))
            elif kind == "hostPath":
                findings.append(PodFinding(Rule.HOST, source.path, "a folder on the host", "no hostPath", "hostPath"))
            elif kind not in _VOLUMES:
                expected = f"one of {', '.join(sorted(_VOLUMES))}"
                findings.append(
                    PodFinding(Rule.VOLUME, source.path, "a kind of volume that is not allowed", expected, kind[:60])
                )
            elif kind == "projected":
                findings += _projected(source)
            elif kind == "image" and not PINNED.fullmatch(source.child("reference").text()):
                shown = source.child("reference").text()[:200] or "nothing"
                message = "an image without a digest"
                findings.append(PodFinding(Rule.IMAGE, source.path, message, "name@sha256:…", shown))
    return findings


def _projected(source: JsonNode) -> list[PodFinding]:
    findings = []
    for part in source.child("sources").items():
        for kind, value in part.members().items():
            if value is None or kind in _PROJECTIONS:
                continue
            if kind == "secret":
                findings.append(_secret(part.child(kind)))
            else:
                expected = f"one of {', '.join(sorted(_PROJECTIONS))}"
                message = "a kind of projection that is not allowed"
                findings.append(PodFinding(Rule.VOLUME, part.child(kind).path, message, expected, kind[:60]))
    return findings


def _secret(node: JsonNode) -> PodFinding:
    message = "the cluster's operators can read Secrets: keys must be only in the worker's memory"
    return PodFinding(Rule.SECRET, node.path, message, "no Secret", "a Secret")

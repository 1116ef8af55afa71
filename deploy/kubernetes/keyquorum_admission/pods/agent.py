"""The agent's container, which a pod with a service gets instead of the worker.

It is the first init container and keeps running, so the other containers start only when the service's files exist.
"""

from __future__ import annotations

import re
from typing import Any, Final

from keyquorum_admission.config import AdmissionSettings
from keyquorum_admission.pods.findings import PodFinding, Rule
from keyquorum_admission.pods.marks import SERVICE, service_of
from keyquorum_admission.pods.tree import JsonNode
from keyquorum_admission.pods.worker import JOB_ID, WORKER, judge_added, worker_container, worker_volumes

AGENT: Final = "keyquorum-agent"
SERVICE_VOLUME: Final = "keyquorum-service"
_REFERENCE: Final = re.compile(r"[a-z2-7]{26}|[a-z0-9][a-z0-9-]{0,63}/[a-z0-9][a-z0-9-]{0,63}")
_LISTS: Final = ("initContainers", "containers")
_ALL_GPUS: Final = {"name": "VISIBLE_CDI_DEVICES", "value": "nvidia.com/gpu=all"}
"""Lets the agent attest the GPUs of the other containers, if Kata's option ``visible_cdi_devices`` is on.

A resource limit would not do: Kubernetes would give the agent a GPU of its own."""


def agent_container(settings: AdmissionSettings, pod: JsonNode) -> dict[str, Any]:
    worker = worker_container(settings, pod)
    config, memory, *device = worker["volumeMounts"]
    del worker["env"]
    if _uses_gpus(pod):
        worker["env"] = [dict(_ALL_GPUS)]
    return worker | {
        "name": AGENT,
        "args": ["agent", "run", "--pod", "--dir", config["mountPath"], f"--service={service_of(pod)}"],
        "restartPolicy": "Always",
        "resources": {"requests": {"cpu": "10m", "memory": "64Mi"}},  # no limit: the files count as its memory
        "volumeMounts": [config, memory | {"name": SERVICE_VOLUME}, *device],
        "startupProbe": {
            "exec": {"command": ["keyquorum-worker", "agent", "ready"]},
            "periodSeconds": 2,
            "timeoutSeconds": 15,
            "successThreshold": 1,
            "failureThreshold": 1800,
        },
    }


def agent_volumes(settings: AdmissionSettings, pod: JsonNode) -> list[dict[str, Any]]:
    config, memory, *device = worker_volumes(settings, pod)
    return [config, memory | {"name": SERVICE_VOLUME}, *device]


def _others(pod: JsonNode) -> list[tuple[str, int, JsonNode]]:
    """Each container except the agent, with its list and position."""
    found = [(name, at, each) for name in _LISTS for at, each in enumerate(pod.at("spec", name).items())]
    return [each for each in found if (each[0], each[2].child("name").text()) != (_LISTS[0], AGENT)]


def _uses_gpus(pod: JsonNode) -> bool:
    """NVIDIA's device plugin calls its resource ``nvidia.com/pgpu``, or names it after the GPU's model."""
    limits = (container.at("resources", "limits").members() for _, _, container in _others(pod))
    return any(
        name.startswith("nvidia.com/") and count not in (0, "0") for each in limits for name, count in each.items()
    )


def beside_agent(container: JsonNode) -> object:
    """Returns one of the pod's own containers with the agent's folder, and without the right to make devices."""
    if not container.present:
        return container.value
    out, mounts = dict(container.members()), container.child("volumeMounts").items()
    if not any(each.child("name").text() == SERVICE_VOLUME for each in mounts):
        added = {"name": SERVICE_VOLUME, "mountPath": "/run/keyquorum", "readOnly": True}
        out["volumeMounts"] = [*(each.value for each in mounts), added]
    if _makes_devices(container):
        context = container.child("securityContext")
        capabilities = context.child("capabilities")
        dropped = [*(each.value for each in capabilities.child("drop").items()), "MKNOD"]
        out["securityContext"] = context.members() | {"capabilities": capabilities.members() | {"drop": dropped}}
    return out


def _makes_devices(container: JsonNode) -> bool:
    """Runtimes grant MKNOD by default, and Kata can let a container open any device of the guest that it names."""
    dropped = container.at("securityContext", "capabilities", "drop").items()
    return not any(each.text() in ("ALL", "MKNOD") for each in dropped)


def judge_agent(settings: AdmissionSettings, pod: JsonNode) -> list[PodFinding]:
    """Checks that the pod has exactly this agent and no worker, and that only the agent can change its folder."""
    findings = judge_added(settings, pod, _LISTS[0], agent_container(settings, pod), agent_volumes(settings, pod))
    annotations, service = pod.at("metadata", "annotations"), service_of(pod) or ""
    field = f"{annotations.path}[{SERVICE!r}]"
    if not _REFERENCE.fullmatch(service):
        findings.append(PodFinding(Rule.WORKER, field, "not a service", "OWNER/NAME or an id", repr(service[:60])))
    if JOB_ID in annotations.texts() or any(each.child("name").text() == WORKER for _, _, each in _others(pod)):
        findings.append(PodFinding(Rule.WORKER, field, "the pod has a service and a job", "one of them", "both"))
    # An init container before the agent would start without an attestation.
    first = pod.at("spec", _LISTS[0]).items()[:1]
    if first and first[0].child("name").text() != AGENT:
        message = "this container would start before the attestation"
        findings.append(PodFinding(Rule.UNGATED, first[0].path, message, f"{AGENT!r} first", "another container"))
    findings += [
        PodFinding(Rule.HOST, mount.path, "can change the agent's folder", "readOnly: true", "false")
        for _, _, container in _others(pod)
        for mount in container.child("volumeMounts").items()
        if mount.child("name").text() == SERVICE_VOLUME and not mount.child("readOnly").flag()
    ]
    # With a node of its own for the attestation device, a container could make evidence for keys of its own.
    findings += [
        PodFinding(
            Rule.PRIVILEGE, container.path, "can make device nodes", "MKNOD in capabilities.drop", "it is missing"
        )
        for _, _, container in _others(pod)
        if _makes_devices(container)
    ]
    return findings

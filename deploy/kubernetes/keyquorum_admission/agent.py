"""The agent's container, which a pod with a service gets instead of the worker.

It is the first init container and keeps running, so the other containers start only when the service's files exist.
"""

from __future__ import annotations

import re
from typing import Any, Final

from keyquorum_admission.config import Settings
from keyquorum_admission.findings import Finding, Rule
from keyquorum_admission.marks import SERVICE, service_of
from keyquorum_admission.patch import Patch
from keyquorum_admission.tree import Node
from keyquorum_admission.worker import JOB_ID, WORKER, WORKER_VOLUMES, judge_added, worker_container, worker_volumes

__all__ = ["AGENT", "add_agent", "agent_volumes", "judge_agent"]

AGENT: Final = "keyquorum-agent"
_VOLUME: Final = "keyquorum-service"
_REFERENCE: Final = re.compile(r"[a-z2-7]{26}|[a-z0-9][a-z0-9-]{0,63}/[a-z0-9][a-z0-9-]{0,63}")
_LISTS: Final = ("initContainers", "containers")


def _container(settings: Settings, pod: Node) -> dict[str, Any]:
    worker = worker_container(settings, pod)
    config, memory = worker["volumeMounts"]
    del worker["env"]
    return worker | {
        "name": AGENT,
        "args": ["agent", "run", "--pod", "--dir", config["mountPath"], f"--service={service_of(pod)}"],
        "restartPolicy": "Always",
        "resources": {"requests": {"cpu": "10m", "memory": "64Mi"}},  # no limit: the files count as its memory
        "volumeMounts": [config, memory | {"name": _VOLUME}],
        "startupProbe": {
            "exec": {"command": ["keyquorum-worker", "agent", "ready"]},
            "periodSeconds": 2,
            "timeoutSeconds": 15,
            "successThreshold": 1,
            "failureThreshold": 1800,
        },
    }


def agent_volumes(settings: Settings) -> list[dict[str, Any]]:
    config, memory = worker_volumes(settings)
    return [config, memory | {"name": _VOLUME}]


def _others(pod: Node) -> list[tuple[str, int, Node]]:
    """Each container except the agent, with its list and position."""
    found = [(name, at, each) for name in _LISTS for at, each in enumerate(pod.at("spec", name).items())]
    return [each for each in found if (each[0], each[2].child("name").text()) != (_LISTS[0], AGENT)]


def add_agent(settings: Settings, patch: Patch, pod: Node, path: tuple[str, ...]) -> None:
    """Adds the agent, and its folder to the other containers, where they are missing."""
    agent = _container(settings, pod)
    for name, at, container in _others(pod):
        mounted = {each.child("name").text() for each in container.child("volumeMounts").items()}
        if container.present and _VOLUME not in mounted:
            patch.append((*path, "spec", name, str(at), "volumeMounts"), agent["volumeMounts"][1] | {"readOnly": True})
    if all(each.child("name").text() != AGENT for each in pod.at("spec", _LISTS[0]).items()):
        patch.append((*path, "spec", _LISTS[0]), agent, first=True)


def judge_agent(settings: Settings, pod: Node) -> list[Finding]:
    """Checks that the pod has exactly this agent and no worker, and that only the agent can change its folder."""
    findings = judge_added(settings, pod, _LISTS[0], _container(settings, pod), agent_volumes(settings))
    annotations, service = pod.at("metadata", "annotations"), service_of(pod) or ""
    field = f"{annotations.path}[{SERVICE!r}]"
    if not _REFERENCE.fullmatch(service):
        findings.append(Finding(Rule.WORKER, field, "not a service", "OWNER/NAME or an id", repr(service[:60])))
    if JOB_ID in annotations.texts() or any(each.child("name").text() == WORKER for _, _, each in _others(pod)):
        findings.append(Finding(Rule.WORKER, field, "the pod has a service and a job", "one of them", "both"))
    for volume in pod.at("spec", "volumes").items():
        if (name := volume.child("name").text()) in WORKER_VOLUMES - {each["name"] for each in agent_volumes(settings)}:
            findings.append(Finding(Rule.WORKER, volume.path, "a volume of the worker", "another name", name))
    findings += [
        Finding(Rule.HOST, mount.path, "can change the agent's folder", "readOnly: true", "false")
        for _, _, container in _others(pod)
        for mount in container.child("volumeMounts").items()
        if mount.child("name").text() == _VOLUME and not mount.child("readOnly").flag()
    ]
    return findings
